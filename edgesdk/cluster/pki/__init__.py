"""The cluster's certificate authority, its certificates and a node's credentials."""
