"""For an investigator: reports each vehicle of one colour. Not fit for enforcement."""

import edgesdk as edge


@edge.operator(version=1, state=set)
def matches(known: set, tracks: edge.Detections, alive: list, colour: str) -> list[edge.Event]:
    rows = zip(tracks.track_ids.tolist(), tracks.attributes["attributes"], strict=True)
    new = [track for track, found in rows if found.get("colour") == colour and track not in known]
    known.intersection_update(alive)
    known.update(new)
    return [edge.Event("wanted vehicle", [track]) for track in new]


@edge.app(deadline="5s")
def find_vehicle(camera: edge.Camera, *, colour: str = "white", model: str = "colour"):
    frames = camera.sample(fps=5)
    found = frames.detect("detect, has class car", classes=["car", "truck"], score=0.1)
    tracks = found.track().classify(model, name="colour", settle=True)
    return {"tracks": tracks, "wanted": tracks.apply(matches, tracks.alive(), colour=colour)}
