"""Deletes history: by the retention rules, or on request."""
