"""Readers for the formats of camera lists, and the recognition of their columns. Pure."""
