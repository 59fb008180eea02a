"""Embeds edgesdk in a Python program and iterates over the results.

python examples/embedding.py VIDEO
"""

import sys

import edgesdk as edge


@edge.app(deadline="1s")
def people(camera: edge.Camera):
    frames = camera.sample(fps=5)
    return frames.detect("person-ssdlite", classes=["person"], score=0.5, regions="auto")


def main(video: str) -> None:
    seen: list[int] = []
    # With a configuration file: edge.start_node("node.toml")
    cameras = {"street": f"file:{video}"}
    with edge.start_node(apps=[people], cameras=cameras, standing=False) as node:
        for record in node.results():  # until the video ends
            if record["state"] == "ok":
                (detections,) = record["outputs"].values()
                seen.append(len(detections["items"]))
    frames = node.summary().applications["people"].cameras["street"].frames
    print(
        f"{frames.ok} of {frames.captured} frames processed, at most {max(seen, default=0)} "
        "people in one frame"
    )


if __name__ == "__main__":
    main(sys.argv[1])
