"""The pure decisions of a capture worker: dating frames, leaving them out, and reconnecting."""
