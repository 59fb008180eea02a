"""A replay gives each crop its own value, wherever it begins and whichever release stored them."""

import json
import sqlite3
from contextlib import closing

import av
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.graph.frames import FrameInfo
from edgesdk.history.node_history import LiveHistory
from edgesdk.history.replay.diagnosis import explain
from edgesdk.history.replay.evaluation import evaluate
from edgesdk.history.replay.runner import replay_node
from edgesdk.history.replay.segment_messages import FillRequest
from edgesdk.history.replay.segment_pipeline import _Collected
from edgesdk.history.store.archive import Archive
from edgesdk.models.wire import pack_values, unpack_values
from edgesdk.runtime import Node
from edgesdk.runtime.pipeline.stored_values import BY_BOX
from tests.history.conftest import NEVER
from tests.waiting import PATIENCE

FRAMES = 20


@edge.operator(version=1, stateful=True)
class InTurn:
    """Keeps the first box, then the last, then both."""

    def __init__(self) -> None:
        self.turn = -1

    def step(self, found: edge.Detections) -> edge.Detections:
        self.turn = (self.turn + 1) % 3
        last = len(found) - 1
        return found.select([i in [(0,), (last,), (0, last)][self.turn] for i in range(len(found))])


def cascade(cards, kind):
    @edge.app(deadline="60s", name="cascade")
    def app(camera: edge.Camera):
        found = camera.detect(cards.cells, score=0.5)
        if kind != "stateless":
            found = found.track()
        if kind == "in turn":
            found = found.apply(InTurn)
        return {"found": found.classify(cards.colours, name="colour", settle=kind == "settled")}

    return app


def write_video(file):
    """A reddish square is above a bluish one."""
    image = np.zeros((320, 320, 3), np.uint8)
    image[:80, :80] = 255, 200, 200
    image[240:, 240:] = 200, 200, 255
    with av.open(str(file), "w") as output:
        stream = output.add_stream("libx264", rate=10, options={"g": "10", "preset": "veryfast"})
        stream.codec_context.width = stream.codec_context.height = 320
        for _ in range(FRAMES):
            output.mux(stream.encode(av.VideoFrame.from_ndarray(image, "rgb24")))
        output.mux(stream.encode())


def run_live(folder, app):
    write_video(folder / "squares.mp4")
    records = []
    history = LiveHistory(folder / "past", {"door": NEVER}, NEVER, 0)
    cameras = {"door": f"{folder / 'squares.mp4'}?pace=fast"}
    with Node([app], cameras, on_result=records.append, history=history) as node:
        assert node.wait(PATIENCE)
    return records


def drop_boxes(folder):
    """Rewrites the values of crops as release 0.11 stored them."""
    for file in folder.glob("past/door/*/*/values.sqlite"):
        with closing(sqlite3.connect(file)) as database, database:
            sql = "SELECT operator, sequence, value FROM vals WHERE operator LIKE ?"
            for key, sequence, data in database.execute(sql, [f"%{BY_BOX}"]).fetchall():
                values = pack_values(list(unpack_values(data, expected=1)[0].values()))
                sql = "UPDATE vals SET operator=?, value=? WHERE operator=? AND sequence=?"
                database.execute(sql, (key.removesuffix(BY_BOX), values, key, sequence))


def replay(folder, app, start_ns=0):
    out = folder / "replay.jsonl"
    out.unlink(missing_ok=True)
    past = replay_node(Archive(folder / "past"), [app], [], start_ns, NEVER, out=out)
    with past as node, node:
        assert node.wait(PATIENCE)
    return list(map(json.loads, out.read_text().splitlines())), node.summary().inferences


def outputs(records):
    return [record["outputs"] for record in records]


def labels_of(records):
    by_frame = [output["found"]["items"] for output in outputs(records)]
    return [[(item["box"], item["colour"]["label"]) for item in items] for items in by_frame]


