"""Chooses, loads and measures a node's models."""
