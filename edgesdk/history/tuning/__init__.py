"""Measures ladders and calibrates scores on a camera's recordings."""