@pytest.mark.parametrize("has_boxes", [True, False])
@pytest.mark.parametrize("kind", ["stateless", "tracked", "in turn"])
def test_each_crop_gets_its_own_label(cards, tmp_path, kind, has_boxes):
    app = cascade(cards, kind)
    live = run_live(tmp_path, app)
    if not has_boxes:
        drop_boxes(tmp_path)
    whole, inferences = replay(tmp_path, app)
    assert labels_of(whole) == labels_of(live)
    assert bool(inferences) == (kind != "stateless" and not has_boxes)

    later, inferences = replay(tmp_path, app, live[4]["captured"]["utc_ns"])
    assert [record["state"] for record in later] == ["ok"] * (FRAMES - 4)
    items = [item for output in outputs(later) for item in output["found"]["items"]]
    labels = {(item["box"][1] < 160, item["colour"]["label"]) for item in items}
    assert labels == {(True, "red"), (False, "blue")}
    assert bool(inferences) == (kind == "in turn")

    assert replay(tmp_path, app, live[4]["captured"]["utc_ns"])[1] == {}
    again, inferences = replay(tmp_path, app)
    assert (outputs(again), inferences) == (outputs(whole), {})
    assert not has_boxes or outputs(again) == outputs(live)


def test_a_replay_settles_as_live_and_decodes_only_for_other_crops(cards, tmp_path):
    app = cascade(cards, "settled")
    live = run_live(tmp_path, app)
    whole, inferences = replay(tmp_path, app)
    assert (outputs(whole), inferences) == (outputs(live), {})

    start_ns = live[3]["captured"]["utc_ns"]
    with replay_node(Archive(tmp_path / "past"), [app], [], start_ns, NEVER) as node:
        assert 0 < node.inference.history.rows["door"]["decode"].sum() <= 4
    later, inferences = replay(tmp_path, app, start_ns)
    assert [record["state"] for record in later] == ["ok"] * (FRAMES - 3)
    assert list(inferences) == ["colours"]


@pytest.mark.parametrize("kind", ["stateless", "tracked", "in turn", "settled"])
def test_only_a_custom_choice_of_crops_needs_decoding(cards, tmp_path, kind):
    app = cascade(cards, kind)
    run_live(tmp_path, app)
    with replay_node(Archive(tmp_path / "past"), [app], [], 0, NEVER) as node:
        assert node.inference.history.rows["door"]["decode"].any() == (kind == "in turn")


@pytest.mark.parametrize("has_boxes", [True, False])
def test_why_gives_no_label_that_may_be_another_objects(cards, tmp_path, has_boxes):
    app = cascade(cards, "in turn")
    live = run_live(tmp_path, app)
    if not has_boxes:
        drop_boxes(tmp_path)
    archive = Archive(tmp_path / "past")
    with replay_node(archive, [app], [], 0, NEVER) as node:
        plan = node.inference.history.plan
    rows = archive.frame_rows("door", 0, NEVER)
    moment_ns = live[9]["captured"]["utc_ns"]

    frame = evaluate(plan, "door", archive.root / "door", rows, moment_ns)
    findings = explain(plan, frame, (0.1, 0.1))
    assert ("are not stored" in str(findings)) != has_boxes


@pytest.mark.parametrize(
    ("kind", "text"), [("tracked", "colour: red"), ("settled", "from the crops red")]
)
def test_why_shows_the_answers(cards, tmp_path, kind, text):
    app = cascade(cards, kind)
    moment_ns = run_live(tmp_path, app)[-1]["captured"]["utc_ns"]
    archive = Archive(tmp_path / "past")
    with replay_node(archive, [app], [], 0, NEVER) as node:
        plan = node.inference.history.plan
    rows = archive.frame_rows("door", 0, NEVER)
    frame = evaluate(plan, "door", archive.root / "door", rows, moment_ns)
    assert text in str(explain(plan, frame, (0.1, 0.1)))


@pytest.mark.parametrize("by_box", [True, False])
def test_a_peer_answers_in_the_form_that_its_caller_reads(by_box):
    collected = _Collected(FillRequest("", "door", [], b"", 0, {}, by_box=by_box))
    collected.keep("door", f"id{BY_BOX}", FrameInfo(1, 1, 0, 0, 8, 8), [{"box": "red"}], [])
    (filled,) = collected._values
    expected = (f"id{BY_BOX}", [{"box": "red"}]) if by_box else ("id", ["red"])
    assert (filled.operator, unpack_values(filled.value, expected=1)) == expected
