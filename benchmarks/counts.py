"""Measures the line crossings that watch, or norfair, misses and invents at low frame rates.

usage: python benchmarks/counts.py FOLDER [--tracker norfair] [--rates 5 3 2 1]

Each subfolder of FOLDER is a sequence: the true boxes in gt.txt and a detector's in det.txt, both
in MOTChallenge's format with every frame, and a sequence.json such as

    {"group": "people", "label": "person", "fps": 25, "size": [640, 480], "frames": 71,
     "lines": [[[0.5, 0], [0.5, 1]]], "starts": [0, 0.28]}

Lines must span the frame. The sequence is played once from each of its starts, in seconds. No model
runs, so the figures do not depend on the machine. norfair needs NumPy 1, and not edgesdk.
"""

from __future__ import annotations

import argparse
import json
import logging
import math
import runpy
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np

# The audit's matching, which is loaded by its path, because norfair's environment lacks edgesdk.
MATCHING = runpy.run_path(str(Path(__file__).parents[1] / "edgesdk/history/audit/matching.py"))

FRAME_MARGIN, BOX_MARGIN = 0.01, 0.05  # as in line_count

Row = tuple[int, list[float], float]  # id, box and score
Crossings = dict[tuple[int, str], list[float]]
"""Times in seconds, by the number of the line and the direction."""


@dataclass
class Sequence:
    group: str
    label: str
    fps: float
    size: tuple[int, int]
    frames: int
    lines: list[list[list[float]]]
    starts: list[float]
    truth: dict[int, list[Row]]
    detections: dict[int, list[Row]]


def read_boxes(file: Path) -> dict[int, list[Row]]:
    """Returns the rows of each frame, counted from 0."""
    frames = defaultdict(list)
    for frame, track, x, y, width, height, score in np.loadtxt(file, delimiter=",")[:, :7].tolist():
        frames[int(frame) - 1].append((int(track), [x, y, x + width, y + height], score))
    return frames


def crossings_of(sequence: Sequence, tracks: Iterable[tuple[int, list[Row]]]) -> Crossings:
    """Returns when the foot of a box in *tracks*, by frame, is first on a line's other side."""
    crossings = defaultdict(list)
    sides: dict[tuple[int, int], str] = {}
    for frame, rows in tracks:
        for number, line in enumerate(sequence.lines):
            start, end = np.multiply(line, sequence.size)
            along_x, along_y = (end - start) / np.linalg.norm(end - start)
            for track, (x1, y1, x2, y2), _ in rows:
                x, y = np.clip([(x1 + x2) / 2, y2], 0, sequence.size) - start
                distance = along_x * y - along_y * x
                if abs(distance) <= max(FRAME_MARGIN * sequence.size[1], BOX_MARGIN * (y2 - y1)):
                    continue
                side = "in" if distance > 0 else "out"
                if sides.get((number, track), side) != side:
                    crossings[number, side].append(frame / sequence.fps)
                sides[number, track] = side
    return crossings


def count_with_watch(sequence: Sequence, first: int, rate: float) -> Crossings:
    import edgesdk as edge
    from edgesdk.programs import watch
    from edgesdk.testing import ScriptedDetector

    frames = range(first, sequence.frames)
    script = [[(sequence.label, *row[1:]) for row in sequence.detections[n]] for n in frames]
    lines = {str(number): line for number, line in enumerate(sequence.lines)}
    app = watch.with_params(classes=sequence.label, lines=lines, fps=rate)
    app = ScriptedDetector(script).replace_in(app)

    crossings = defaultdict(list)
    images = (draw(sequence, frame) for frame in frames)
    for result in edge.run(app, images, fps=sequence.fps, progress=False):
        for name in lines:
            for crossing in result[name].fields["crossings"]:
                seconds = frames[result.index] / sequence.fps
                crossings[int(name), crossing["direction"]].append(seconds)
    return crossings


def draw(sequence: Sequence, frame: int) -> np.ndarray:
    """Returns an image of the true boxes, for the motion gate."""
    image = np.full((*sequence.size[::-1], 3), 64, np.uint8)
    for track, box, _ in sequence.truth[frame]:
        x1, y1, x2, y2 = (max(0, round(coordinate)) for coordinate in box)
        image[y1:y2, x1:x2] = 128 + 37 * track % 128
    return image


