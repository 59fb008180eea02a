"""Re-identifies people across cameras by the colours of their clothes.

edgesdk run examples/identify.py:visitors --camera left=VIDEO --camera right=VIDEO --out r.jsonl
edgesdk query "SELECT * FROM sightings" --results r.jsonl

Colours distinguish only a few people, under the same lighting. A trained re-identification model is
more accurate: identify("MODEL").
"""

import cv2
import numpy as np

import edgesdk as edge


@edge.operator(version=1)
def colours(image: np.ndarray, people: edge.Detections) -> list:
    """For each person, what colours there are from head to foot: six histograms."""
    height, width = image.shape[:2]
    found = []
    for x1, y1, x2, y2 in people.boxes.clip(0, (width, height, width, height)).astype(int):
        margin = (x2 - x1) * 7 // 20  # there are arms, bags and the background
        body = image[y1 : max(y2, y1 + 6), x1 + margin : max(x2 - margin, x1 + margin + 1)]
        parts = []
        for part in np.array_split(cv2.cvtColor(np.ascontiguousarray(body), cv2.COLOR_BGR2HSV), 6):
            ranges = [0, 180, 0, 256, 0, 256]
            counts = cv2.calcHist([part], [0, 1, 2], None, [8, 4, 4], ranges).ravel()
            parts.append(np.sqrt(counts / max(1.0, counts.sum())))
        found.append(np.concatenate(parts))
    return found


@edge.app(deadline="2s")
def visitors(camera: edge.Camera):
    frames = camera.sample(fps=5)
    people = frames.detect("person-ssdlite", classes=["person"], score=0.4, regions="auto")
    return people.track().identify(colours, memory="5m")
