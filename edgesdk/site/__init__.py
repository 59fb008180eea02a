"""Makes nodes one site: shared cameras, their edits, the nodes' presence, and places."""
