"""Counts each frame's outcome and latency, also across a crash."""
