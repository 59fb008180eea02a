"""Converts speeds, which are stored in metres per second, for the people who read them. Pure."""

from __future__ import annotations

from typing import Literal

SpeedUnit = Literal["km/h", "mph"]

METRES_PER_SECOND: dict[str, float] = {"km/h": 1 / 3.6, "mph": 0.44704, "m/s": 1.0}
"""Has the size of each unit."""


def in_unit(metres_per_second: float, unit: SpeedUnit) -> float:
    """Returns a speed in *unit*, with the one decimal that all reports show."""
    return round(metres_per_second / METRES_PER_SECOND[unit], 1)
