"""Takes each camera's frames from its ring through the stages to the result records."""

from edgesdk.support import aliases

aliases.forward_moved_names(__name__)
