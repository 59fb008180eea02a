"""For the police: counts the vehicles that cross the stop line at red. Not fit for enforcement."""

import edgesdk as edge

STOP_LINE = [(0.3, 0.15), (0.55, 0.6)]


@edge.app(deadline="5s")
def red_light(camera: edge.Camera):
    frames = camera.sample(fps=5)
    found = frames.detect("detect, has class car", classes=["car", "truck", "bus"], score=0.1)
    tracks = found.track()
    phase = camera.signal("phase")
    return {
        "tracks": tracks,
        "phase": phase,
        "stop": tracks.line_count(line=STOP_LINE),
        "at_red": tracks.line_count(line=STOP_LINE, when=phase.equals("red")),
    }
