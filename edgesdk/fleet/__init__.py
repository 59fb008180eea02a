"""The layer above the nodes: profiling, machine providers, fleet control and the portal."""
