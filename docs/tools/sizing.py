"""Computes the table of docs/operation/sizing.md from the figures in docs/project/benchmarks.md."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).parents[1]
PAGE = "operation/sizing.md"
USABLE_PERCENT = 75
FIRMWARE_FPS = 5

# Each row of the table, by the beginning of its row in the benchmarks.
NETWORK_CAMERAS = {
    "With `substream`": "A network camera with a sub-stream",
    "With `idle": 'One with only a main stream, and `idle = "keyframes"`',
    "With only a main stream": "One with only a main stream, and the defaults",
}
OWN_CAMERAS = {
    "[640x360 frames": "Firmware with two outputs, and an **emulated** accelerator",
    "Every 1080p frame, which": "A board that encodes its camera, with an **emulated** accelerator",
}
_TABLE_BODY = re.compile(r"(?<=\|---\|---\|---\|\n)(?:\|.*\n)+")


def page() -> str:
    """Returns the page, with its first table computed anew."""
    benchmarks = (DOCS / "project/benchmarks.md").read_text(encoding="utf-8")

    rows = []
    default_busy = _figures(benchmarks, "With only a main stream")[2]
    for beginning, label in NETWORK_CAMERAS.items():
        still, _, *busy = _figures(benchmarks, beginning)
        rows.append(_row(label, still, busy[0] if busy else default_busy))
    for beginning, label in OWN_CAMERAS.items():
        node_ms, firmware_ms, still = _figures(benchmarks, beginning)
        rows.append(_row(label, still, (node_ms + firmware_ms) * FIRMWARE_FPS / 1000 * 100))

    return _TABLE_BODY.sub("".join(rows), (DOCS / PAGE).read_text(encoding="utf-8"), count=1)


def _figures(benchmarks: str, beginning: str) -> list[float]:
    """Returns the numbers with which the cells of the row with that *beginning* start."""
    (row,) = [line for line in benchmarks.splitlines() if line.startswith(f"| {beginning}")]
    return [float(number) for number in re.findall(r"\| ([\d.]+)", row)]


def _row(label: str, still_percent: float, busy_percent: float) -> str:
    still, busy = (int(USABLE_PERCENT / percent) for percent in (still_percent, busy_percent))
    return f"| {label} | {still} | {busy} |\n"
