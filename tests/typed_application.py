"""What mypy accepts and reports in an application. An ignore that it does not need is an error."""

from pathlib import Path

import numpy as np

import edgesdk as edge
from edgesdk.testing import ScriptedDetector


@edge.app
def people(camera: edge.Camera) -> dict[str, edge.MeasurementStream]:
    tracks = camera.detect(Path("people.onnx"), regions="tiles").track()
    camera.detect("people", regions="tile")  # type: ignore[arg-type]
    tracks.dwell(anchor="center")  # type: ignore[arg-type]
    return {
        "tuples": tracks.zone_count(polygon=[(0, 0), (1, 0), (0.5, 1)]),
        "lists": tracks.zone_count(polygon=[[0, 0], [1, 0], [0.5, 1]]),
        "array": tracks.zone_count(polygon=np.array([[0, 0], [1, 0], [0.5, 1]])),
    }


def loop(detector: ScriptedDetector) -> None:
    edge.strat_node()  # type: ignore[attr-defined]
    edge.run(people, Path("clip.mp4"), video="out.mp4")
    for result in edge.run(detector.replace_in(people), detector.frames()):
        result.plot().mean()
        result.frames.mean()  # type: ignore[attr-defined]
