"""Learns from the marks on a camera's recordings, and tests the result before it is used."""
