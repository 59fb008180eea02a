"""Counts people entering and leaving through a door."""

import edgesdk as edge


@edge.app(deadline="1s")
def door(camera: edge.Camera):
    moving = camera.sample(fps=5).gate()
    people = moving.detect(
        "detect, has class person", classes=["person"], score=0.5, regions="auto"
    ).track()
    return {"people": people.count(), "door": people.line_count(line=[(0.1, 0.6), (0.9, 0.6)])}
