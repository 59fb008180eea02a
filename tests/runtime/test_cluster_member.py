"""A node whose live cameras' work goes to a peer: same values, one end a frame, who did it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.config import (
    ApplicationConfig,
    CameraConfig,
    Config,
    EmulatedConfig,
    EmulatedModel,
    NodeConfig,
)
from edgesdk.errors import GraphError, PeerFailed
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.graph.operators.count import TrackCount
from edgesdk.runtime import Node
from edgesdk.runtime.execution.request import Outcome
from edgesdk.runtime.node_spec import resolve
from tests.runtime.peers import Peer, PeerPlacer
from tests.waiting import PATIENCE, wait_for

LIVE = "synthetic:?width=128&height=96&fps=50&frames=30&seed=3"
FILE = LIVE + "&pace=fast"
Records = Callable[[Path], list[dict[str, Any]]]


@pytest.fixture(scope="module")
def peer(cards: Any) -> Iterator[Peer]:
    found = Peer("peer", cards.cells, cards.colours)
    yield found
    found.close()


@pytest.fixture(scope="module")
def here(cards: Any, peer: Peer, tmp_path_factory: Any) -> dict[int, Any]:
    """What the node itself makes of the film: a file that waits for its results stays here."""
    member, folder = PeerPlacer(peer), tmp_path_factory.mktemp("here")
    config = Config(node=NodeConfig(state=str(folder), cache=str(folder)))
    node, found = run(watching(cards, exact=True), FILE, member=member, config=config)
    placed = node.summary().placed
    assert len(found) == 30
    assert not member.requests
    assert placed.executed > placed.offloaded == 0
    return found


def watching(cards: Any, **options: Any) -> Any:
    @edge.app(deadline="5s", **options)
    def watching(camera: edge.Camera) -> dict[str, object]:
        found = camera.detect(cards.cells, score=0.2)
        coloured = found.classify(cards.colours)
        return {"coloured": coloured, "bright": found.track(high=0.2, start=0.2).count()}

    return watching


def cameras_of(uri: str, **options: Any) -> dict[str, CameraConfig]:
    """The queue holds the whole clip. The default one would drop frames on a busy machine."""
    return {"cam": CameraConfig(uri=uri, queue=32, **options)}


def run(app: Any, uri: str = LIVE, **options: Any) -> tuple[Node, dict[int, Any]]:
    found: dict[int, Any] = {}
    config = msgspec.structs.replace(options.pop("config", Config()), cameras=cameras_of(uri))
    with Node([app], config=config, on_result=keeping(found), **options) as node:
        assert node.wait(PATIENCE)
    return node, found


def keeping(found: dict[int, Any]) -> Callable[[dict[str, Any]], None]:
    return lambda record: found.__setitem__(record["sequence"], record)


def detections_in(record: dict[str, Any]) -> edge.Detections:
    items = record["outputs"]["coloured"]["items"]
    return edge.Detections(
        np.float32([item["box"] for item in items]).reshape(-1, 4),
        np.float32([item["score"] for item in items]),
        np.int32([item["label_id"] for item in items]),
        tuple(item["label"] for item in items),
    )


def frames_of(node: Node) -> Any:
    frames = node.summary().applications["watching"].cameras["cam"].frames
    assert frames.captured == frames.skipped_sample + frames.held + frames.passed
    assert frames.passed == frames.ok + frames.late + frames.dropped + frames.failed
    return frames


@pytest.mark.slow
def test_a_peer_gives_the_values_of_the_node_itself_and_is_named(
    cards: Any, peer: Peer, here: dict[int, Any]
) -> None:
    member, done = PeerPlacer(peer), peer.executor.executed
    config = Config(cameras=cameras_of(LIVE, frames="site"))
    there: dict[int, Any] = {}
    app = watching(cards, exact=True, weight=3.0)
    with Node([app], config=config, member=member, on_result=keeping(there)) as node:
        assert node.wait(PATIENCE)
    assert frames_of(node).ok == len(there) > 10
    assert any(here[s]["outputs"]["coloured"]["items"] for s in there)
    for sequence, theirs in there.items():
        mine, detect = here[sequence], theirs["provenance"][0]
        assert theirs["outputs"]["coloured"] == mine["outputs"]["coloured"]
        assert [p["execution_id"] for p in theirs["provenance"]] == [
            p["execution_id"] for p in mine["provenance"]
        ]
        assert detect["executed_on"] == "peer/onnxruntime:CPU"
        offload = detect["offload"]
        assert (offload["origin"], offload["codec"], offload["differs"]) == (node.name, None, [])
        assert theirs["timings_ns"]["wire"] >= offload["wire_ns"] > 0
    placed = node.summary().placed
    assert placed.offloaded == peer.executor.executed - done > 0
    assert (placed.executed, placed.received, placed.duplicates) == (0, 0, 0)
    assert node.snapshot().placed == placed
    request, terms = member.requests[0], member.requests[0].terms
    assert terms is not None
    assert (terms.camera, terms.app, terms.weight) == ("cam", "watching", 3.0)
    assert (terms.reach, terms.exact) == ("site", True)
    assert request.deadline_ns - request.captured_ns == 5_000_000_000
    assert dict(request.options).keys() == {"score"}
    assert member.closed.is_set()


@pytest.mark.slow
def test_compression_and_another_runtime_appear_in_the_provenance(
    cards: Any, tmp_path: Path, here: dict[int, Any]
) -> None:
    card = tmp_path / "cells.toml"
    text = Path(cards.cells).read_text()
    card.write_text(text.replace('"onnxruntime"', '["onnxruntime", "openvino"]'))
    (tmp_path / "cells.onnx").write_bytes(Path(cards.cells).with_suffix(".onnx").read_bytes())

    @edge.app(deadline="5s")
    def watching(camera: edge.Camera) -> dict[str, object]:
        return {"found": camera.detect(str(card))}

    other = Peer("other", str(card), backends=["openvino"])
    config = Config(node=NodeConfig(backends=("onnxruntime",)))
    _, there = run(watching, member=PeerPlacer(other, codec="jpeg-90"), config=config)
    other.close()
    made_by = there[10]["provenance"][0]
    assert made_by["offload"]["codec"] == "jpeg-90"
    assert {"backend", "backend version", "wire codec"} <= set(made_by["offload"]["differs"])
    assert made_by["executed_on"] == "other/openvino:CPU"
    assert made_by["execution_id"] != here[10]["provenance"][0]["execution_id"]


@pytest.mark.slow
def test_frames_that_crops_of_went_to_two_nodes_name_both(cards: Any, peer: Peer) -> None:
    class Half(PeerPlacer):
        """Detects at the peer; of the crops it keeps every other group."""

        def place(self, request: Any) -> None:
            if request.model.card.name == "colours" and len(self.requests) % 2:
                self.requests.append(request)
                for executor in self.node.executor_pool.executors.values():
                    executor.submit(request)
            else:
                super().place(request)

    node, there = run(watching(cards), member=Half(peer))
    frames = frames_of(node)
    assert frames.ok == len(there) > 10
    nodes = {tuple(p["executed_on"].split("/")[0] for p in r["provenance"]) for r in there.values()}
    assert ("peer", node.name, "peer") in nodes
    placed = node.summary().placed
    assert placed.executed > 0
    assert placed.offloaded > 0


@pytest.mark.slow
def test_the_second_result_of_a_request_is_a_duplicate_and_is_discarded(
    cards: Any, peer: Peer, here: dict[int, Any]
) -> None:
    twice = PeerPlacer(peer, meddle=lambda outcome: [outcome, replace(outcome)])
    node, there = run(watching(cards), member=twice)
    frames = frames_of(node)
    assert frames.ok == len(there) > 10
    placed = node.summary().placed
    assert placed.duplicates == placed.offloaded == len(twice.requests)
    assert frames.duplicate == placed.duplicates

    # A stall changes the live capture times, and so the tracks. The reference needs the same times.
    tracker = ByteTrack(high=0.2, low=0.1, start=0.2, overlap=0.2, lost_ns=2 * 10**9, confirm=2)
    counter = TrackCount()
    for sequence, record in sorted(there.items()):
        info = edge.FrameInfo(sequence, 1, record["captured"]["mono_ns"], 0, 128, 96)
        tracks = tracker.step(detections_in(here[sequence]), info)
        assert record["outputs"]["bright"] == counter.step(tracks, info).to_json()


@pytest.mark.slow
def test_a_request_abandoned_on_a_peer_and_run_locally_counts_once(cards: Any, peer: Peer) -> None:
    class Impatient(PeerPlacer):
        def place(self, request: Any) -> None:
            super().place(request)
            for executor in self.node.executor_pool.executors.values():
                executor.submit(request)

    member, done = Impatient(peer), peer.executor.executed
    there: dict[int, Any] = {}
    options = {"config": Config(cameras=cameras_of(LIVE)), "on_result": keeping(there)}
    # A node that ends with its clip would not wait for the last duplicates.
    with Node([watching(cards)], member=member, standing=True, **options) as node:
        wait_for(lambda: len(there) == 30, "the results")
        wait_for(lambda: node.snapshot().placed.duplicates >= len(member.requests), "duplicates")
    frames = frames_of(node)
    placed = node.summary().placed
    assert frames.ok == len(there) > 10
    assert placed.executed == peer.executor.executed - done == len(member.requests)
    assert placed.duplicates == len(member.requests)
    assert sum(node.summary().inferences.values()) == member.pictures


@pytest.mark.slow
def test_a_result_that_comes_after_the_deadline_is_late(cards: Any, peer: Peer) -> None:
    @edge.app(deadline="150ms")
    def watching(camera: edge.Camera) -> dict[str, object]:
        return {"found": camera.detect(cards.cells)}

    def slowly(outcome: Outcome) -> list[Outcome]:
        time.sleep(0.2)
        return [outcome]

    node, there = run(
        watching,
        LIVE.replace("fps=50&frames=30", "fps=4&frames=4"),
        member=PeerPlacer(peer, meddle=slowly),
    )
    frames = frames_of(node)
    assert frames.late == len(there) > 0
    assert {r["state"] for r in there.values()} == {"late"}
    assert all(r["outputs"] for r in there.values())


@pytest.mark.slow
def test_a_peer_that_fails_is_named(cards: Any, peer: Peer) -> None:
    def broken(outcome: Outcome) -> list[Outcome]:
        error = PeerFailed("out of memory", node="peer", backend="onnxruntime", device="CPU")
        return [replace(outcome, values=None, error=error)]

    node, there = run(watching(cards), member=PeerPlacer(peer, meddle=broken))
    assert frames_of(node).failed == len(there) > 10
    assert {r["state"] for r in there.values()} == {"failed"}
    reason = next(iter(there.values()))["reason"]
    assert reason.startswith("peer: detect (")
    assert reason.endswith("): onnxruntime:CPU: out of memory")


@pytest.mark.slow
def test_requests_that_a_placer_never_answers_end_with_the_node(cards: Any, peer: Peer) -> None:
    node = Node([watching(cards)], {"cam": LIVE}, member=PeerPlacer(peer, meddle=lambda _: []))
    with node:
        wait_for(lambda: frames_of_open(node) >= 5, "open frames")
    frames = frames_of(node)
    assert frames.passed == frames.dropped > 0


def frames_of_open(node: Node) -> int:
    return sum(feed.pipeline.open_tasks for feed in node.feeds.values())


@pytest.mark.slow
def test_a_model_that_has_no_room_here_is_run_by_the_peer(cards: Any, peer: Peer) -> None:
    times = {name: EmulatedModel(base=1_000_000) for name in ("cells", "colours")}
    config = Config(emulated=EmulatedConfig(name="small", residents=1, models=times))
    held = []

    class Looking(PeerPlacer):
        def close(self) -> None:
            held.extend(self.node.model_manager.models)
            super().close()

    node, there = run(watching(cards), member=Looking(peer), config=config)
    assert len(held) == 1
    assert frames_of(node).ok == len(there) > 10
    provenance = next(iter(there.values()))["provenance"]
    assert {p["executed_on"] for p in provenance} == {"peer/onnxruntime:CPU"}
    differs = {p["card"]: p["offload"]["differs"] for p in provenance}
    assert sorted(map(str, differs.values())) == ["None", "[]"]


@pytest.mark.slow
def test_terms_that_change_under_way_hold_from_then_on(
    cards: Any, peer: Peer, wait_for: Callable[..., None]
) -> None:
    member = PeerPlacer(peer)
    endless = LIVE.replace("&frames=30", "")
    cameras = {"cam": CameraConfig(uri=endless)}
    near = {"cam": CameraConfig(uri=endless, frames="node")}
    node = Node([watching(cards)], config=Config(cameras=cameras), member=member, standing=True)
    with node:
        wait_for(lambda: len(member.requests) > 3, "requests")
        assert node.apply(Config(cameras=near)).cameras_changed == ["cam"]
        before = len(member.requests)
        wait_for(lambda: len(member.requests) > before + 3, "requests of the new terms")
    reaches = [request.terms.reach for request in member.requests if request.terms]
    assert reaches[0] == "cluster"
    assert set(reaches[before:]) == {"node"}
    frames = frames_of(node)
    assert frames.ok > 0


@pytest.mark.slow
def test_a_placer_that_breaks_fails_the_frame_and_not_the_camera(cards: Any, peer: Peer) -> None:
    class Broken(PeerPlacer):
        def place(self, request: Any) -> None:
            if not self.requests:
                self.requests.append(request)
                raise ZeroDivisionError("placing")
            super().place(request)

    node, there = run(watching(cards), member=Broken(peer))
    frames = frames_of(node)
    assert frames.failed == 1
    assert frames.ok > 10
    assert frames.ok + frames.failed == len(there)
    assert there[min(there)]["reason"].endswith("ZeroDivisionError: placing")


def test_the_configuration_decides_whether_frames_must_be_exact(cards: Any, tmp_path: Path) -> None:
    text = f"""
import edgesdk as edge

@edge.app(exact=True)
def exact(camera: edge.Camera):
    return camera.detect({cards.cells!r})

@edge.app
def plain(camera: edge.Camera):
    return camera.detect({cards.cells!r})
"""
    (tmp_path / "apps.py").write_text(text)
    exact, plain = (edge.load_application(f"{tmp_path}/apps.py:{n}") for n in ("exact", "plain"))
    assert (exact.exact, plain.exact) == (True, False)
    cases = ((exact, None, True), (exact, False, False), (plain, None, False), (plain, True, True))
    for app, said, expected in cases:
        entry = ApplicationConfig(app=f"{tmp_path}/apps.py:{app.name}", exact=said)
        config = Config(cameras={"cam": CameraConfig(uri=LIVE)}, apps={"a": entry})
        (placement,) = resolve(config).placements
        assert placement.application.exact is expected


def test_exact_is_true_or_false() -> None:
    with pytest.raises(GraphError, match=r"app\(exact='yes'\): expected True or False"):
        edge.app(exact="yes")
