"""A node goes over from one configuration to another while frames come in."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from edgesdk.config import Config, parse_config
from edgesdk.errors import AdmissionRefused, CaptureError, EdgeError, GraphError, UsageError
from edgesdk.runtime import Node
from edgesdk.runtime.pipeline_manager import _LEAVE_NS
from tests.waiting import PATIENCE

LIVE = "synthetic:?width=128&height=96&fps=15&seed={seed}"
APPLICATION = """
import time
from pathlib import Path
import edgesdk as edge
import numpy as np

@edge.operator(version=1, stateful=True, state=list)
def seen(state: list[int], found: edge.Detections, info: edge.FrameInfo) -> edge.Measurement:
    state.append(info.sequence)
    return edge.Measurement("seen", {{"first": state[0], "frames": len(state)}})

@edge.app(deadline="60s")
def first(camera: edge.Camera):
    return {{"seen": camera.detect({cells!r}, score=0.4).apply(seen)}}

@edge.app(deadline="60s")
def second(camera: edge.Camera):
    return {{"seen": camera.detect({cells!r}, score=0.4).apply(seen)}}

@edge.app(deadline="60s")
def cascade(camera: edge.Camera):
    return {{"found": camera.detect({cells!r}, score=0.25).classify({colours!r}, name="colour")}}

@edge.operator(version=1)
def weak_object(frame: edge.FrameView) -> edge.Detections:
    return edge.Detections(np.float32([[0, 0, 9, 9]]), np.float32([0.55]), np.int32([0]), ("a",))

@edge.app(deadline="60s")
def untracked(camera: edge.Camera):
    return camera.apply(weak_object).track()

@edge.operator(version=1)
def linger(frame: edge.FrameView) -> int:
    time.sleep(0.1)  # longer than a frame interval, so that frames are always in flight
    return 0

@edge.app(deadline="60s")
def lingering(camera: edge.Camera):
    return camera.apply(linger)

@edge.operator(version=1)
def await_release(frame: edge.FrameView) -> int:
    while Path(__file__).with_name("hold").exists():
        time.sleep(0.01)
    return 0

@edge.app(deadline="60s")
def held(camera: edge.Camera):
    return camera.apply(await_release)

@edge.app(deadline="1ms")
def impossible(camera: edge.Camera):
    return camera.detect({slow!r})
