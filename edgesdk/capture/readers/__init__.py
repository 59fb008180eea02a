"""One reader for each kind of source. They run in a capture worker."""
