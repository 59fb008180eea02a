"""Totals continue across reloads and restarts, can be reset, and match the recorded crossings."""

import json
import os
import time
from contextlib import ExitStack
from datetime import datetime, timezone

import numpy as np
import pytest
from msgspec.structs import replace

from edgesdk.config import parse_config
from edgesdk.core.ring import FrameProperties, PixelFormat, RingWriter
from edgesdk.integrations.home_assistant.link import HomeAssistantLink
from edgesdk.integrations.home_assistant.totals import TotalResets
from edgesdk.runtime import Node
from edgesdk.runtime.accounting.totals import TotalName, TotalsStore, saved_totals
from edgesdk.runtime.pipeline.operator_state import export_states, states_of
from edgesdk.support.time_units import MILLISECOND
from tests.waiting import PATIENCE, wait_for

APPLICATION = """
import numpy as np
import edgesdk as edge

@edge.operator(version=1)
def cars(frame) -> edge.Detections:  # the first pixels of a row hold the position of its car
    boxes = [(x, 40 * row, x + 40, 40 * row + 30) for row, x in enumerate(frame[:4, 0, 0]) if x]
    n = len(boxes)
    return edge.Detections(
        np.float32(boxes).reshape(n, 4), np.full(n, 0.9, "f4"), np.ones(n, "i4"), ("car",) * n
    )

@edge.operator(version=1)
def fragile(frame) -> int:
    if frame[0, 1, 0]:
        raise ValueError("this frame fails")
    return 0

@edge.app(deadline="600s")
def yard(camera, *, score: float = 0.5):
    tracks = camera.apply(cars).filter(score=score).track()
    return {
        "tracks": tracks,
        "objects": tracks.count(),
        "zone": tracks.zone_count(polygon=[(0, 0), (1, 0), (1, 1), (0, 1)]),
        "gate": tracks.line_count(line=[(0.5, 1), (0.5, 0)]),
        "other": camera.apply(fragile),
    }
"""


class Yard:
    """Runs a standing node on a ring, and shows it one frame at a time."""

    def __init__(self, folder, writer, ring):
        self.folder, self.writer, self.ring = folder, writer, ring
        self.node, self.records, self.parked = None, [], []
        (folder / "yard.py").write_text(APPLICATION)

    def config(self, apps=("yard",), score=0.5, state="state", camera=True):
        text = f'[node]\nstate = "{self.folder / state}"\n'
        text += f'[cameras.door]\nuri = "ring:{self.ring}"\n' * camera
        for app in apps:
            text += f'[apps.{app}]\napp = "{self.folder}/yard.py:yard"\n'
            text += f"params = {{ score = {score} }}\n"
        (self.folder / "node.toml").write_text(text)
        return parse_config(text)

    def start(self, standing=True, **options):
        self.stop()
        for _ in range(16):  # a node begins with frames that are already in the ring
            self.show_unseen()
        self.node = Node(config=self.config(**options), standing=standing, assembled=True)
        self.node.result_store.listeners.append(lambda result: self.records.append(result.record))
        self.node.start()

    def stop(self):
        if self.node is not None:
            self.node.stop()

    def show_unseen(self, *positions, fails=False, captured=None):
        image = np.zeros((160, 256, 3), np.uint8)
        cars = [*self.parked, *positions]
        image[: len(cars), 0, 0] = cars
        image[0, 1, 0] = fails
        now = captured or (time.monotonic_ns(), time.time_ns())
        return self.writer.publish(image, FrameProperties(256, 160, PixelFormat.BGR, 768, *now))

    def show(self, *positions, **options):
        sequence = self.show_unseen(*positions, **options)
        apps = len(self.node.plan.applications)
        wait_for(lambda: [r.sequence for r in self.records[-apps:]] == [sequence] * apps)

    def drive_through(self, failing_x=None):
        for _ in range(5):
            self.show()

        # Even steps need even capture times, or a stall of the test would look like a sudden stop.
        start = time.monotonic_ns(), time.time_ns()
        for step, x in enumerate(range(70, 160, 10)):
            captured = [clock_ns + step * MILLISECOND for clock_ns in start]
            self.show(x, fails=x == failing_x, captured=captured)

    def totals(self, app="yard"):
        outputs = next(r.outputs for r in reversed(self.records) if r.app == app)
        return outputs["objects"]["total"], outputs["zone"]["total"], outputs["gate"]["in"]


