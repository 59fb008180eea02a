"""The protocols by which a node obtains its certificate and renews it."""
