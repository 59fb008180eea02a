"""Generates people who walk across a floor, and the tracks that cameras store of them."""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path

import numpy as np

from edgesdk.capture.recording.files import hour_folder
from tests.history.stored import SECOND
from tests.history.web_nodes import START

TICKS = np.arange(40)


def walkers(seed: int, count: int = 16, *, is_regular: bool = False) -> list[np.ndarray]:
    """Returns each person's rows of tick, x and y, in metres from the floor's centre."""
    random = np.random.default_rng(seed)
    paths = []
    for number in range(count):
        if is_regular:
            random = np.random.default_rng(seed)
        headings = random.uniform(0, 2 * np.pi) + random.normal(0, 0.1, len(TICKS)).cumsum()
        path = random.uniform(0.15, 0.3) * np.c_[np.cos(headings), np.sin(headings)].cumsum(0)
        path += random.uniform(-2, 2, 2) - path.mean(0)
        paths.append(np.c_[TICKS + 15 * number + random.integers(15), path])
    return paths


def lone_walker(seed: int) -> list[np.ndarray]:
    """Returns the path of one person who walks about for two minutes."""
    corners = np.random.default_rng(seed).uniform(-3, 3, (2, 41))
    ticks = np.arange(600)
    x, y = (np.interp(ticks, 15 * np.arange(len(axis)), axis) for axis in corners)
    return [np.c_[ticks, x, y]]


def walkers_in_one_lane(seed: int) -> list[np.ndarray]:
    """Returns equal straight paths that begin at irregular times."""
    starts = np.random.default_rng(seed).integers(5, 25, 30).cumsum()
    return [np.c_[start + TICKS, TICKS / 4 - 5, np.zeros(len(TICKS))] for start in starts]


def store_view(camera: Path, paths: list[np.ndarray], angle: float, start_ns: int = START) -> Path:
    """Stores *paths* as seen from the direction *angle*, and returns the file."""
    random = np.random.default_rng(round(100 * angle))
    frames = defaultdict(list)
    for track, path in enumerate(paths):
        ticks, x, y = path.T
        scale = 1000 / (12 + x * np.sin(angle) + y * np.cos(angle))
        across = x * np.cos(angle) - y * np.sin(angle)
        boxes = (np.outer(across, (1, 0, 1, 0)) + np.array([-0.3, 3.3, 0.3, 5])) * scale[:, None]
        boxes += random.normal((800, 100, 800, 100), 3, boxes.shape)
        for tick, box in zip(ticks, boxes.round(1).tolist(), strict=True):
            item = {"box": box, "score": 0.9, "label_id": 0, "label": "person", "track_id": track}
            frames[int(tick)].append(item)

    file = hour_folder(camera, start_ns) / "people.jsonl"
    file.parent.mkdir(parents=True, exist_ok=True)
    common = {"app": "people", "camera": camera.name, "incarnation": 1, "state": "ok"}
    with file.open("a") as lines:
        for tick, items in sorted(frames.items()):
            record = {
                "sequence": tick,
                "captured": {"utc_ns": start_ns + tick * SECOND // 5, "mono_ns": 0},
                "width": 1600,
                "height": 1000,
                "outputs": {"tracks": {"type": "detections", "items": items}},
            }
            print(json.dumps(common | record), file=lines)
    return file
