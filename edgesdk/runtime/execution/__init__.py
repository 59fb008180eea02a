"""Schedules requests, and runs them in batches on a node's devices."""
