"""Deprecated: moved to :mod:`edgesdk.diagnostics.accelerators`."""

from edgesdk import deprecated

deprecated.moved(__name__)