@pytest.fixture
def yard(tmp_path):
    ring = f"test-{os.getpid()}-totals"
    with ExitStack() as stack:
        writer = stack.enter_context(RingWriter(ring, slot_bytes=160 * 768))
        yard = Yard(tmp_path, writer, ring)
        stack.callback(yard.stop)
        yield yard


def test_totals_continue_and_parked_cars_are_not_counted_again(yard):
    yard.parked = [10, 200]
    yard.start()
    yard.drive_through()
    yard.show()
    assert yard.totals() == (3, 3, 1)
    # It is on disk while the node runs, so killing the process loses nothing.
    state = yard.folder / "state"
    wait_for(lambda: {"in": 1, "out": 0} in [total.counts for total in saved_totals(state)])
    yard.show()

    yard.start()
    yard.drive_through()
    assert yard.totals() == (4, 4, 2)
    for _ in range(2):
        yard.show()
    earlier_ids = {item["track_id"] for item in yard.records[-3].outputs["tracks"]["items"]}

    yard.node.apply(yard.config(score=0.4))
    yard.drive_through()
    assert yard.totals() == (5, 5, 3)
    items = yard.records[-1].outputs["tracks"]["items"]
    assert min(item["track_id"] for item in items) > max(earlier_ids)


def test_a_single_run_starts_at_zero_and_saves_nothing(yard):
    for _ in range(2):
        yard.start(standing=False)
        yard.drive_through()
        assert yard.totals() == (1, 1, 1)
    assert not (yard.folder / "state" / "totals").exists()


def test_applications_that_share_a_counter_keep_their_own_totals(yard):
    yard.start()
    yard.drive_through()
    yard.start(apps=("later", "yard"))
    yard.drive_through()
    assert sum(operator.kind == "line_count" for operator in yard.node.plan.operators) == 1
    assert (yard.totals("yard"), yard.totals("later")) == ((2, 2, 2), (1, 1, 1))


def test_totals_that_migrate_with_their_stream_replace_the_saved_ones(yard):
    yard.start(state="there")
    yard.drive_through()
    yard.start()
    yard.drive_through()
    yard.start()
    yard.drive_through()
    node = yard.node
    graphs, runner = [node.feeds["door"].pipeline.graph], node.inference.operator_runner
    bundle = export_states(graphs, [("yard", "door")], node.dispatcher, runner, PATIENCE)

    yard.start(state="there", camera=False)
    yard.node.apply(yard.config(state="there"), states=states_of(bundle, time.monotonic_ns()))
    yard.show()
    assert yard.totals() == (2, 2, 2)


def test_the_crossing_of_a_failed_frame_is_in_the_next_record(yard):
    yard.start()
    yard.drive_through(failing_x=110)
    crossings = {r.sequence: r.outputs["gate"]["crossings"] for r in yard.records if r.outputs}
    (failed,) = (r.sequence for r in yard.records if r.state == "failed")
    assert {sequence: len(listed) for sequence, listed in crossings.items() if listed} == {
        failed + 1: 1
    }


def last_reset(node):
    since = HomeAssistantLink(node)._totals(node.plan).counting_since
    return TotalResets().update({"door yard gate in": 1}, datetime.now(timezone.utc), since)


@pytest.mark.parametrize("is_running", [True, False])
def test_the_command_resets_the_selected_totals(yard, in_process, is_running):
    yard.start()
    yard.drive_through()
    first_reset = last_reset(yard.node)
    yard.start()
    assert last_reset(yard.node) == first_reset
    yard.show()
    if not is_running:
        yard.stop()

    code, out, _ = in_process("totals", "--config", "node.toml", "--output", "gate", "--reset")
    assert code == 0
    assert "camera door, application yard, output gate: reset from in 1, out 0" in out
    _, out, _ = in_process("totals", "--config", "node.toml")
    assert "gate: in 0, out 0 since" in out
    if is_running:
        assert yard.node.result_streams["yard", "door"].last_outputs["gate"]["in"] == 0
    else:
        yard.start()
    yard.drive_through()
    assert yard.totals()[2] == 1
    assert last_reset(yard.node) != first_reset

    code, _, error = in_process("totals", "--config", "node.toml", "--camera", "dor", "--reset")
    assert (code, "camera door" in error) == (2, True)


