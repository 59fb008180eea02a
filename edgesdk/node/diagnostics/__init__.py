"""Checks a machine, its accelerators or a camera, and returns the findings with remedies."""
