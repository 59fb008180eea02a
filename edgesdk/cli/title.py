"""Deprecated: moved to :mod:`edgesdk.host.title`."""

from edgesdk import deprecated

deprecated.moved(__name__)
