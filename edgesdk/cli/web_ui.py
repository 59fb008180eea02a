"""Deprecated: moved to :mod:`edgesdk.assembly.web_ui`."""

from edgesdk import deprecated

deprecated.moved(__name__)
