"""Deprecated: moved to :mod:`edgesdk.diagnostics.system`."""

from edgesdk import deprecated

deprecated.moved(__name__)
