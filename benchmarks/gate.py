"""The motion gate beside OpenCV's MOG2 and plain frame difference, on films with ground truth.

usage: python benchmarks/gate.py [--seconds 60] [--seeds 2] [--height 1080]

All three want the same share of the picture to differ, and go on passing as ours does. Of the
frames in which nothing moves, those that are held save an inference; a frame with something that
moves and is held is missed. Whatever moves is unseen if no frame of its first half second passes.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import cv2
import numpy as np
from gate_films import FILMS, HEIGHT, LabelledFrame, enlarged, film

from edgesdk.graph import FrameInfo, FrameView
from edgesdk.graph.operators.gate import Gate

SECOND = 1_000_000_000
HOLD_NS = 400_000_000
OPTIONS = {
    "threshold": 0.004,
    "hold_ns": HOLD_NS,
    "sensitivity": 10.0,
    "adapt_ns": 5 * SECOND,
    "every_ns": None,
    "zone": None,
}
SQUARE = np.ones((3, 3), np.uint8)


class Rival:
    """Passes a frame if more than the gate's threshold of its pixels changed, or did a moment
    ago; the first passes too. It looks at a grey picture of 160 x 90, as is usual, and single
    pixels do not count."""

    def __init__(self, changed: Callable[[np.ndarray], np.ndarray]) -> None:
        self._changed = changed
        self._moved: float | None = None

    def step(self, view: FrameView, info: FrameInfo) -> bool:
        now = info.capture_mono_ns
        small = cv2.resize(view.image, (160, 90), interpolation=cv2.INTER_AREA)
        small = cv2.GaussianBlur(cv2.cvtColor(small, cv2.COLOR_BGR2GRAY), (3, 3), 0)
        changed = cv2.morphologyEx(self._changed(small), cv2.MORPH_OPEN, SQUARE)
        if self._moved is None:
            self._moved = now - HOLD_NS
            return True
        if cv2.countNonZero(changed) > OPTIONS["threshold"] * small.size:
            self._moved = now
        return now - self._moved < HOLD_NS


def frame_difference() -> Rival:
    """Makes the gate that compares each frame with the one before."""
    before: list[np.ndarray] = []

    def changed(small: np.ndarray) -> np.ndarray:
        before.append(small)
        difference = cv2.absdiff(small, before[0])
        del before[:-1]
        return cv2.threshold(difference, OPTIONS["sensitivity"], 1, cv2.THRESH_BINARY)[1]

    return Rival(changed)


GATES: dict[str, Callable[[], Any]] = {
    "edgesdk": lambda: Gate(**OPTIONS),
    "MOG2": lambda: Rival(cv2.createBackgroundSubtractorMOG2(detectShadows=False).apply),
    "difference": frame_difference,
}


class Score(NamedTuple):
    """Frames without motion, those of them held; frames with motion, those of them held; what
    moved, what of it was unseen; and CPU time in ms a frame."""

    still: int
    held: int
    moving: int
    missed: int
    things: int
    unseen: int
    cpu_ms: float


def judge(gate: Any, shots: list[LabelledFrame], kind: str = "", height: int = HEIGHT) -> Score:
    """Runs *gate* over a film of *kind*, at *height* rows."""
    passed: list[bool] = []
    cpu_s = 0.0
    for k, shot in enumerate(shots):
        now = SECOND + round(shot.seconds * SECOND)
        image = shot.image if height == HEIGHT else enlarged(shot, kind, height)
        began = time.thread_time()
        passed.append(
            gate.step(FrameView(image), FrameInfo(k, 1, now, now, image.shape[1], height))
        )
        cpu_s += time.thread_time() - began
    cpu_ms = cpu_s / len(shots) * 1000
    came: dict[str, float] = {}
    seen = set()
    for shot, through in zip(shots, passed, strict=True):
        for thing in shot.moving:
            if shot.seconds < came.setdefault(thing, shot.seconds) + 0.5 and through:
                seen.add(thing)
    held = [bool(shot.moving) for shot, through in zip(shots, passed, strict=True) if not through]
    moving = sum(bool(shot.moving) for shot in shots)
    unseen = len(came) - len(seen)
    still = len(shots) - moving
    return Score(still, held.count(False), moving, held.count(True), len(came), unseen, cpu_ms)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--height", type=int, default=HEIGHT, help="enlarge the videos to this")
    options = parser.parse_args()
    cv2.setNumThreads(1)  # as in a node, and so that all of the time is counted
    print("| film | " + " | ".join(f"{name}: held, missed, unseen, ms" for name in GATES) + " |")
    print("|---" * (len(GATES) + 1) + "|")
    for kind, shows in FILMS.items():
        scores: dict[str, list[Score]] = {name: [] for name in GATES}
        for seed in range(1, options.seeds + 1):
            shots = list(
                film(kind, seed=seed, seconds=options.seconds, dry=options.height != HEIGHT)
            )
            for name, make in GATES.items():
                scores[name].append(judge(make(), shots, kind, options.height))
        cells = []
        for found in scores.values():
            still, held, moving, missed, things, unseen, cpu = map(sum, zip(*found, strict=True))
            shares = f"{held / still:.0%}, {missed / moving:.1%}, {unseen}/{things}"
            cells.append(f"{shares}, {cpu / len(found):.2f}")
        print(f"| {kind}: {shows} | " + " | ".join(cells) + " |", flush=True)


if __name__ == "__main__":
    main()
