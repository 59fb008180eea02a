"""Counts line crossings in a 1080p video with watch, and with a plain loop over tiles.

usage: python benchmarks/pixels_to_counts.py VTEST.AVI GT.TXT YOLOX_NANO.ONNX [--scale 1]

GT.TXT has the true boxes of vtest.avi, which is the sequence PETS09-S2L1 of MOT15. The video is
enlarged by --scale, and placed in a still frame. The plain loop uses supervision's slicer and the
ByteTrack of trackers: pip install supervision trackers. Both programs run on one core, and their
CPU time includes their start and the decoding.

--jpeg replaces the plain loop by runs of watch whose images are compressed as for offloading.
--substream replaces it by a run with an emulated sub-stream, whose CPU time is not a camera's.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import os
import resource
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import av
import cv2
import numpy as np
from counts import Crossings, Row, Sequence, crossings_of, read_boxes, score
from regions import EDGESDK, write
from with_substream import encode_substream

SIZE = 1920, 1080
VIDEO_SIZE = 768, 576
VIDEO_FPS = 7  # as in MOT15
RATE = 5
VERTICAL_LINES = 0.2, 0.35, 0.5, 0.65, 0.8  # in fractions of the video
HORIZONTAL_LINES = 0.4, 0.5, 0.65
AS_OFFLOADED = Path(__file__).with_name("as_offloaded.py")
WITH_SUBSTREAM = Path(__file__).with_name("with_substream.py")
PLAIN_LOOP = Path(__file__).with_name("sliced_loop.py")


def placed_sequence(labels: Path, scale: float) -> Sequence:
    """Returns the true boxes and the lines of the enlarged video, in the middle of a frame."""
    width, height = np.multiply(VIDEO_SIZE, scale)
    left = (SIZE[0] - width) // 2
    top = (SIZE[1] - height) // 2
    truth: dict[int, list[Row]] = {}
    for frame, rows in read_boxes(labels).items():
        truth[frame] = [
            (track, list(np.multiply(box, scale) + (left, top, left, top)), 1.0)  # noqa: RUF005
            for track, box, _ in rows
        ]

    lines = []
    for share in VERTICAL_LINES:
        x = float(left + share * width) / SIZE[0]
        lines.append([[x, 0], [x, 1]])
    for share in HORIZONTAL_LINES:
        y = float(top + share * height) / SIZE[1]
        lines.append([[0, y], [1, y]])
    return Sequence("people", "person", VIDEO_FPS, SIZE, max(truth) + 1, lines, [0], truth, {})


def placed_images(video: Path, frames: list[int], scale: float) -> Iterator[np.ndarray]:
    width, height = (round(side * scale) for side in VIDEO_SIZE)
    left = (SIZE[0] - width) // 2
    top = (SIZE[1] - height) // 2
    with av.open(str(video)) as source:
        for number, frame in enumerate(source.decode(video=0)):
            if number in frames:
                image = np.full((SIZE[1], SIZE[0], 3), 128, np.uint8)
                scene = cv2.resize(frame.to_ndarray(format="bgr24"), (width, height))
                image[top : top + height, left : left + width] = scene
                yield image


def run(*command: object) -> tuple[list[str], float]:
    """Returns the lines that *command* prints, and the CPU seconds of its processes."""
    core = str(min(os.sched_getaffinity(0)))
    before_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    output = subprocess.check_output(["taskset", "-c", core, *map(str, command)], text=True)
    return output.splitlines(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before_s


def count_with_watch(
    scene: Path,
    model: Path,
    sequence: Sequence,
    frames: list[int],
    quality: int = 0,
    *,
    substream: bool = False,
) -> tuple[Crossings, float]:
    out = scene.with_suffix(".jsonl")
    out.unlink(missing_ok=True)  # a run appends
    lines = {f"line{number}": line for number, line in enumerate(sequence.lines)}
    parameters = [f"--param=lines.{name}={json.dumps(line)}" for name, line in lines.items()]
    edgesdk = [sys.executable, AS_OFFLOADED, quality] if quality else [EDGESDK]
    if substream:
        edgesdk = [sys.executable, WITH_SUBSTREAM, encode_substream(scene)]
    command = [*edgesdk, "run", "edgesdk.programs:watch", *parameters]
    camera = f"scene=file:{scene}?pace=fast"
    _, cpu_s = run(*command, f"--param=model={model}", "--camera", camera, "--out", out)

    crossings = defaultdict(list)
    for record in map(json.loads, out.read_text().splitlines()):
        for number, name in enumerate(lines):
            for crossing in record["outputs"][name]["crossings"]:
                seconds = frames[record["sequence"] - 1] / VIDEO_FPS
                crossings[number, crossing["direction"]].append(seconds)
    return crossings, cpu_s


def count_with_plain_loop(
    scene: Path, model: Path, sequence: Sequence, frames: list[int]
) -> tuple[Crossings, float]:
    lines, cpu_s = run(sys.executable, PLAIN_LOOP, scene, model)
    return crossings_of(sequence, zip(frames, map(json.loads, lines), strict=True)), cpu_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    for name in ("video", "labels", "model"):
        parser.add_argument(name, type=Path)
    parser.add_argument("--scale", type=float, default=1, help="at most 1.875")
    parser.add_argument("--jpeg", type=int, nargs="+", metavar="QUALITY")
    parser.add_argument("--substream", action="store_true")
    arguments = parser.parse_args()

    programs = {"watch": count_with_watch}
    for quality in arguments.jpeg or ():
        programs[f"watch, JPEG {quality}"] = partial(count_with_watch, quality=quality)
    if arguments.substream:
        programs["watch, sub-stream"] = partial(count_with_watch, substream=True)
    elif not arguments.jpeg:
        programs["plain loop"] = count_with_plain_loop

    sequence = placed_sequence(arguments.labels, arguments.scale)
    true = crossings_of(sequence, sorted(sequence.truth.items()))
    span = 0, (sequence.frames - 1) / VIDEO_FPS
    due_frames = (math.ceil(step * VIDEO_FPS / RATE) for step in itertools.count())
    frames = list(itertools.takewhile(lambda frame: frame < sequence.frames, due_frames))

    with tempfile.TemporaryDirectory() as folder:
        images = placed_images(arguments.video, frames, arguments.scale)
        scene = write(Path(folder) / "scene.mp4", images, RATE)
        for name, count in programs.items():
            counted, cpu_s = count(scene, arguments.model.resolve(), sequence, frames)
            sums: Counter[str] = Counter()
            for key in true.keys() | counted.keys():
                sums += score(true[key], counted[key], span, RATE)
            print(
                f"{name}: {sums['missed']} missed and {sums['extra']} extra of {sums['true']} "
                f"crossings, {1000 * cpu_s / len(frames):.0f} ms of CPU per frame"
            )


if __name__ == "__main__":
    main()
