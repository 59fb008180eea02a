"""Publishes a node's status, counts and events to Home Assistant."""

from edgesdk.support import aliases

aliases.forward_moved_names(__name__)
