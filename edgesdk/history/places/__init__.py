"""Estimates the occupancy of places from the stored results of their doors and zones."""
