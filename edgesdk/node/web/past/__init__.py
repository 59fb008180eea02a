"""The HTTP routes about stored data, which ``history.py`` combines."""
