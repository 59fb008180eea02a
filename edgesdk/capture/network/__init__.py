"""Clients for the network protocols of cameras, without any decoding."""
