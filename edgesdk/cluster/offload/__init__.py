"""Sends frame groups to peers, and runs the groups that peers send."""
