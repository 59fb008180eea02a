"""The peer of firmware_cost.py: the loop with supervision that a firmware engineer would write.

usage: python firmware_peer.py RING FPS

It converts each sampled frame, detects in the whole of it, tracks with ByteTrack, counts a line and
publishes the result. It has no motion gate, and seeks no small objects. If the firmware has
attached its own boxes to a frame, it takes those, and reads no pixel.
"""

from __future__ import annotations

import sys
from typing import Any

import cv2
import firmware_scene as scene
import numpy as np
import supervision as sv
from generated_scenes.trackers import byte_track, line_zone

from edgesdk.core.results import ResultWriter
from edgesdk.core.ring import RingReader

WEAK_SCORE = 0.1
NMS_IOU = 0.45
PADDING_LEVEL = 114
SCALE = scene.WIDTH / scene.INPUT_SIDE
SCALED_SIZE = scene.INPUT_SIDE, round(scene.HEIGHT / SCALE)


def detections_in(output: Any) -> sv.Detections:
    rows = output[0, output[0, :, 4] > WEAK_SCORE]
    centres = rows[:, :2] * SCALE
    halves = rows[:, 2:4] * SCALE / 2
    boxes = np.hstack([centres - halves, centres + halves])
    scores = rows[:, 4] * rows[:, 5:].max(axis=1)
    return sv.Detections(boxes, confidence=scores, class_id=np.zeros(len(rows), int))


def main() -> None:
    ring = sys.argv[1]
    fps = int(sys.argv[2])
    cv2.setNumThreads(1)
    device = scene.MockDevice()
    tracker = byte_track(fps)
    line = line_zone([(0.5, 0), (0.5, 1)], (scene.WIDTH, scene.HEIGHT))
    image = np.full((scene.INPUT_SIDE, scene.INPUT_SIDE, 3), PADDING_LEVEL, np.uint8)

    with RingReader(ring) as reader, ResultWriter(ring) as results:
        while True:
            reader.wait(1)
            for frame in reader.take():
                if frame.sequence % (scene.FPS // fps):
                    continue
                if (own := frame.detections) is not None:
                    found = sv.Detections(own.boxes, confidence=own.scores, class_id=own.label_ids)
                else:
                    rgb = cv2.cvtColor(frame.pixels(), cv2.COLOR_YUV2RGB_NV12)
                    image[: SCALED_SIZE[1]] = cv2.resize(rgb, SCALED_SIZE)
                    found = detections_in(device.infer(image)).with_nms(NMS_IOU)
                tracks = tracker.update(found)
                line.trigger(tracks[tracks.tracker_id >= 0])
                counts = line.in_count, line.out_count
                results.publish(
                    frame.sequence, frame.properties.capture_mono_ns, "ok", measure=counts
                )


if __name__ == "__main__":
    main()
