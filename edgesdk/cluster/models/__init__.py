"""Transfers models between nodes, and loads them as the balancer decides."""
