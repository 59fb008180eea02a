"""Reports two people who are about to run into each other, as an event.

edgesdk run examples/close_calls.py:close_calls --camera "street=$(edgesdk sample)?pace=fast"
"""

from itertools import combinations

import numpy as np

import edgesdk as edge

DETECTOR = "detect, has class person"
# Four points of the sample video: x and y in the frame, and metres on the ground.
GROUND = [(0.3, 0.35, 11.6, 15.9), (0.9, 0.35, 16.3, 4.3), (0.9, 0.7, 3.3, 0), (0.3, 0.7, 0, 6.4)]
SLOWEST = 1.5  # metres per second; people who approach more slowly walk together


@edge.operator(version=1, state=set)
def near_misses(
    reported: set[tuple[int, int]], tracks: edge.Detections, alive: list[int], metres: float
) -> list[edge.Event]:
    """Reports each pair once, when it will be within *metres* in the next second."""
    reported -= {pair for pair in reported if not set(pair) <= set(alive)}
    columns = tracks.track_ids, tracks.attributes["position"], tracks.attributes["velocity"]
    moving = sorted(row for row in zip(*columns, strict=True) if row[2] is not None)
    events = []
    for (one, place, velocity), (other, other_place, other_velocity) in combinations(moving, 2):
        gap, closing = np.subtract(other_place, place), np.subtract(other_velocity, velocity)
        if (one, other) in reported or np.hypot(*closing) < SLOWEST:
            continue
        seconds = -gap @ closing / (closing @ closing)
        nearest = np.hypot(*(gap + closing * seconds))
        if 0 <= seconds <= 1 and nearest < metres:
            reported.add((one, other))
            events.append(edge.Event("close call", [one, other], {"metres": round(nearest, 1)}))
    return events


@edge.app(deadline="2s")
def close_calls(camera: edge.Camera, *, ground=GROUND, classes=("person",), metres: float = 1.0):
    detections = camera.sample(fps=5).detect(DETECTOR, classes=classes, score=0.1, regions="auto")
    tracks = detections.track().on_ground(ground)
    return {"tracks": tracks, "near_miss": tracks.apply(near_misses, tracks.alive(), metres=metres)}
