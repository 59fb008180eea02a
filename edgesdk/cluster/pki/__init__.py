"""The cluster's certificate authority, its certificates and a node's credentials."""

from edgesdk.support import aliases

aliases.forward_moved_names(__name__)
