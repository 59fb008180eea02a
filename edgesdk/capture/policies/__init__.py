"""The pure decisions of a capture worker: arrival times, load shedding and reconnection."""
