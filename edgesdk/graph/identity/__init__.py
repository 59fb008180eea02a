"""Re-identifies people between cameras. Pure."""
