"""Defines how the integers of a quantised tensor map to real numbers."""

from __future__ import annotations

from typing import Annotated

import msgspec


class Quantisation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Defines ``real = (stored - zero_point) * scale``, for all values of an input or output."""

    scale: Annotated[float, msgspec.Meta(gt=0.0)]
    zero_point: int = 0