GATE = TotalName("door", "yard", "gate", "line_count")


def count_one(state):
    store = TotalsStore(state)
    store.open()
    counts = store.add(GATE, {"in": 1}, 0)
    store.close(PATIENCE)
    return counts


@pytest.mark.parametrize(
    ("content", "kept_as", "warning"),
    [
        ('{"schema": 1, "tot', "totals.damaged", "is damaged"),
        (json.dumps({"schema": 2}), "totals.json", "format version 2"),
    ],
)
def test_a_damaged_or_newer_file_is_kept_and_counting_goes_on(
    tmp_path, caplog, content, kept_as, warning
):
    (tmp_path / "totals").mkdir()
    (tmp_path / "totals" / "totals.json").write_text(content)
    assert count_one(tmp_path) == {"in": 1}
    assert (tmp_path / "totals" / kept_as).read_text() == content
    assert warning in caplog.text


def test_a_second_node_with_the_same_state_leaves_the_totals_alone(tmp_path, caplog):
    count_one(tmp_path)
    owner = TotalsStore(tmp_path)
    owner.open()
    assert count_one(tmp_path) == {"in": 1}
    owner.close(PATIENCE)
    assert "another node uses" in caplog.text
    assert count_one(tmp_path) == {"in": 2}


def test_a_frame_from_before_a_freeze_keeps_the_objects_that_the_successor_has_counted(
    yard, monkeypatch
):
    yard.parked = [10]
    yard.start()
    for _ in range(5):
        yard.show()
    store = yard.node.pipeline_manager.totals
    name = TotalName("door", "yard", "objects", "count")
    successors = replace(store.get(name), counts={"total": 2}, now=2)
    add = store.add

    def add_after_thawing(*arguments, **options):
        store.merge(successors, is_current=False)
        return add(*arguments, **options)

    monkeypatch.setattr(store, "add", add_after_thawing)
    earlier = time.monotonic_ns(), time.time_ns()
    before_merge = time.monotonic_ns(), time.time_ns()
    yard.show(captured=earlier)
    assert store.get(name) == successors  # or a takeover would count the second car again

    # After a handover, the first frames were captured before the merge too. They do count.
    yard.show(captured=before_merge)
    assert store.get(name).now == 1


def test_a_frame_that_a_freeze_catches_at_the_gate_keeps_them_too(yard, monkeypatch):
    yard.parked = [10]
    yard.start()
    for _ in range(5):
        yard.show()
    store = yard.node.pipeline_manager.totals
    name = TotalName("door", "yard", "objects", "count")
    successors = replace(store.get(name), counts={"total": 2}, now=2)
    graph = yard.node.feeds["door"].pipeline.graph
    select = graph.select

    def select_after_thawing(*arguments):
        store.merge(successors, is_current=False)
        return select(*arguments)

    monkeypatch.setattr(graph, "select", select_after_thawing)
    yard.show()
    assert store.get(name) == successors


def test_a_frame_is_not_analysed_if_the_lease_ends_while_it_is_read(yard, monkeypatch):
    yard.start()
    yard.show()
    feed = yard.node.feeds["door"]
    acknowledge = feed._acknowledge
    check_status = feed._check_status
    steps = []

    def acknowledge_and_freeze(sequence):
        acknowledge(sequence)
        feed.lease.until_ns = time.monotonic_ns()
        steps.append("read")

    def end_poll(*arguments, **options):
        check_status(*arguments, **options)
        steps.append("ended")

    frames = feed.frames
    monkeypatch.setattr(feed, "_acknowledge", acknowledge_and_freeze)
    monkeypatch.setattr(feed, "_check_status", end_poll)
    yard.show_unseen()
    wait_for(lambda: "read" in steps and steps[-1] == "ended")
    assert feed.frames == frames
