"""The four-node demo: its scenes, its cluster of subprocesses, and its report."""
