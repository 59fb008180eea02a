"""A cascade: tracks people, settles the colour of each, and counts them by colour.

edgesdk models add examples/models/colour.toml
python examples/cascade.py "$(edgesdk sample)"
"""

import sys
from collections import Counter

import edgesdk as edge

DETECTOR = "detect, has class person"


@edge.app(deadline="2s")
def colours(camera: edge.Camera):
    frames = camera.sample(fps=5)
    detections = frames.detect(DETECTOR, classes=["person"], score=0.1, regions="auto")
    tracks = detections.track().classify("colour", name="colour", settle=True)
    return {"people": tracks, "line": tracks.line_count(line=[(0.5, 0.0), (0.5, 1.0)])}


def main(source: str) -> None:
    colour_of_track = {}
    for result in edge.run(colours, source):
        people = result["people"]
        for track, known in zip(people.track_ids, people.attributes["attributes"], strict=True):
            colour_of_track[track] = known.get("colour", "unsure")

    for colour, count in Counter(colour_of_track.values()).most_common():
        print(f"{colour}: {count} tracks")


if __name__ == "__main__":
    main(sys.argv[1])
