"""Holds the values of the sensors for speeds and stays. Pure: times are arguments."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from edgesdk.integrations.home_assistant.outputs import LAST_SPEED, LAST_STAY, LONGEST_STAY
from edgesdk.integrations.object_events import seconds_inside
from edgesdk.support.speeds import SpeedUnit, in_unit

_ABSENCE_S = 2.5  # a stay outlasts this, so a missed detection must not reset the sensor
# Each change of the longest stay causes a message, which Home Assistant records.
_FINE_STEP_S = 30
_FINE_UNTIL_S = 600
_COARSE_STEP_S = 300


class _Occupant(NamedTuple):
    seconds: float
    absent_since_s: float | None = None

    def is_present(self, now_s: float) -> bool:
        return self.absent_since_s is None or now_s - self.absent_since_s < _ABSENCE_S


class Measures:
    """Follows counters, each by its ``output_name``. Values are by sensor. Not thread-safe."""

    def __init__(self) -> None:
        self._last_speeds: dict[str, float] = {}
        self._last_stays: dict[str, float] = {}
        self._occupants: dict[str, dict[int, _Occupant]] = {}

    def take_line(self, name: str, fields: Mapping[str, Any]) -> None:
        for crossing in fields["crossings"]:
            if crossing.get("speed") is not None:
                self._last_speeds[f"{name} {LAST_SPEED}"] = crossing["speed"]

    def take_zone(self, name: str, fields: Mapping[str, Any], now_s: float) -> None:
        for stay in fields["exits"]:
            self._last_stays[f"{name} {LAST_STAY}"] = round(stay["seconds"], 1)

        sensor = f"{name} {LONGEST_STAY}"
        stays = seconds_inside(fields).items()
        occupants = {track: _Occupant(stay) for track, stay in stays if stay is not None}
        for track, occupant in self._occupants.get(sensor, {}).items():
            if track not in occupants and occupant.is_present(now_s):
                occupants[track] = _Occupant(occupant.seconds, occupant.absent_since_s or now_s)
        self._occupants[sensor] = occupants

    def value(self, sensor: str, unit: SpeedUnit, now_s: float) -> float | None:
        if sensor in self._last_speeds:
            return in_unit(self._last_speeds[sensor], unit)
        if sensor in self._occupants:
            present = [one for one in self._occupants[sensor].values() if one.is_present(now_s)]
            seconds = int(max((one.seconds for one in present), default=0))
            step_s = _FINE_STEP_S if seconds < _FINE_UNTIL_S else _COARSE_STEP_S
            return seconds - seconds % step_s
        return self._last_stays.get(sensor)
