"""Sets up and monitors a detector pool."""
