"""Counts the video files of a survey at the times when they were filmed."""
