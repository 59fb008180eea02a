"""Measures what a camera learns from a few marks, and what the learning costs.

usage: python benchmarks/learning.py YOLOX_NANO.ONNX VTEST.AVI CAR-DETECTION.MP4

The last file is from the repository intel-iot-devkit/sample-videos. Each scene becomes a recording
of one minute. Its beginning gets model-labelled marks, and ``watch`` runs on the rest, before and
after ``edgesdk models adapt``. All commands run on one core.

* cars: the first of four cars seen from above is marked as missing in five frames.
* poster: a person's photograph is pasted into vtest.avi at 1080p. Its brightness and place change
  every few seconds, and its first three appearances are marked as wrong.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import cv2
import numpy as np
from reprocessing import DAYS, FPS, START_NS, run, set_up, write_recording, write_videos

from edgesdk.history.store.frame_annotations import Verdict, keep_verdict
from edgesdk.support.time_units import SECOND

SECONDS = 60
BIT_RATE = 4_000_000
FULL_HD = 1920, 1080
CARS_SIZE = 768, 432
FIRST_CAR = {  # its box by the second, in fractions of the frame
    5.4: (0.36, 0.53, 0.62, 1.0),
    6.0: (0.35, 0.30, 0.59, 0.97),
    6.6: (0.35, 0.12, 0.56, 0.69),
    7.2: (0.36, 0.0, 0.54, 0.43),
    7.8: (0.37, 0.0, 0.52, 0.23),
}
LATER_CARS = 3
PHOTOGRAPH = np.s_[215:313, 248:287]  # of vtest.avi's first frame
POSTER_CORNER = 150, 440  # on its lawn
POSTER_BOX = 0.199, 0.768, 0.243, 0.931
POSTER_BRIGHTNESS = 1.0, 0.8, 1.1, 0.6, 1.2, 0.9, 0.7, 1.0, 1.15, 0.75
APPEARANCE_S = SECONDS // len(POSTER_BRIGHTNESS)
MARKED_APPEARANCES = 3

Records = list[dict[str, Any]]


class Scene(NamedTuple):
    """A recording whose *marks* are all before *tested_from_s*."""

    images: Callable[[], Iterator[np.ndarray]]
    size: tuple[int, int]
    marks: list[Verdict]
    tested_from_s: int
    describe: Callable[[Records], str]


def read_images(video: Path) -> Iterator[np.ndarray]:
    """Yields a minute of *video* at the recording's rate. A short one's last image is repeated."""
    capture = cv2.VideoCapture(str(video))
    rate = capture.get(cv2.CAP_PROP_FPS)
    _, image = capture.read()
    for number in range(SECONDS * FPS):
        while capture.get(cv2.CAP_PROP_POS_FRAMES) <= number / FPS * rate and capture.grab():
            _, image = capture.retrieve()
        yield image.copy()


def in_grey(video: Path) -> Iterator[np.ndarray]:
    for image in read_images(video):
        yield cv2.cvtColor(cv2.cvtColor(image, cv2.COLOR_BGR2GRAY), cv2.COLOR_GRAY2BGR)


def with_poster(video: Path) -> Iterator[np.ndarray]:
    photograph = next(read_images(video))[PHOTOGRAPH]
    height, width, _ = photograph.shape
    for number, image in enumerate(read_images(video)):
        appearance = number // (APPEARANCE_S * FPS)
        left, top = POSTER_CORNER
        left += appearance % 4
        poster = cv2.convertScaleAbs(photograph, alpha=POSTER_BRIGHTNESS[appearance])
        image[top : top + height, left : left + width] = poster
        yield image


def mark_at(seconds: float, **fields: Any) -> Verdict:
    number = round(seconds * FPS)
    utc_ns = START_NS + number * SECOND // FPS
    return Verdict(camera="door", utc_ns=utc_ns, incarnation=DAYS, sequence=number + 1, **fields)


def describe_cars(records: Records) -> str:
    line = records[-1]["outputs"]["gate"]
    return f"{line['in'] + line['out']} crossings by {LATER_CARS} cars"


def describe_poster(records: Records) -> str:
    left, top, right, bottom = np.multiply(POSTER_BOX, FULL_HD * 2)
    poster_boxes = 0
    other_boxes = 0
    for record in records:
        for track in record["outputs"]["tracks"]["items"]:
            x1, y1, x2, y2 = track["box"]
            if left < (x1 + x2) / 2 < right and top < (y1 + y2) / 2 < bottom:
                poster_boxes += 1
            else:
                other_boxes += 1
    return f"{poster_boxes} tracked boxes of the poster, and {other_boxes} of people"


def build_scenes(people: Path, cars: Path) -> dict[str, Scene]:
    car_marks = [
        mark_at(seconds, verdict="missing", label="car", box=box)
        for seconds, box in FIRST_CAR.items()
    ]
    poster_marks = []
    marked_s = MARKED_APPEARANCES * APPEARANCE_S
    for second in range(marked_s):
        event = str(second // APPEARANCE_S)
        mark = mark_at(second, verdict="wrong", label="person", box=POSTER_BOX, event=event)
        poster_marks.append(mark)

    cars_scene = Scene(partial(read_images, cars), CARS_SIZE, car_marks, 11, describe_cars)
    poster = Scene(partial(with_poster, people), FULL_HD, poster_marks, marked_s, describe_poster)
    return {
        "cars": cars_scene,
        "grey cars": cars_scene._replace(images=partial(in_grey, cars)),
        "poster": poster,
    }


def record(scene: Scene, folder: Path) -> Path:
    """Writes the scene into the history in *folder*, and returns its hour's folder."""
    video = folder / "scene.avi"
    height, width, _ = next(scene.images()).shape
    writer = cv2.VideoWriter(str(video), cv2.VideoWriter.fourcc(*"HFYU"), FPS, (width, height))
    for image in scene.images():
        writer.write(image)
    writer.release()

    videos = write_videos(video, folder, scene.size, BIT_RATE)
    return write_recording(videos, folder / "history" / "door", minutes=1)


