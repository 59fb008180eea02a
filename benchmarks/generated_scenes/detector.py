"""Simulates a detector that boxes the visible part of each object.

The jitter, misses, scores and wrong classes follow YOLOX-Nano's in 210 tracks of the real scenes
that are used for tuning. There, jitter is the third difference of each edge, and a class is wrong
if it is not the track's most frequent one. The effect of hiding and the rate of parts are assumed.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from random import Random
from typing import NamedTuple

import numpy as np

from .world import Appearance, Array, Scene, appearances, clipped

# Standard deviations of an edge, as shares of the box's side. Some boxes are much worse.
JITTER = 0.026
OUTLIER_JITTER = 0.09
OUTLIER_RATE = 0.12
MISS_RATE = 0.04
JUMP_PERIOD = 7  # frames

MEAN_SCORES = 0.6, 0.84  # the range, among objects in plain view
SCORE_NOISE = 0.05
SCORE_DRIFT = 0.07
DRIFT_S = 1.0
MIN_SCORE = 0.1

MIN_VISIBLE_SHARE = 0.25
HIDING_PENALTY = 0.5  # times the square of the hidden share
MIN_SIDE = 12  # pixels
PART_RATE = 0.02  # of frames with a second box, for the front or rear of a vehicle
PART_SCORE = 0.8  # times the vehicle's

# The class that each is mistaken for, and the share of such frames. They come in runs.
CONFUSIONS = {
    "car": ("truck", 0.03),
    "truck": ("car", 0.35),
    "bus": ("truck", 0.3),
    "bicycle": ("motorcycle", 0.1),
    "motorcycle": ("bicycle", 0.1),
}
CLASS_PERSISTENCE = 0.3


class DetectedBox(NamedTuple):
    label: str
    box: list[float]
    score: float


def detect(scene: Scene, rate: float, rng: Random) -> list[list[DetectedBox]]:
    """Returns the detections of each frame of *scene*."""
    frames: list[list[DetectedBox]] = [[] for _ in scene.times(rate)]
    for appearance in appearances(scene, rate):
        for index, detection in detect_object(appearance, rate, rng):
            if scene.has_better_model(index) or not appearance.body.needs_better_model:
                frames[index].append(detection)
    return frames


def detect_object(
    appearance: Appearance, rate: float, rng: Random
) -> Iterator[tuple[int, DetectedBox]]:
    """Yields the detections of one object, each with the index of its frame."""
    body = appearance.body
    scores = drifting_scores(body.score or rng.uniform(*MEAN_SCORES), rate, rng)
    labels = confused_labels(body.label or "", rng)

    indices = np.flatnonzero(appearance.shares >= MIN_VISIBLE_SHARE).tolist()
    lucky_index = rng.choice(indices) if body.lucky_score and indices else None
    for index in indices:
        score = next(scores) - HIDING_PENALTY * (1 - appearance.shares[index]) ** 2
        if index == lucky_index:
            score = body.lucky_score
        label = next(labels)
        x1, y1, x2, y2 = box = jittered(appearance.boxes[index], rng, body.jitter)
        if index % JUMP_PERIOD == 0:
            box[3] += body.jump * (y2 - y1)
        if score < MIN_SCORE or min(x2 - x1, y2 - y1) < MIN_SIDE or rng.random() < MISS_RATE:
            continue
        yield index, DetectedBox(label, box, score)

        if label in ("car", "truck", "bus") and rng.random() < PART_RATE:
            rear = [0.45 * x1 + 0.55 * x2, 0.9 * y1 + 0.1 * y2, x2, y2]
            yield index, DetectedBox(label, rear, PART_SCORE * score)


def drifting_scores(mean: float, rate: float, rng: Random) -> Iterator[float]:
    correlation = math.exp(-1 / rate / DRIFT_S)
    drift = rng.gauss(0, SCORE_DRIFT)
    while True:
        drift = correlation * drift + rng.gauss(0, SCORE_DRIFT * math.sqrt(1 - correlation**2))
        yield min(mean + drift + rng.gauss(0, SCORE_NOISE), 0.95)


def confused_labels(true_label: str, rng: Random) -> Iterator[str]:
    wrong_label, wrong_share = CONFUSIONS.get(true_label, (true_label, 0))
    while True:
        label = wrong_label if rng.random() < wrong_share else true_label
        yield label
        while rng.random() < CLASS_PERSISTENCE:
            yield label


def jittered(box: Array, rng: Random, scale: float) -> list[float]:
    """Returns *box* with errors. An edge that the frame cuts off stays close to the border."""
    deviation = OUTLIER_JITTER if rng.random() < OUTLIER_RATE else JITTER
    errors = np.array([rng.gauss(0, deviation) for _ in box]) * np.tile(box[2:] - box[:2], 2)
    is_at_border = clipped(box + np.array([-1, -1, 1, 1])) == box
    errors[is_at_border] /= 5
    return clipped(box + scale * errors).tolist()
