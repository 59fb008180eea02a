"""Compares the motion gate with OpenCV's MOG2 and frame differencing, on synthetic videos.

usage: python benchmarks/gate.py [--seconds 60] [--seeds 2] [--height 1080]

All three use the same threshold of changed pixels and the same hold time. A held frame without
motion saves an inference, and a held frame with motion is missed. A moving object is unseen if no
frame of its first half second passes.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import cv2
import numpy as np
from gate_videos import HEIGHT, SCENES, LabelledFrame, enlarged, generate_video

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
    """Passes the first frame, and any frame in which, or shortly before which, enough pixels
    changed.

    It uses a grey image of 160 x 90, as is usual, and ignores single pixels.
    """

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
    """Counts frames without and with motion and how many of each were held, moving objects and
    how many were unseen, and the CPU time in ms per frame.
    """

    still: int
    held: int
    moving: int
    missed: int
    things: int
    unseen: int
    cpu_ms: float


def judge(gate: Any, shots: list[LabelledFrame], kind: str = "", height: int = HEIGHT) -> Score:
    """Runs *gate* over a video of *kind*, at *height* rows."""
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
    cv2.setNumThreads(1)  # as in a node, and so that all CPU time is counted
    print("| video | " + " | ".join(f"{name}: held, missed, unseen, ms" for name in GATES) + " |")
    print("|---" * (len(GATES) + 1) + "|")
    for kind, shows in SCENES.items():
        scores: dict[str, list[Score]] = {name: [] for name in GATES}
        for seed in range(1, options.seeds + 1):
            shots = list(
                generate_video(
                    kind, seed=seed, seconds=options.seconds, dry=options.height != HEIGHT
                )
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
