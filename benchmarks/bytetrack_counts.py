"""The peer of real_scenes.py: ByteTrack and supervision's LineZone, on whole-frame detections."""

from __future__ import annotations

from collections import Counter, defaultdict
from pathlib import Path

import numpy as np
from generated_scenes.trackers import LINE_ZONE_DIRECTIONS, byte_track, line_zone
from real_scenes import RATE, Crossings, Scene, score

import edgesdk as edge

WEAK_SCORE = 0.1
NMS_IOU = 0.45


@edge.app(deadline="10s")
def whole_frames(camera: edge.Camera, *, model: str, classes: list[str]) -> dict[str, object]:
    return {"objects": camera.detect(model, classes=classes, score=WEAK_SCORE)}


def measure_bytetrack(scene: Scene, clip: Path, model: Path, delay_s: float) -> Counter[str]:
    """Returns the figures of real_scenes.measure for the peer."""
    app = whole_frames.with_params(model=str(model), classes=scene["classes"])
    tracker = byte_track(RATE)
    zones = {}
    crossings: Crossings = defaultdict(list)
    track_ids = set()

    for result in edge.run(app, clip, progress=False):
        # As one class, a van that is both a car and a truck counts once.
        detections = result["objects"].to_supervision()
        detections.class_id = np.zeros(len(detections), int)
        tracks = tracker.update(detections.with_nms(NMS_IOU))
        tracks = tracks[tracks.tracker_id >= 0]
        track_ids.update(tracks.tracker_id)

        for name, line in scene["lines"].items():
            if name not in zones:
                zones[name] = line_zone(line["points"], (result.info.width, result.info.height))
            crossed = zones[name].trigger(tracks)
            for direction, rows in zip(LINE_ZONE_DIRECTIONS, crossed, strict=True):
                crossings[name, direction] += [delay_s + result.index / RATE] * int(rows.sum())

    figures = score(scene, crossings, len(track_ids))
    figures["frames"] = round(scene["seconds"] * RATE)
    figures["inferences"] = figures["frames"]
    return figures
