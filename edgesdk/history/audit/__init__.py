"""Compares the counts of lines with crossings that the owner has tallied."""
