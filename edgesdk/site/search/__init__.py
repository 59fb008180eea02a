"""Finds the site's recorded events by a description.

Each node's ``indexer`` stores a vector for each of its tracks. ``holders`` finds the node that
computes vectors. A search embeds its text once, and ``answers`` merges each node's ``ranking``.
"""
