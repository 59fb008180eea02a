"""Launches and terminates machines: local processes, existing nodes, Kubernetes and clouds."""
