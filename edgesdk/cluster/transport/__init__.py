"""Carries all traffic between nodes on one TCP port, with mutual TLS 1.3."""
