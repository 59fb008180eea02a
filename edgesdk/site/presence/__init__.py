"""Knows which nodes a site has lost, and reports each loss once."""
