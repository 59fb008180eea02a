"""Runs users' OpenCV scripts on cameras, each in a sandbox. The scripts import edgesdk.camera."""
