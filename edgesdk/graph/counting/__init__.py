"""What follows from the tracks and the counters of one stream: origins, speeds and paths."""
