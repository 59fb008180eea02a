"""Loads models on accelerators in the background, while the node runs without them."""
