"""For the road authority: shows whether the junction is jammed, and reports each change."""

import edgesdk as edge

JUNCTION = [(0.05, 0.34), (0.53, 0.17), (0.95, 0.19), (0.32, 0.99)]


@edge.operator(version=1)
def level(zone: edge.Measurement, vehicles: int) -> str:
    return "jammed" if zone.fields["now"] >= vehicles else "free"


@edge.app(deadline="5s")
def congestion(camera: edge.Camera, *, vehicles: int = 3, after: str = "30s"):
    frames = camera.sample(fps=2).gate(hold="2s", every="10s")
    found = frames.detect("detect, has class car", classes=["car", "truck", "bus"], score=0.1)
    tracks = found.track()
    junction = tracks.zone_count(polygon=JUNCTION)
    traffic = junction.apply(level, vehicles=vehicles)
    jams = traffic.changes(after=after, initial="free")
    return {"tracks": tracks, "junction": junction, "traffic": traffic, "jams": jams}
