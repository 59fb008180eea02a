"""Publishes a node's status, counts and events to Home Assistant."""
