"""Turns an application's own findings into what counts can carry: events and attributes."""
