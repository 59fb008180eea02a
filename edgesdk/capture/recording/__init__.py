"""Writes a camera's stream to disk without re-encoding it."""
