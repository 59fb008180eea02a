"""Counts each frame's outcome and latency, and keeps the counters' totals, also across a crash."""
