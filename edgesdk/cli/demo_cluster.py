"""Deprecated: moved to :mod:`edgesdk.demo.cluster`."""

from edgesdk import deprecated

deprecated.moved(__name__)
