"""Counts vehicles and pedestrians by direction."""

import edgesdk as edge

ROAD_USERS = ["car", "truck", "bus", "motorcycle", "bicycle", "person"]


@edge.app(deadline="500ms")
def traffic(camera: edge.Camera):
    frames = camera.sample(fps=10)
    detections = frames.detect("detect, has class car, has class person", score=0.1, regions="auto")
    # With one tracker and one counter for all classes, a rider counts only as the vehicle.
    tracks = detections.filter(classes=ROAD_USERS).track()
    return {"crossings": tracks.line_count(line=[(0.5, 0.2), (0.5, 1.0)])}
