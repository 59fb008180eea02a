"""Counts a scene's detections with edgesdk, from release 0.6, or with a peer.

Each function imports its own library, so that an environment needs only one of them.
"""

from __future__ import annotations

from inspect import signature
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .detector import DetectedBox
from .families import SIZES
from .truth import Tally
from .world import FRAME_SIZE, Scene

LABELS = list(SIZES)
GROUND_SQUARE = [(-1, -1), (1, -1), (1, 1), (-1, 1)]
LINE_ZONE_DIRECTIONS = "out", "in"  # edgesdk's names for supervision's "in" and "out"


def columns(frame: list[DetectedBox]) -> tuple[NDArray[Any], NDArray[Any], NDArray[Any]]:
    """Returns the boxes, scores and label ids of a *frame*."""
    boxes = np.array([row.box for row in frame], np.float32).reshape(-1, 4)
    scores = np.array([row.score for row in frame], np.float32)
    return boxes, scores, np.array([LABELS.index(row.label) for row in frame], np.int32)


def count_with_edgesdk(scene: Scene, frames: list[list[DetectedBox]], rate: float) -> Tally:
    """Runs the tracker and the counters of watch, with its defaults."""
    from edgesdk import Detections, FrameInfo, ground_plane
    from edgesdk.graph.operators.bytetrack import ByteTrack
    from edgesdk.graph.operators.count import ZoneCount
    from edgesdk.graph.operators.line_count import LineCount
    from edgesdk.graph.operators.speed import Speed

    tracker = ByteTrack(high=0.5, low=0.1, start=0.6, overlap=0.2, lost_ns=2 * 10**9, confirm=2)
    lines = [LineCount(line=line, margin=0.01, anchor="bottom", confirm=2) for line in scene.lines]
    zones = [ZoneCount(polygon=zone, anchor="bottom", confirm=2) for zone in scene.zones]
    plane = ground_plane(image=scene.camera.drawing(*GROUND_SQUARE), metres=GROUND_SQUARE)
    speed = Speed(scale=plane, over_ns=10**9, name="speed")

    # Earlier releases lack these arguments.
    takes_rank = "model_rank" in signature(tracker.step).parameters
    takes_context = "context" in signature(speed.step).parameters

    tally = Tally()
    for number, frame in enumerate(frames):
        time_ns = round(number / rate * 1e9)
        info = FrameInfo(number, 1, time_ns, time_ns, *FRAME_SIZE)
        detections = Detections(*columns(frame), tuple(row.label for row in frame))
        rank = [int(scene.has_better_model(number))] if takes_rank else []
        tracks = tracker.step(detections, info, *rank)

        if scene.speed:
            context = [tracker.context] if takes_context else []
            speeds = speed.step(tracks, info, *context).attributes["speed"]
            tally.speeds += [value / scene.speed for value in speeds if value is not None]
        for index, line in enumerate(lines):
            for crossing in line.step(tracks, info, tracker.context).fields["crossings"]:
                tally.labels[crossing["direction"], index][crossing["label"]] += 1
        for index, zone in enumerate(zones):
            for entry in zone.step(tracks, info, tracker.context).fields["entries"]:
                tally.labels["zone", index][entry["label"]] += 1

    tally.events = tracker.export_state()["last_id"]
    return tally


def byte_track(rate: float) -> Any:
    """Returns Roboflow's ByteTrack with the thresholds of watch."""
    from trackers import ByteTrackTracker

    return ByteTrackTracker(
        lost_track_buffer=60,  # in frames at 30 FPS
        frame_rate=rate,
        track_activation_threshold=0.6,
        minimum_consecutive_frames=1,
        minimum_iou_threshold=0.01,  # the default loses fast cars
        high_conf_det_threshold=0.5,
    )


def line_zone(line: Any, frame_size: tuple[int, int]) -> Any:
    """Returns supervision's counter for a *line* in fractions of the frame."""
    import supervision as sv

    start, end = (sv.Point(*point) for point in np.multiply(line, frame_size))
    return sv.LineZone(start, end, [sv.Position.BOTTOM_CENTER], minimum_crossing_threshold=2)


def count_with_supervision(scene: Scene, frames: list[list[DetectedBox]], rate: float) -> Tally:
    """Runs ByteTrack with LineZone and PolygonZone."""
    import supervision as sv

    tracker = byte_track(rate)
    lines = [line_zone(line, FRAME_SIZE) for line in scene.lines]
    zones = [sv.PolygonZone(np.multiply(zone, FRAME_SIZE).astype(int)) for zone in scene.zones]

    tally = Tally()
    track_ids = set()
    entries: dict[tuple[int, int], str] = {}
    for frame in frames:
        boxes, scores, label_ids = columns(frame)
        tracks = tracker.update(sv.Detections(boxes, confidence=scores, class_id=label_ids))
        tracks = tracks[tracks.tracker_id >= 0]
        track_ids.update(tracks.tracker_id)
        labels = np.array(LABELS)[tracks.class_id]
        tracks.class_id = np.zeros(len(tracks), int)  # a changing class must not lose a crossing

        for index, line in enumerate(lines):
            for direction, rows in zip(LINE_ZONE_DIRECTIONS, line.trigger(tracks), strict=True):
                tally.labels[direction, index].update(labels[rows].tolist())
        for index, zone in enumerate(zones):
            for row in np.flatnonzero(zone.trigger(tracks)):
                entries.setdefault((index, tracks.tracker_id[row]), str(labels[row]))

    for (index, _), label in entries.items():
        tally.labels["zone", index][label] += 1
    tally.events = len(track_ids)
    return tally


TRACKERS = {"edgesdk": count_with_edgesdk, "supervision": count_with_supervision}
