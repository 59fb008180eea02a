"""Sets up and monitors a detector pool."""

from edgesdk.support import aliases

aliases.forward_moved_names(__name__)
