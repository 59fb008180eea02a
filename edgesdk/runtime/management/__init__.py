"""The work that a manager or a deployment gives to a running node."""
