"""The plain program of pixels_to_counts.py. It prints the tracked people of each frame as JSON.

usage: python benchmarks/sliced_loop.py VIDEO YOLOX_NANO.ONNX
"""

from __future__ import annotations

import json
import sys

import av
import cv2
import numpy as np
import openvino
import supervision
import trackers

SIDE = 416
STRIDES = 8, 16, 32
BLANK = 114
# The thresholds of watch
WEAK_SCORE = 0.1
HIGH_SCORE = 0.5
START_SCORE = 0.6


class PersonDetector:
    def __init__(self, model: str) -> None:
        self._model = openvino.compile_model(model, "CPU", {"INFERENCE_NUM_THREADS": 1})
        cells = []
        for stride in STRIDES:
            cells += [(x, y, stride) for y, x in np.ndindex(SIDE // stride, SIDE // stride)]
        self._cells = np.array(cells)

    def __call__(self, image: np.ndarray) -> supervision.Detections:
        factor = SIDE / max(image.shape[:2])
        resized = cv2.resize(image, None, fx=factor, fy=factor)
        tensor = np.full((1, 3, SIDE, SIDE), BLANK, np.float32)
        tensor[0, :, : resized.shape[0], : resized.shape[1]] = resized.transpose(2, 0, 1)
        (rows,) = self._model(tensor)[0]

        scores = rows[:, 4] * rows[:, 5]
        is_person = scores >= WEAK_SCORE
        rows = rows[is_person]
        cells = self._cells[is_person]
        centres = (rows[:, :2] + cells[:, :2]) * cells[:, 2:]
        sizes = np.exp(rows[:, 2:4]) * cells[:, 2:]
        boxes = np.hstack([centres - sizes / 2, centres + sizes / 2]) / factor
        classes = np.zeros(len(boxes), int)
        people = supervision.Detections(boxes, confidence=scores[is_person], class_id=classes)
        return people.with_nms(0.45)


def main(video: str, model: str) -> None:
    # Intersection over the smaller box also removes the part of a person in the next tile.
    slicer = supervision.InferenceSlicer(PersonDetector(model), overlap_metric="IOS")
    with av.open(video) as source:
        tracker = trackers.ByteTrackTracker(
            frame_rate=float(source.streams.video[0].average_rate or 0),
            track_activation_threshold=START_SCORE,
            high_conf_det_threshold=HIGH_SCORE,
        )
        for frame in source.decode(video=0):
            image: np.ndarray = frame.to_ndarray(format="bgr24")
            tracks = tracker.update(slicer(image))
            assert tracks.tracker_id is not None
            rows = zip(tracks.tracker_id.tolist(), tracks.xyxy.tolist(), strict=True)
            print(json.dumps([(track, box, 1.0) for track, box in rows if track >= 0]))


if __name__ == "__main__":
    main(*sys.argv[1:])
