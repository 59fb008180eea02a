"""Reads image files and their headers, and draws captions."""
