"""What viewers of a camera see while applications look at some of its frames."""

from pathlib import Path
from typing import Any

import numpy as np

import edgesdk as edge
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.models import ModelRegistry
from edgesdk.runtime.accounting.ledger import End
from edgesdk.runtime.delivery.results import FrameResult, record
from edgesdk.runtime.pipeline.preview import LivePreview, shapes_on
from edgesdk.support.images.preview import PreviewFrame
from edgesdk.support.records import StageTimes
from edgesdk.values import Detections

SECOND = 1_000_000_000
FPS = 25


class Camera:
    """Plays frames of 25 a second; each is a grey of its own, and ends when it is captured."""

    def __init__(self, *apps: str) -> None:
        self.picture = LivePreview()
        self.shapes: dict[str, Any] = dict.fromkeys(apps, ())

    def frame(self, sequence: int, *results: FrameResult, late_ns: int = 0) -> PreviewFrame:
        captured = sequence * SECOND // FPS
        view = FrameView(np.full((2, 2, 3), sequence, np.uint8))
        self.picture.update(info(sequence), view, results, self.shapes, captured + late_ns)
        assert self.picture.frame is not None
        return self.picture.latest()


def info(sequence: int) -> FrameInfo:
    captured = sequence * SECOND // FPS
    return FrameInfo(sequence, 1, captured, captured, 2, 2)


def result(app: str, sequence: int, state: Any = "ok") -> FrameResult:
    """One box, whose left side is the frame's number; none if the frame did not end well."""
    found = Detections(
        np.array([[sequence, 0, 200, 2]], np.float32),
        np.ones(1, np.float32),
        np.ones(1, np.int32),
        ("person",),
    )
    values = {"boxes": found} if state == "ok" else None
    times = StageTimes(queue=0, prepare=0, infer=0, decode=0, wire=0, total=0)
    end = End(state, None if values else "deadline")
    made = record(app, "door", info(sequence), end, values, (), times)
    return FrameResult(made, values, ())


def boxes(frame: PreviewFrame) -> dict[str, int]:
    return {name: int(found.boxes[0, 0]) for name, found in frame.detections.items()}


def test_boxes_stay_until_the_next_result_while_frames_advance() -> None:
    camera = Camera("people")
    camera.frame(1, result("people", 1))
    shown = [camera.frame(n) for n in range(2, 26)]
    assert all(boxes(frame) == {"people.boxes": 1} for frame in shown)
    assert shown[-1].sequence > 20
    assert boxes(camera.frame(26, result("people", 26))) == {"people.boxes": 26}


def test_applications_at_different_rates_do_not_take_each_others_boxes_away() -> None:
    camera = Camera("often", "seldom")
    camera.frame(1, result("often", 1), result("seldom", 1))
    for n in range(2, 20):
        assert boxes(camera.frame(n, result("often", n))) == {"often.boxes": n, "seldom.boxes": 1}


def test_results_that_come_often_are_shown_with_their_own_frames() -> None:
    camera = Camera("people")
    for n in range(1, 50):
        frame = camera.frame(n, *([result("people", n)] if n % 5 == 1 else []))
        if n > 10:
            assert boxes(frame) == {"people.boxes": frame.sequence}


def test_a_late_result_does_not_show_an_older_frame() -> None:
    camera = Camera("people")
    last = 0
    for n in range(1, 200):
        late = [result("people", n - 10)] if n % 25 == 11 else []
        sequence = camera.frame(n).sequence
        if late:
            sequence = camera.frame(n - 10, *late, late_ns=10 * SECOND // FPS).sequence
        assert sequence >= last
        last = sequence
    assert last > 190


def test_boxes_outlive_a_dropped_frame_but_not_two_seconds_of_them() -> None:
    camera = Camera("people")
    camera.frame(1, result("people", 1))
    assert boxes(camera.frame(5, result("people", 5, "dropped"))) == {"people.boxes": 1}
    for n in range(6, 80, 5):
        frame = camera.frame(n, result("people", n, "dropped"))
    assert boxes(frame) == {}


def test_an_application_that_is_removed_takes_its_boxes_with_it() -> None:
    camera = Camera("people")
    camera.frame(1, result("people", 1))
    del camera.shapes["people"]
    assert boxes(camera.frame(30)) == {}


def test_lines_and_zones_are_those_of_the_applications(tmp_path: Path) -> None:
    road = [(0.0, 0.5), (1.0, 0.5), (1.0, 1.0)]

    @edge.app
    def traffic(camera: edge.Camera) -> dict[str, object]:
        tracks = camera.gate(zone=road).detect("person-ssdlite").track()
        line = tracks.line_count(line=[(0.5, 0.0), (0.5, 1.0)])
        return {"line": line, "road": tracks.zone_count(polygon=road)}

    plan = edge.compile_applications([(traffic, "door")], ModelRegistry(tmp_path).resolve)
    shapes = shapes_on(plan, "door")["traffic"]
    assert {(shape.is_line, tuple(shape.outputs)) for shape in shapes} == {
        (True, ("traffic.line",)),
        (False, ("traffic.road",)),
    }
