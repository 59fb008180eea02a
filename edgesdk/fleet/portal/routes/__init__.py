"""The handlers of the portal's HTTP API, one module per subject."""
