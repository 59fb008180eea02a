"""Deprecated: moved to :mod:`edgesdk.diagnostics.camera`."""

from edgesdk import deprecated

deprecated.moved(__name__)
