"""Deprecated: moved to :mod:`edgesdk.cluster.broadcast`."""

from edgesdk import deprecated

deprecated.moved(__name__)
