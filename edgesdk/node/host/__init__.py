"""Runs nodes as processes of this machine: as subprocesses, or as a systemd service."""
