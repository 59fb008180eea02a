"""Runs applications over recordings and stored values."""
