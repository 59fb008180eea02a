"""Monitors the rings that firmware writes, and reads the encoded video beside them."""
