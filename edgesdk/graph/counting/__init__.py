"""What the lines of one tracker measure together: origins and speeds."""
