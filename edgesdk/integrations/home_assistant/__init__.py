"""Publishes a node's status and counts to Home Assistant."""

from edgesdk.support import aliases

aliases.forward_moved_names(__name__)
