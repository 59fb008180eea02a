"""Compares a device's results with the CPU's, on test images and on real frames."""
