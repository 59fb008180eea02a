"""Reads a board's temperature and power draw from sysfs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_ABSENT = -100_000  # millidegrees; disabled sensors report less than this


def temperatures(root: Path = Path("/")) -> dict[str, float]:
    """Returns degrees Celsius by the name of a thermal zone, such as ``gpu-thermal``."""
    by_zone: dict[str, float] = {}
    for zone in sorted((root / "sys/class/thermal").glob("thermal_zone*")):
        value = _number(zone / "temp")
        if value is not None and value > _ABSENT:
            name = _text(zone / "type") or zone.name
            if name in by_zone:
                name = f"{name} {zone.name.removeprefix('thermal_zone')}"
            by_zone[name] = value / 1000
    return by_zone


def powers(root: Path = Path("/")) -> dict[str, float]:
    """Returns watts by the name of a supply rail, such as a Jetson's ``VDD_IN``."""
    return dict(_power_rails(root))


def _power_rails(root: Path) -> Iterator[tuple[str, float]]:
    for sensor in sorted((root / "sys/class/hwmon").glob("hwmon*")):
        name = _text(sensor / "name")
        for current in sorted(sensor.glob("curr*_input")):  # of an INA3221: rails by number
            number = current.name.removeprefix("curr").removesuffix("_input")
            milliamperes = _number(current)
            millivolts = _number(sensor / f"in{number}_input")
            if milliamperes is not None and millivolts is not None:
                label = _text(sensor / f"in{number}_label") or f"{name} {number}"
                yield label, milliamperes * millivolts / 1e6
        for power in sorted([*sensor.glob("power*_input"), *sensor.glob("power*_average")]):
            microwatts = _number(power)
            if microwatts is not None:
                label = _text(sensor / f"{power.name.partition('_')[0]}_label")
                yield f"{name} {label}".strip(), microwatts / 1e6


def _number(path: Path) -> int | None:
    with suppress(OSError, ValueError):  # some return an error while their device is suspended
        return int(path.read_text())
    return None


def _text(path: Path) -> str:
    with suppress(OSError):
        return path.read_text(errors="replace").strip("\0\n ")
    return ""
