"""Verifies a model's outputs, and measures its accuracy."""
