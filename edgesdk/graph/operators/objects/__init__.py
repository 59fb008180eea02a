"""Judges a tracked object over several frames: its class, what it rides, and its path."""
