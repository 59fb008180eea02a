"""Converts speeds, which are stored in metres per second, for the people who read them. Pure."""

from __future__ import annotations

import re
import unicodedata
from typing import Literal

SpeedUnit = Literal["km/h", "mph"]

METRES_PER_SECOND: dict[str, float] = {"km/h": 1 / 3.6, "mph": 0.44704, "m/s": 1.0}
"""Has the size of each unit."""

SPEED_FORM = 'a speed with its unit, such as "50 km/h", "30 mph" or "14 m/s"'

_SPELLINGS = {
    "km/h": ("km/h", "kmh", "kph", "kmph", "km/hr"),
    "mph": ("mph", "mi/h"),
    "m/s": ("m/s", "mps", "m/sec"),
}
# A comma before three digits may separate thousands.
_SPEED = re.compile(r"([0-9]{1,4}(?:\.[0-9]{1,9}|,[0-9]{1,2})?) ?([a-z/ ]+)")


def in_unit(metres_per_second: float, unit: SpeedUnit) -> float:
    """Returns a speed in *unit*, with the one decimal that all reports show."""
    return round(metres_per_second / METRES_PER_SECOND[unit], 1)


def parse_speed(text: str) -> float:
    """Converts ``"50 km/h"`` or ``"30mph"`` to metres per second. Raises ValueError."""
    match = _SPEED.fullmatch(unicodedata.normalize("NFKC", text).strip().lower())
    for unit, spellings in _SPELLINGS.items():
        if match and match[2].replace(" ", "") in spellings:
            return float(match[1].replace(",", ".")) * METRES_PER_SECOND[unit]
    raise ValueError(f"expected {SPEED_FORM}")