def watch(scene: Scene, folder: Path, day: str) -> str:
    """Runs the camera's application on the video without marks, and describes its results."""
    results = folder / "results.jsonl"
    results.unlink(missing_ok=True)
    span = "--from", f"{day} 12:00:{scene.tested_from_s}", "--to", f"{day} 12:01"
    run(folder, "run", "--config", "node.toml", *span, "--out", results.name)
    return scene.describe([json.loads(line) for line in results.read_text().splitlines()])


def measure(name: str, scene: Scene, model: Path, folder: Path) -> None:
    set_up(folder, model)
    (folder / "node.toml").write_text(
        'history.path = "history"\ncameras.door.uri = "synthetic:"\n'
        '[apps.door]\napp = "edgesdk.programs:watch"\n[apps.door.params]\nmodel = "detector"\n'
        f'classes = ["{scene.marks[0].label}"]\nlines.gate = [[0, 0.6], [1, 0.6]]\n'
    )
    # In a subprocess, because a command's peak memory starts at that of its parent.
    with ProcessPoolExecutor(1) as pool:
        day = pool.submit(record, scene, folder).result().parent.name
    print(f"{name}, before: {watch(scene, folder, day)}")

    for mark in scene.marks:
        keep_verdict(folder / "history", mark)
    learning = run(folder, "models", "adapt", "--camera", "door", "--config", "node.toml", "--yes")
    print(f"{name}, after: {watch(scene, folder, day)}")
    print(f"{name}, learning: {learning.seconds:.0f} s, peak RSS {learning.peak_mb:.0f} MB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    for argument in ("model", "people", "cars"):
        parser.add_argument(argument, type=Path)
    arguments = parser.parse_args()

    for name, scene in build_scenes(arguments.people, arguments.cars).items():
        with tempfile.TemporaryDirectory(prefix="edgesdk-") as folder:
            measure(name, scene, arguments.model, Path(folder))


if __name__ == "__main__":
    main()
