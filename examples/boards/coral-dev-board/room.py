"""Counts the people in a room, once per second."""

import edgesdk as edge


@edge.app(deadline="1s")
def room(camera: edge.Camera):
    people = camera.sample(fps=2).detect("ssd.toml", classes=["person"], score=0.5, regions="auto")
    return {"people": people.track().count()}
