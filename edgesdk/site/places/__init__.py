"""Keeps a node's places up to date, and sends its counts to the places of its peers."""
