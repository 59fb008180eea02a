"""Decodes single recorded frames, and cuts clips."""
