"""Measures the gain of ``edgesdk models adapt`` on a video that is altered to mimic other cameras.

usage: python benchmarks/adaptation.py VIDEO REFERENCE [--model NAME] [--every N]

REFERENCE has a JSON line for some frames of VIDEO: {"frame": 8, "boxes": [[x1, y1, x2, y2]],
"labels": ["person"]}, such as a larger detector's output. The head is trained on the first 70 % of
the video without it; average precision is measured on the rest.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np

from edgesdk.history.tuning.adaptation import (
    FrameLabeller,
    SampleFrame,
    _matches,
    examine,
    teacher_of,
)
from edgesdk.models import ModelRegistry
from edgesdk.models.score_head import LabelledFrame, average_precision
from edgesdk.runtime.models.session import ModelLoader
from edgesdk.runtime.pipeline.score_heads import AdaptedModel

# Brightness, rotation in degrees, scale.
CAMERAS = {
    "unchanged": (1, 0, 1),
    "rotated by 12 degrees": (1, 12, 1),
    "shrunk to 60 %": (1, 0, 0.6),
    "a quarter of the light": (0.25, 0, 1),
    "a quarter of the light, rotated": (0.25, 12, 1),
}


def seen(image: Any, light: float, degrees: float, size: float) -> tuple[Any, Any]:
    """Returns the image as the altered camera sees it, and the matrix that maps boxes to it."""
    height, width = image.shape[:2]
    moved = cv2.getRotationMatrix2D((width / 2, height / 2), degrees, size)
    noise = np.random.default_rng(0).normal(0, 3, image.shape) if light < 1 else 0
    image = (image * light + noise).clip(0, 255).astype(np.uint8)
    return cv2.warpAffine(image, moved, (width, height)), moved


def moved_boxes(boxes: Any, moved: Any, shape: tuple[int, ...]) -> Any:
    """Returns the bounding boxes of the mapped *boxes*, except those less than half visible."""
    corners = boxes[:, [[0, 1], [2, 1], [2, 3], [0, 3]]] @ moved[:, :2].T + moved[:, 2]
    whole = np.concatenate([corners.min(axis=1), corners.max(axis=1)], axis=1)
    kept = whole.clip(0, [shape[1], shape[0]] * 2)
    left = [np.prod(some[:, 2:] - some[:, :2], axis=1) for some in (kept, whole)]
    return kept[left[0] > 0.5 * left[1]]


def with_truth(picture: LabelledFrame, boxes: Any, label: str) -> LabelledFrame:
    """Labels a frame's detections by the reference: each object matches its best-scoring one."""
    right, missed = np.zeros(len(picture.detections)), []
    for box in boxes:
        free = np.flatnonzero(_matches(picture.detections.boxes, box) & (right == 0))
        if len(free):
            right[free[picture.detections.scores[free].argmax()]] = 1
        else:
            missed.append(label)
    return picture._replace(right=right, missed=missed)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("film", metavar="VIDEO")
    parser.add_argument("truth", metavar="REFERENCE", type=Path)
    parser.add_argument("--model", default="person-ssdlite")
    parser.add_argument("--camera", choices=CAMERAS, action="append", help="all if not given")
    parser.add_argument("--label", default="person")
    parser.add_argument("--every", type=int, default=8, help="use every Nth frame")
    args = parser.parse_args()
    truth = {}
    for said in map(json.loads, args.truth.read_text().splitlines()):
        pairs = zip(said["boxes"], said["labels"], strict=True)
        boxes = [box for box, label in pairs if label == args.label]
        truth[said["frame"]] = np.array(boxes, float).reshape(-1, 4)
    registry, loader = ModelRegistry(), ModelLoader()
    card = registry.resolve(args.model)
    labeller = FrameLabeller(loader.load(card), loader.load(teacher_of(card, registry)))
    print("| video | before | after |\n|---|---|---|")
    for name in args.camera or CAMERAS:
        camera = CAMERAS[name]
        taught, judged = [], []
        with av.open(args.film) as film:
            for number, frame in enumerate(film.decode(video=0)):
                if number % args.every:
                    continue
                image, moved = seen(frame.to_ndarray(format="bgr24"), *camera)
                views = labeller.label(SampleFrame(number, image))
                taught += [view._replace(bright=at > 0) for at, view in enumerate(views)]
                if number in truth:
                    boxes = moved_boxes(truth[number], moved, image.shape)
                    judged += [with_truth(view, boxes, args.label) for view in taught[-2:]]
        done = examine(AdaptedModel(name=card.name), taught)
        first_ns = sorted(one.utc_ns for one in taught)[round(0.7 * len(taught))]
        rest = [one for one in judged if one.utc_ns >= first_ns]
        head = done.model.trial or done.model.head
        bright = head is not None and head.bright
        before = average_precision([one for one in rest if not one.bright])
        after = average_precision([one for one in rest if one.bright == bright], head)
        print(f"| {name} | {before:.2f} | {after:.2f} |", flush=True)


if __name__ == "__main__":
    main()
