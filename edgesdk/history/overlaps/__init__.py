"""Finds the cameras whose views overlap, from their stored tracks."""
