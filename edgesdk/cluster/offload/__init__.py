"""Sends frame groups to peers, and runs the groups that peers send."""

from edgesdk.support import aliases

aliases.forward_moved_names(__name__)
