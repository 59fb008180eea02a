"""The portal's cameras: their store, their addresses, discovery and snapshots."""
