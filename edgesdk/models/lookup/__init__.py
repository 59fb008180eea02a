"""Finds the model for a requirement, and the sample file for a name, for the registry."""
