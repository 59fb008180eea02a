"""Deprecated: moved to :mod:`edgesdk.host.service`."""

from edgesdk import deprecated

deprecated.moved(__name__)
