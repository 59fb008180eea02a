"""Summarises stored results as events, and searches them."""
