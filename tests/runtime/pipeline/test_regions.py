"""Regions run as frame groups: in order for files, within a window for live cameras."""

from __future__ import annotations

import random

import av
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.history.node_history import LiveHistory
from edgesdk.history.replay.diagnosis import explain
from edgesdk.history.replay.evaluation import evaluate
from edgesdk.history.replay.runner import replay_node
from edgesdk.history.store.archive import Archive
from edgesdk.history.web_view import HistoryPage
from edgesdk.integrations.detection import TiledRequest
from edgesdk.node.web.drawing import draw
from edgesdk.runtime import Node
from edgesdk.runtime.execution.request import ImageRegion, Outcome, Request
from edgesdk.runtime.pipeline.preview import LivePreview
from tests.runtime.mock_node import CARD, MockNode, mock_detect
from tests.waiting import PATIENCE

NEVER = 1 << 62


def people(regions, model="mock", **options):
    def find(camera):
        return {"found": camera.detect(model, regions=regions)}

    return edge.app(name="people", deadline="600s", **options)(find)


def walker(number):
    return [(500 + 8 * number, 400, 530 + 8 * number, 480)]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["tiles", "motion", "auto"])
def test_results_of_a_file_do_not_depend_on_the_order_of_answers(mode):
    def run(seed):
        node, dice = MockNode([people(mode)]), random.Random(seed)
        for number in range(8):
            node.frame(walker(number))
            while node.pending and dice.random() < 0.5:
                node.answer(dice.randrange(len(node.pending)))
        node.drain()
        return node.outputs("people"), node.inferences

    outputs, _ = first = run(0)
    boxes = [[item["box"] for item in output["found"]["items"]] for *_, output in outputs]
    np.testing.assert_allclose(boxes, [walker(number) for number in range(8)], atol=2)
    assert run(1) == run(2) == first


def test_one_lost_group_drops_the_frame_instead_of_reporting_fewer_objects():
    node = MockNode([people("tiles")], lossless=False)
    node.frame(walker(0))
    node.answer(1, dropped="deadline")
    node.drain()
    assert node.outputs("people") == [(1, "dropped", None)]
    assert node.pipeline.open_tasks == 0


def test_after_a_missed_deadline_frames_are_refused_until_there_is_room():
    node = MockNode([people("tiles")], lossless=False)
    node.frame([])
    node.frame([])
    node.answer(-1, dropped="deadline")
    node.drain()
    node.frame([])
    node.frame([])
    assert sum(len(request.images) for request in node.pending) == 9
    node.drain()
    ends = [(r.record.state, r.record.reason) for r in node.results["people"]]
    assert ends[2:] == [("ok", None), ("dropped", "queue")]


@pytest.mark.parametrize(("exact", "coarser"), [(False, True), (True, False)])
def test_auto_uses_fewer_regions_if_one_frame_is_too_much(exact, coarser, caplog, monkeypatch):
    node = MockNode([people("auto", exact=exact)], lossless=False)
    counts = []
    monkeypatch.setattr("edgesdk.graph.regions.planner._RECURRING_CHANGE_NS", 0)
    for number in range(3):  # each frame differs everywhere from the one before, and is tiled
        node.frame([(960 * (number % 2), 0, 960 * (number % 2 + 1), 1080)])
        counts.append(sum(len(request.images) for request in node.pending))
        while node.pending:
            node.answer(dropped="deadline")
    assert counts[0] == 9
    assert (counts[2] < counts[1] < 9) if coarser else (counts == [9, 9, 9])
    assert caplog.text.count("missed the deadline") == 1


@pytest.mark.parametrize(
    ("size", "regions", "warnings"),
    [((1920, 1080), None, 1), ((1248, 720), None, 0), ((1920, 1080), "auto", 0)],
)
def test_a_frame_scaled_down_more_than_threefold_is_warned_of_once(size, regions, warnings, caplog):
    node = MockNode([people(regions)], size=size)
    for _ in range(3):
        node.frame([])
    assert caplog.text.count('Add regions="auto"') == warnings


def test_the_preview_draws_regions_on_request():
    node, preview = MockNode([people("tiles")]), LivePreview()
    node.pipeline.keep_pixels = True
    node.observed = lambda _, info, view, results: preview.update(
        info, view, results, {"people": ()}, 0
    )
    node.frame(walker(0))
    node.drain()
    (regions,) = preview.frame.regions
    assert regions.labels == ("tile",) * 8 + ("frame",)
    assert draw(preview.frame, regions=True) != draw(preview.frame)


