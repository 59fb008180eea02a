"""Utilities and document types that any package may import. None of them knows of a node."""
