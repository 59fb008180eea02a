"""The rules for the clock and for free space that nodes and the portal share."""
