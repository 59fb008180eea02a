"""HTTP: the server, sign-in and CSV files of both web UIs, and the proxies of outgoing requests."""
