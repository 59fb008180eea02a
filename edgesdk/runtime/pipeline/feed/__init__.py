"""Holds the parts of a camera's feed that depend on the program that writes its ring."""
