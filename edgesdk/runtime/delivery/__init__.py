"""Builds the records of finished frames, and delivers them to sinks and firmware."""
