"""What the lines of one stream of tracks measure together: origins and speeds."""
