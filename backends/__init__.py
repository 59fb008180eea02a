"""Adapts inference runtimes, one module per runtime; installed as ``edgesdk.backends``."""
