"""Reads the encoded video that firmware hands over beside its small frames."""