def norfair_tracks(sequence: Sequence, first: int, rate: float) -> Iterator[tuple[int, list[Row]]]:
    import norfair

    logging.disable(logging.WARNING)  # it advises a faster distance function

    def distance_in_sizes(detection: norfair.Detection, track: norfair.TrackedObject) -> float:
        size = math.sqrt(np.ptp(detection.points, axis=0).prod()) or 1.0
        return float(np.linalg.norm(detection.points - track.estimate, axis=1).mean() / size)

    # The best of five settings on the sequences of docs/applications/operators.md.
    tracker = norfair.Tracker(
        distance_in_sizes,
        distance_threshold=4,
        hit_counter_max=max(2, round(2 * rate)),
        initialization_delay=0,
        filter_factory=norfair.OptimizedKalmanFilterFactory(R=1, Q=1),
    )
    steps = np.arange(math.ceil((sequence.frames - first) / sequence.fps * rate))
    frames = np.unique(first + np.ceil(steps * sequence.fps / rate - 1e-6).astype(int))
    for frame in frames[frames < sequence.frames].tolist():
        boxes = [box for _, box, score in sequence.detections[frame] if score >= 0.5]
        tracks = tracker.update(
            [norfair.Detection(np.reshape(b, (2, 2)), data=frame) for b in boxes]
        )
        detected = [track for track in tracks if track.last_detection.data == frame]
        yield frame, [(t.id, t.last_detection.points.ravel().tolist(), 1.0) for t in detected]


def count_with_norfair(sequence: Sequence, first: int, rate: float) -> Crossings:
    return crossings_of(sequence, norfair_tracks(sequence, first, rate))


def score(
    true: list[float], counted: list[float], span: tuple[float, float], rate: float
) -> Counter[str]:
    """Compares the times of one line and direction. Crossings within two frames of the ends of
    *span* may be counted or not."""
    start, end = span
    required = [seconds for seconds in true if start + 2 / rate <= seconds <= end - 2 / rate]
    possible = [seconds for seconds in true if seconds >= start]
    matched_pairs, slack_s = MATCHING["matched_pairs"], MATCHING["SLACK_S"]
    slack = slack_s, slack_s + MATCHING["CONFIRMING_FRAMES"] / rate
    missed = len(required) - len(matched_pairs(required, counted, *slack))
    extra = len(counted) - len(matched_pairs(possible, counted, *slack))
    return Counter(true=len(required), missed=missed, extra=extra)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--tracker", choices=["watch", "norfair"], default="watch")
    parser.add_argument("--rates", type=float, nargs="+", default=[5, 3, 2, 1])
    arguments = parser.parse_args()
    count = count_with_watch if arguments.tracker == "watch" else count_with_norfair

    sums: dict[tuple[str, float], Counter[str]] = defaultdict(Counter)
    for file in sorted(arguments.folder.glob("*/sequence.json")):
        truth, detections = (read_boxes(file.with_name(name)) for name in ("gt.txt", "det.txt"))
        sequence = Sequence(**json.loads(file.read_text()), truth=truth, detections=detections)
        true = crossings_of(sequence, sorted(truth.items()))
        for rate in arguments.rates:
            for start in sequence.starts:
                first = round(start * sequence.fps)
                counted = count(sequence, first, rate)
                span = first / sequence.fps, (sequence.frames - 1) / sequence.fps
                for key in true.keys() | counted.keys():
                    sums[sequence.group, rate] += score(true[key], counted[key], span, rate)

    print(f"{'':24}  FPS  crossings  missed %  extra %  errors %")
    for (group, rate), counts in sums.items():
        missed, extra = (100 * counts[key] / max(counts["true"], 1) for key in ("missed", "extra"))
        print(
            f"{group:24} {rate:4g} {counts['true']:10} {missed:9.1f} {extra:8.1f} "
            f"{missed + extra:9.1f}"
        )


if __name__ == "__main__":
    main()
