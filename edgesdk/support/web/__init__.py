"""The HTTP server, and the sign-in that a node's web UI and the portal share."""
