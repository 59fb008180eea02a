"""Takes each camera's frames from its ring through the stages to the result records."""
