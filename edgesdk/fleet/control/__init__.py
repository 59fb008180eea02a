"""Applies a plan to a fleet of machines, and then monitors, migrates and scales it."""
