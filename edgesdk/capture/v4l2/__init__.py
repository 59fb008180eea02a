"""Queries V4L2 devices for what FFmpeg does not report."""
