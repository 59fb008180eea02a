"""Adds up the stored crossings and zone entries by hour and by day."""
