"""Deletes history: by the retention rules, or on request."""

from edgesdk.support import aliases

aliases.forward_moved_names(__name__)
