"""The HTTP server, the sign-in and the CSV files that a node's web UI and the portal share."""