"""
Records = Callable[[Path], list[dict[str, Any]]]


class Bench:
    """A standing node with its results, and configurations of a few words."""

    def __init__(self, folder: Path, records: Records) -> None:
        self.out = folder / "out.jsonl"
        self.folder = folder
        self._records = records
        self.node: Node | None = None

    def config(self, cameras: dict[str, str], apps: dict[str, list[str]], more: str = "") -> Config:
        lines = ["[results]", 'out = "out.jsonl"', more]
        for name, uri in cameras.items():
            lines += [f"[cameras.{name}]", f'uri = "{uri}"', "queue = 32"]
        for name, wanted in apps.items():
            function, _, _ = name.partition("-")
            lines += [f"[apps.{name}]", f'app = "apps.py:{function}"', f"cameras = {wanted!r}"]
        return parse_config("\n".join(lines), directory=self.folder)

    def start(self, config: Config) -> Node:
        self.node = Node(config=config, standing=True)
        self.node.start()
        return self.node

    def records(self, **wanted: object) -> list[dict[str, Any]]:
        if not self.out.exists():
            return []
        lines = self.out.read_bytes()
        whole = self.folder / "whole.jsonl"
        whole.write_bytes(lines[: lines.rfind(b"\n") + 1])
        return [r for r in self._records(whole) if all(r[k] == v for k, v in wanted.items())]


@pytest.fixture
def bench(tmp_path: Path, cards: Any, records: Records) -> Iterator[Bench]:
    text = APPLICATION.format(cells=cards.cells, colours=cards.colours, slow=cards.slow_cells)
    (tmp_path / "apps.py").write_text(text)
    bench = Bench(tmp_path, records)
    yield bench
    if bench.node is not None:
        bench.node.stop()


def sequences(records: list[dict[str, Any]]) -> list[int]:
    return [record["sequence"] for record in records]


def complete(node: Node, records: list[dict[str, Any]]) -> bool:
    """Whether *records*, of one application on one camera, have each frame from the first on.

    A machine that is busy with something else may miss frames in the ring: these are counted.
    """
    found = sequences(records)
    channel = node.ledger.channel(records[0]["app"], records[0]["camera"])
    missing = found[-1] - found[0] + 1 - len(found)
    return found == sorted(set(found)) and missing <= channel.dropped_by_reason["overrun"]


def adds_up(node: Node) -> bool:
    return all(channel.counts.snapshot().balanced() for channel in node.ledger.channels())


CAMERAS = {"a": LIVE.format(seed=1), "b": LIVE.format(seed=2)}


@pytest.mark.slow
def test_a_standing_node_may_begin_with_nothing_and_end_with_nothing(
    bench: Bench, wait_for: Any
) -> None:
    node = bench.start(Config())
    assert node.ready
    found = node.apply(bench.config(CAMERAS, {"first": ["a"]}))
    assert (found.cameras_added, found.apps_added) == (["a"], ["first"])
    assert found.models_loaded == ["cells"]
    wait_for(lambda: len(bench.records(camera="a")) > 10, "the first results")
    found = node.apply(Config())
    assert (found.cameras_removed, found.apps_removed) == (["a"], ["first"])
    assert found.models_unloaded == ["cells"]
    view = node.summary().applications["first"].cameras["a"]
    lost = view.dropped_by_reason.get("overrun", 0)
    assert view.frames.captured == view.frames.passed == len(bench.records()) + lost > 10


@pytest.mark.slow
@pytest.mark.parametrize("after", ["", 'results.out = "other.jsonl"'], ids=["removed", "replaced"])
def test_frames_in_flight_are_written_once_when_the_result_file_changes(bench, wait_for, after):
    node = bench.start(bench.config(CAMERAS, {"lingering": ["a"]}))
    wait_for(lambda: len(bench.records()) > 3, "the first results")
    node.apply(parse_config(after, directory=bench.folder))
    node.stop()
    written = sum(len(file.read_bytes().splitlines()) for file in bench.folder.glob("o*.jsonl"))
    view = node.summary().applications["lingering"].cameras["a"]
    assert written == view.frames.passed - view.dropped_by_reason.get("overrun", 0)


@pytest.mark.slow
def test_a_reload_does_not_repeat_the_warning_about_low_scores(bench, wait_for, caplog):
    node = bench.start(bench.config(CAMERAS, {"untracked": ["a"]}))
    wait_for(lambda: "no track has started" in caplog.text, "the warning")
    node.apply(bench.config(CAMERAS, {"untracked": ["a"], "first": ["a"]}))
    wait_for(lambda: len(bench.records(app="first")) > 15, "results after the reload")
    assert caplog.text.count("no track has started") == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_kept", [True, False], ids=["kept", "removed"])
def test_a_reload_waits_for_a_slow_frame_only_if_its_application_stays(bench, wait_for, is_kept):
    hold = bench.folder / "hold"
    hold.touch()
    node = bench.start(bench.config(CAMERAS, {"held": ["a"]}))
    feed = node.feeds["a"]
    apps = {"held": ["a"], "untracked": ["a"]} if is_kept else {"untracked": ["a"]}
    with ThreadPoolExecutor() as pool:
        try:
            wait_for(lambda: feed.pipeline.open_tasks, "a frame in flight")
            reload = pool.submit(node.apply, bench.config(CAMERAS, apps))
            wait_for(lambda: not feed.replaced or bench.records(app="untracked"), "the switch")
            limit_ns = time.monotonic_ns() + _LEAVE_NS
            wait_for(lambda: feed.polled_ns > limit_ns, "the limit for removed applications")
        finally:
            hold.unlink()
        reload.result()

    wait_for(lambda: bench.records(app="untracked"), "results after the reload")
    reasons = {record["reason"] for record in bench.records(app="held")}
    assert ("shutdown" not in reasons) == is_kept


@pytest.mark.slow
def test_unchanged_streams_lose_no_frame_and_no_state(bench: Bench, wait_for: Any) -> None:
    node = bench.start(bench.config(CAMERAS, {"first": ["a"]}))
    turns: list[dict[str, list[str]]] = [
        {"first": ["a"], "cascade": ["a", "b"]},
        {"first": ["a"], "second": ["a"], "cascade": ["b"]},
        {"first": ["a"]},
    ]
    for turn in turns:
        before = len(bench.records(camera="a", app="first"))
        wait_for(
            lambda n=before: len(bench.records(camera="a", app="first")) > n + 10, "more results"
        )
        found = node.apply(bench.config(CAMERAS, turn))
        assert found.apps_changed in ([], ["cascade"])
        assert adds_up(node)
        for app, cameras in turn.items():
            for camera in cameras:
                wait_for(
                    lambda a=app, c=camera: bench.records(camera=c, app=a), f"{app} on {camera}"
                )
    mine = bench.records(camera="a", app="first")
    assert "shutdown" not in {record["reason"] for record in mine}
    node.stop()
    mine = bench.records(camera="a", app="first")
    assert complete(node, mine)
    seen = [r["outputs"]["seen"]["frames"] for r in mine if r["outputs"]]
    assert seen == list(range(1, len(seen) + 1))
    for camera in ("a", "b"):
        others = bench.records(camera=camera, app="cascade")
        assert complete(node, others)
    for app in ("first", "second", "cascade"):
        for camera, view in node.summary().applications[app].cameras.items():
            lost = view.dropped_by_reason.get("overrun", 0)
            told = len(bench.records(app=app, camera=camera))
            assert told + lost == view.frames.passed == view.frames.captured


@pytest.mark.slow
def test_an_application_that_joins_does_not_inherit_the_state_of_one_that_was_there(
    bench: Bench, wait_for: Any
) -> None:
    node = bench.start(bench.config(CAMERAS, {"first": ["a"]}))
    wait_for(lambda: len(bench.records(app="first")) > 20, "results")
    node.apply(bench.config(CAMERAS, {"first": ["a"], "second": ["a"]}))
    wait_for(lambda: len(bench.records(app="second")) > 5, "results of the second")
    node.stop()
    newcomer = bench.records(app="second")
    assert newcomer[0]["sequence"] > 20
    assert newcomer[0]["outputs"]["seen"] == {
        **newcomer[0]["outputs"]["seen"],
        "first": newcomer[0]["sequence"],
        "frames": 1,
    }
    detector = {p["id"] for r in bench.records() for p in r["provenance"]}
    assert len(detector) == 1
    frames = node.summary().applications["first"].cameras["a"].frames.passed
    assert node.inference.inferences["cells"] == frames, "the detector ran once for both"


@pytest.mark.slow
def test_a_source_that_moved_is_another_incarnation_and_its_neighbour_goes_on(
    bench: Bench, wait_for: Any
) -> None:
    node = bench.start(bench.config(CAMERAS, {"first": ["a", "b"]}))
    wait_for(lambda: len(bench.records(camera="a")) > 10, "results")
    found = node.apply(bench.config({**CAMERAS, "a": LIVE.format(seed=9)}, {"first": ["a", "b"]}))
    assert (found.cameras_changed, found.cameras_moved) == (["a"], ["a"])
    wait_for(lambda: len(bench.records(camera="a", incarnation=2)) > 10, "the other source")
    node.stop()
    assert sequences(bench.records(camera="a", incarnation=2))[0] == 1
    assert {r["incarnation"] for r in bench.records(camera="b")} == {1}
    assert complete(node, bench.records(camera="b"))
    keys = [(r["camera"], r["incarnation"], r["sequence"]) for r in bench.records()]
    assert len(keys) == len(set(keys))


@pytest.mark.slow
def test_an_error_changes_nothing_and_gives_the_reason(bench: Bench, wait_for: Any) -> None:
    node = bench.start(bench.config(CAMERAS, {"first": ["a"]}))
    wait_for(lambda: len(bench.records()) > 5, "results")
    file = bench.folder / "apps.py"
    good = file.read_text()
    gone = {**CAMERAS, "c": "gone.mp4"}
    wanted = {"first": ["a"], "cascade": ["a"]}
    for mistake, cameras, apps, error in (
        ("a file that is missing", gone, {**wanted, "cascade": ["c"]}, CaptureError),
        (
            "a deadline that is too short",
            CAMERAS,
            {**wanted, "impossible": ["b"]},
            AdmissionRefused,
        ),
        ("an application that is not there", CAMERAS, {**wanted, "nobody": ["a"]}, GraphError),
        ("no Python", CAMERAS, wanted, GraphError),
    ):
        file.write_text("this is no Python" if mistake == "no Python" else good)
        with pytest.raises(error) as caught:
            node.apply(bench.config(cameras, apps))
        assert str(caught.value), mistake
        assert list(node.feeds) == ["a"]
        assert [model.card.name for model in node.model_manager.models.values()] == ["cells"]
    before = len(bench.records())
    wait_for(lambda: len(bench.records()) > before + 5, "results after the mistakes")
    node.stop()
    assert complete(node, bench.records())
    assert {r["app"] for r in bench.records()} == {"first"}


@pytest.mark.slow
def test_an_edited_application_is_read_again(bench: Bench, wait_for: Any) -> None:
    config = bench.config(CAMERAS, {"first": ["a"], "cascade": ["a"]})
    node = bench.start(config)
    wait_for(lambda: len(bench.records(app="first")) > 5, "results")
    file = bench.folder / "apps.py"
    file.write_text(file.read_text().replace('"found": ', '"things": '))
    found = node.apply(config)
    assert found.apps_changed == ["cascade"]
    wait_for(lambda: "things" in (bench.records(app="cascade")[-1]["outputs"] or {}), "the new one")
    node.stop()
    mine = bench.records(app="first")
    told = [record for record in mine if record["outputs"]]
    assert told[-1]["outputs"]["seen"]["frames"] == len(told)


@pytest.mark.slow
def test_counts_add_up_at_every_moment_of_many_turns(bench: Bench) -> None:
    node = bench.start(bench.config(CAMERAS, {"first": ["a"]}))
    turns: list[dict[str, list[str]]] = [
        {"first": ["a", "b"], "second": ["b"]},
        {"cascade": ["a"]},
        {},
        {"second": ["a", "b"]},
        {"first": ["b"], "second": ["a"], "cascade": ["a", "b"]},
        {"first": ["a"]},
    ]
    ended, wrong = threading.Event(), []

    def watch() -> None:
        while not ended.is_set():
            for app, found in node.snapshot().applications.items():
                for camera, view in found.cameras.items():
                    frames = view.frames
                    sums = frames.skipped_sample + frames.held + frames.passed
                    if frames.captured != sums or frames.captured < seen.get((app, camera), 0):
                        wrong.append((app, camera, frames))
                    seen[app, camera] = frames.captured

    seen: dict[tuple[str, str], int] = {}
    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        for turn in turns:
            node.apply(bench.config(CAMERAS, turn))
            assert adds_up(node)
    finally:
        ended.set()
        watcher.join()
    node.stop()
    assert not wrong
    keys = [(r["app"], r["camera"], r["incarnation"], r["sequence"]) for r in bench.records()]
    assert len(keys) == len(set(keys)), "no result came twice"
    channels = node.ledger.channels()
    assert not any(channel.counts.open for channel in channels)
    assert len(keys) == sum(
        channel.counts.passed - channel.dropped_by_reason["overrun"] for channel in channels
    )


@pytest.mark.slow
def test_work_of_removed_streams_is_accounted_for_even_if_it_hangs(
    bench: Bench, cards: Any, wait_for: Any
) -> None:
    (bench.folder / "stuck.py").write_text(
        "import threading\nimport edgesdk as edge\n"
        "@edge.operator(version=1)\n"
        "def hang(found: edge.Detections) -> edge.Measurement:\n"
        "    threading.Event().wait(600)\n"
        '@edge.app(deadline="60s")\n'
        f"def stuck(camera: edge.Camera):\n    return camera.detect({cards.cells!r}).apply(hang)\n"
    )
    good = bench.config(CAMERAS, {"first": ["a"]})
    node = bench.start(good)
    stuck = parse_config(
        f'[results]\nout = "out.jsonl"\n[cameras.a]\nuri = "{CAMERAS["a"]}"\n'
        '[apps.first]\napp = "apps.py:first"\n[apps.stuck]\napp = "stuck.py:stuck"\n',
        directory=bench.folder,
    )
    node.apply(stuck)
    channel = node.ledger.channel("stuck", "a")
    wait_for(lambda: channel.counts.open > 3, "frames that hang")
    node.apply(good)
    assert channel.counts.open == 0
    assert channel.dropped_by_reason["shutdown"] > 0
    assert channel.counts.balanced()
    wait_for(
        lambda: (
            len(bench.records(app="stuck"))
            == channel.counts.passed - channel.dropped_by_reason["overrun"]
        ),
        "their records",
    )
    node.stop()
    assert complete(node, bench.records(app="first"))


@pytest.mark.slow
def test_remaining_sinks_continue_and_unused_ones_are_closed(bench: Bench, wait_for: Any) -> None:
    more = {"first": ["a"], "second": ["a"]}
    node = bench.start(bench.config(CAMERAS, more))
    wait_for(lambda: len(bench.records()) > 5, "results")
    other = parse_config(
        '[results]\nout = "other.jsonl"\n'
        f'[cameras.a]\nuri = "{CAMERAS["a"]}"\n[apps.first]\napp = "apps.py:first"\n',
        directory=bench.folder,
    )
    node.apply(other)
    assert [Path(sink.target).name for sink in node.sinks.values()] == ["other.jsonl"]
    wait_for(lambda: (bench.folder / "other.jsonl").stat().st_size > 0, "the other file")
    node.stop()
    here = bench.records(app="first")
    there = [r for r in bench._records(bench.folder / "other.jsonl") if r["app"] == "first"]
    assert complete(node, here + there)
    view = node.summary().applications["first"].cameras["a"]
    lost = view.dropped_by_reason.get("overrun", 0)
    assert view.frames.passed == len(here + there) + lost


@pytest.mark.slow
@pytest.mark.parametrize("wanted", ["queue = 1024", "slots = 64", "slots = 256"])
def test_the_longest_queue_of_a_standing_node_finds_room_in_a_ring(
    bench: Bench, wait_for: Any, wanted: str
) -> None:
    config = bench.config(
        {}, {"first": ["a"]}, more=f'[cameras.a]\nuri = "{CAMERAS["a"]}"\n{wanted}'
    )
    bench.start(config)
    wait_for(lambda: len(bench.records(camera="a")) > 5, "results")


def test_settings_that_need_a_restart_are_named(bench: Bench) -> None:
    node = bench.start(bench.config({}, {}))
    found = node.apply(bench.config({}, {}, more="[node]\nthreads = 3\n[outbox]\nrecords = 5"))
    assert found.restart_needed == ["node.threads", "outbox"]


def test_a_restart_is_needed_while_the_file_differs_from_the_first_configuration(
    bench: Bench,
) -> None:
    node = bench.start(bench.config({}, {}))
    other = "[node]\nthreads = 3"
    assert node.apply(bench.config({}, {}, more=other)).restart_needed == ["node.threads"]
    assert node.apply(bench.config({}, {}, more=other)).restart_needed == ["node.threads"]
    assert node.apply(bench.config({}, {})).restart_needed == []


@pytest.mark.slow
def test_a_node_that_stops_ends_a_reconfiguration_under_way(bench: Bench) -> None:
    node = bench.start(bench.config(CAMERAS, {"first": ["a"]}))
    failures: list[BaseException] = []

    def apply() -> None:
        try:
            node.apply(bench.config(CAMERAS, {"first": ["a", "b"], "cascade": ["a"]}))
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=apply)
    thread.start()
    node.stop()
    thread.join(PATIENCE)
    assert not thread.is_alive()
    assert all(isinstance(error, EdgeError) for error in failures)
    assert not any(channel.counts.open for channel in node.ledger.channels())


def test_only_a_standing_node_is_reconfigured(bench: Bench) -> None:
    node = Node(config=bench.config(CAMERAS, {"first": ["a"]}))
    with pytest.raises(UsageError, match="standing"):
        node.apply(Config())
