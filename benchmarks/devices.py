"""Measures whether the throughputs of two devices of different speed add up.

python benchmarks/devices.py [--seconds 6] [--cameras 4]

Two mock accelerators serve live cameras whose demand exceeds their capacity, first each alone and
then together. Prints the frames per second, and their ratio. Then the fast device is unplugged
under load, and the time until the slow one regains its own throughput is printed.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path
from typing import Any

import edgesdk as edge
from edgesdk.inference import register_backend
from edgesdk.runtime import Node
from edgesdk.testing.devices import StandInBackend
from edgesdk.testing.models import onnx_cnn

CARD = """
schema = 1
name = "cnn"
task = "raw"
licence = "MIT"
[[variants]]
file = "cnn.onnx"
backend = {backends}
[[inputs]]
name = "image"
layout = "NCHW"
dtype = "float32"
shape = [1, 3, 32, 32]
colour = "RGB"
[decode]
kind = "raw"
"""
SPEEDS = {"quick": 0.02, "slow": 0.05}


def rate(
    folder: Path,
    backends: list[str],
    cameras: int,
    seconds: float,
    pulled: StandInBackend | None = None,
) -> tuple[float, list[float]]:
    """Returns the frames per second that finish in time on *backends*, and their finish times.

    The times are in seconds since the device *pulled* was unplugged, halfway through the run.
    """
    card = folder / f"{'-'.join(backends)}.toml"
    card.write_text(CARD.format(backends=str(backends).replace("'", '"')))

    @edge.app(deadline="300ms")
    def look(camera: edge.Camera) -> object:
        return camera.infer(str(card))

    frames = round(25 * seconds)
    scene = f"synthetic:?width=64&height=64&fps=25&frames={frames}&seed=3"
    ends: list[float] = []

    def note(record: dict[str, Any]) -> None:
        if record["state"] == "ok":
            ends.append(time.monotonic())

    at = 0.0
    with Node([look], {f"cam{n}": scene for n in range(cameras)}, on_result=note) as node:
        if pulled is not None:
            time.sleep(seconds / 2)
            at, pulled.fault = time.monotonic(), "gone"
        node.wait(seconds + 30)
    found = [c.frames for c in node.summary().applications["look"].cameras.values()]
    assert all(f.passed == f.ok + f.late + f.dropped + f.failed for f in found)
    return sum(f.ok for f in found) / seconds, [end - at for end in ends]


def recovery(ends: list[float], wanted: float) -> float:
    """Returns the start of the first half second with *wanted* frames per second."""
    steps = [0.05 * n for n in range(60)]
    return next(
        (t for t in steps if sum(t <= end < t + 0.5 for end in ends) >= wanted / 2), float("inf")
    )


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--seconds", type=float, default=6.0)
    options.add_argument("--cameras", type=int, default=4)
    given = options.parse_args()
    chips = {name: StandInBackend(name, seconds) for name, seconds in SPEEDS.items()}
    for chip in chips.values():
        register_backend(chip)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "cnn.onnx").write_bytes(onnx_cnn())
        alone = [rate(folder, [b], given.cameras, given.seconds)[0] for b in SPEEDS]
        both, _ = rate(folder, list(SPEEDS), given.cameras, given.seconds)
        quick = chips["quick"]
        _, ends = rate(folder, list(SPEEDS), given.cameras, given.seconds, pulled=quick)
    for backend, found in zip(SPEEDS, alone, strict=True):
        print(f"{backend:>8} alone    {found:6.1f} frames/s")
    print(f"    both together {both:6.1f} frames/s, {both / sum(alone):.3f} of the sum")
    after = recovery(ends, 0.9 * alone[1])
    print(
        f"    fast unplugged  the slow one reaches 90 % of its throughput after {after:.2f} s; "
        "none unaccounted"
    )


if __name__ == "__main__":
    main()
