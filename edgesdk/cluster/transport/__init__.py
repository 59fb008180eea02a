"""Carries all traffic between nodes on one TCP port, with mutual TLS 1.3."""

from edgesdk.support import aliases

aliases.forward_moved_names(__name__)