@pytest.mark.parametrize("lost", [False, True])
def test_a_tiled_request_of_a_client_is_answered_once(lost):
    image, answers = np.zeros((1080, 1920), np.uint8), []
    image[600:680, 620:650] = 255
    whole = ImageRegion(image, "GRAY")
    parts = TiledRequest(Request(-1, CARD, [whole], 0, answers.append), whole, (416, 416)).parts
    for part in reversed(parts):
        values = [mock_detect(tile) for tile in part.images]
        part.done(Outcome(part, dropped="deadline") if lost else Outcome(part, values=values))
    (answer,) = answers
    assert answer.dropped if lost else answer.values[0].boxes.tolist() == [[620, 600, 650, 680]]


@pytest.mark.slow
def test_regions_are_stored_reused_and_explained(cards, tmp_path, records):
    video, root = tmp_path / "walk.mp4", tmp_path / "history"
    with av.open(str(video), "w") as output:
        stream = output.add_stream("libx264", rate=10, options={"preset": "ultrafast"})
        stream.codec_context.width = 1920
        stream.codec_context.height = 1080
        for number in range(6):
            image = np.zeros((1080, 1920, 3), np.uint8)
            image[300:500, 300 + 10 * number : 500 + 10 * number] = 255
            output.mux(stream.encode(av.VideoFrame.from_ndarray(image, "bgr24")))
        output.mux(stream.encode())
    app = people("auto", cards.cells)

    def run(node):
        with node:
            assert node.wait(PATIENCE)
        return sum(node.summary().inferences.values())

    history = LiveHistory(root, {"c": NEVER}, NEVER, 0.0)
    source = {"c": f"file:{video}?pace=fast"}
    assert run(Node([app], source, out=tmp_path / "live.jsonl", history=history)) >= 9 + 5
    archive = Archive(root)
    with replay_node(archive, [app], ["c"], 0, NEVER, out=tmp_path / "again.jsonl") as node:
        assert run(node) == 0
    live, again = (records(tmp_path / name) for name in ("live.jsonl", "again.jsonl"))
    assert [r["outputs"] for r in live] == [r["outputs"] for r in again]
    assert all(r["outputs"]["found"]["items"] for r in live)

    rows = archive.frame_rows("c", *archive.bounds("c", 0, NEVER))
    frame = evaluate(node.plan, "c", root / "c", rows, int(rows["utc_ns"][-1]))
    assert "object region" in explain(node.plan, frame, (450 / 1920, 400 / 1080))[0].reason
    assert "no region covered" in explain(node.plan, frame, (0.95, 0.95))[0].reason
    shown = HistoryPage(root, lambda: node.plan).frame_outputs("c", int(rows["utc_ns"][-1]))
    left, top, right, bottom = shown["operators"][0]["regions"][0]["box"]
    assert left < 450 / 1920 < right < 1
    assert top < 400 / 1080 < bottom < 1


def tracked(name="tracked", regions=None, **options):
    def follow(camera):
        found = camera.detect("mock", regions=regions)
        return {"found": found, "tracks": found.track()}

    return edge.app(name=name, deadline="600s", **options)(follow)


def found_by(apps, size=(1920, 1080)):
    """Returns what the first of *apps* finds of a small walker, and the number of inferences."""
    node = MockNode(apps, size=size)
    for number in range(3):
        node.frame(walker(number))
        node.drain()
    return [output["found"]["items"] for *_, output in node.outputs(apps[0].name)], node.inferences


def test_a_tracked_detector_uses_regions_for_large_frames_only():
    found, inferences = found_by([tracked()])
    assert all(found)
    assert (found, inferences) == found_by([tracked(regions="auto")])
    assert found_by([tracked()], size=(520, 500))[1] == 3


def test_the_whole_frame_stays_for_an_application_that_requires_it():
    assert found_by([tracked(regions="frame")]) == ([[], [], []], 3)
    assert found_by([tracked("exact", exact=True), tracked()])[0] == [[], [], []]
    assert all(found_by([tracked(), tracked("exact", exact=True)])[0])


@pytest.mark.parametrize(("others", "gates"), [([], 1), ([people(None)], 0)])
def test_a_sweep_with_implied_regions_opens_only_a_gate_that_all_uses_share(others, gates):
    @edge.app(deadline="600s")
    def gated(camera):
        return {"tracks": camera.sample(fps=5).gate().detect("mock").track()}

    graph = MockNode([gated, *others]).pipeline.graph
    (detector,) = graph.inferences
    assert len(graph.gates_before(detector)) == gates
