"""Holds the supervisor's state of each camera: its status, its log and its worker."""
