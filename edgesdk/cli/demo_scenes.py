"""Deprecated: moved to :mod:`edgesdk.demo.scenes`."""

from edgesdk import deprecated

deprecated.moved(__name__)
