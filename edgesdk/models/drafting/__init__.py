"""Drafts a model card for a bare model file."""
