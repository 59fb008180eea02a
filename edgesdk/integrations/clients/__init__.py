"""Serves cameras that request inference through the C client library."""
