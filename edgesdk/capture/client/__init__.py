"""Cameras whose frames a client of the C library sends: ``client:NAME``."""
