"""Simulates a day of a cloud fleet under several policies, for ``manager_day.py``."""
