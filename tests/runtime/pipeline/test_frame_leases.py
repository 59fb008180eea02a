"""Ring slots return to the ring, and frames are freed, without the garbage collector."""

from __future__ import annotations

import contextlib
import gc
import itertools
import os
import time
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.cluster.member import Member
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.config import parse_config
from edgesdk.core.ring import FrameProperties, PixelFormat, RingReader, RingWriter
from edgesdk.errors import InferFailed
from edgesdk.graph.frames import FrameInfo
from edgesdk.integrations.home_assistant.activity import ActivityTracker
from edgesdk.node.loop.tap import FrameTap
from edgesdk.runtime import Node
from edgesdk.runtime.models.loaded_model import LoadedModel
from edgesdk.runtime.pipeline.frame_views import HeldFrames, view_of
from edgesdk.support.listen import free_port
from tests.cluster.agents import Cluster
from tests.runtime.mock_node import MockNode
from tests.waiting import wait_for

SIDE = 64
FRAMES = 60
CONSUMERS = ["offloading", "preview", "event images", "custom operator", "annotated video"]
PAIRS = list(itertools.combinations(CONSUMERS, 2))


@pytest.fixture(autouse=True)
def without_garbage_collector():
    gc.disable()
    yield
    gc.enable()


class Ring:
    """Feeds *node* from a ring that has three slots for its reader."""

    def __init__(self, stack, node):
        name = f"pytest.leases.{os.getpid()}"
        self.writer = stack.enter_context(RingWriter(name, slot_bytes=SIDE * SIDE, slots=4))
        self.reader = stack.enter_context(RingReader(name))
        self.held_frames = HeldFrames(8)
        self.node = node
        self.stale_views = []

    def feed(self, level):
        now = time.monotonic_ns()
        pixels = np.full(SIDE * SIDE, level, np.uint8)
        self.writer.publish(pixels, FrameProperties(SIDE, SIDE, PixelFormat.GRAY, SIDE, now, now))
        (frame,) = self.reader.take()
        lease = self.held_frames.keep(frame)
        view = view_of(frame, SIDE * SIDE)
        self.stale_views.append(view)
        self.node.pipeline.frame(
            FrameInfo(frame.sequence, 1, now, now, SIDE, SIDE), view, now, lease
        )
        lease.release()
        return lease


@edge.app(deadline="1h")
def people(camera):
    return camera.detect("any")


@pytest.fixture
def ring():
    with contextlib.ExitStack() as stack:
        yield Ring(stack, MockNode([people], size=(SIDE, SIDE), lossless=False))


def fail_to_complete(node):
    node.pipeline._runner._stored.keep = lambda *_: 1 / 0
    node.answer()


@pytest.mark.parametrize(
    ("end", "state"),
    [
        (MockNode.answer, "ok"),
        (lambda node: node.answer(dropped="queue"), "dropped"),
        (lambda node: node.pipeline.abandon(), "dropped"),
        (fail_to_complete, "failed"),
    ],
    ids=["result", "drop", "cancellation", "error"],
)
def test_a_slot_is_released_when_its_frame_ends_despite_stale_references(ring, end, state):
    for level in range(10):
        lease = ring.feed(level)
        assert lease.occupies_slot
        end(ring.node)
        assert not lease.occupies_slot

    assert [result.record.state for result in ring.node.results["people"]] == [state] * 10


def test_a_result_that_waits_for_an_older_one_keeps_its_pixels(ring):
    ring.node.pipeline.keep_pixels = True
    older, newer = ring.feed(1), ring.feed(2)

    ring.node.answer(1)
    assert newer.occupies_slot

    ring.node.answer(0)
    assert not older.occupies_slot
    assert not newer.occupies_slot


def test_frames_that_a_custom_operator_keeps_stay_intact():
    @edge.operator(version=1, state=list)
    def intact(kept, frame) -> edge.Measurement:
        kept.append((frame, frame.copy()))
        return edge.Measurement("kept", {"n": sum(np.array_equal(*pair) for pair in kept)})

    @edge.app
    def hoarder(camera):
        return {"intact": camera.apply(intact)}

    source = f"synthetic:?width={SIDE}&height={SIDE}&frames=60&pace=fast"
    with Node([hoarder], {"door": source}) as node:
        assert node.wait()

    assert node.summary().applications["hoarder"].cameras["door"].outputs["intact"]["n"] == 60


@pytest.fixture(scope="module")
def cluster(cards, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), cards.cells) as cluster:
        cluster.add("peer", fps=1, service_ms=1)
        cluster.start()
        yield cluster


def start_node(stack, consumers, cluster, card):
    @edge.operator(version=1, state=dict)
    def sometimes_fails(state, frame, tracks) -> edge.Measurement:
        state["calls"] = state.get("calls", 0) + 1
        if state["calls"] % 3 == 0:
            raise ValueError("every third frame")
        return edge.Measurement("brightness", {"mean": float(frame.mean())})

    @edge.app(deadline="60s")
    def app(camera):
        tracks = camera.detect(card, score=0.1).track(start=0.1, high=0.1)
        if "custom operator" in consumers:
            return {"tracks": tracks, "brightness": camera.apply(sometimes_fails, tracks)}
        return {"tracks": tracks}

    text = '[cameras.door]\nuri = "synthetic:?width=128&height=128&fps=60"\n'
    member = None
    if "offloading" in consumers:
        bundle = cluster.authority.add(f"node-{free_port()}").bundle
        text += (
            f'[cluster]\nbundle = "{bundle}"\nlisten = "127.0.0.1:{free_port()}"\n'
            f'seeds = ["127.0.0.1:{cluster.agents["peer"].port}"]\ndiscovery = false\n'
            '[node]\nbackends = ["coral"]\n'  # which cannot run the model
        )
        member = Member(parse_config(text).cluster, Credentials.load(bundle))
    node = Node([app], config=parse_config(text), member=member)

    if "annotated video" in consumers:
        FrameTap(every_frame=True).attach(node)
    if "event images" in consumers:
        node.publishes_images = lambda camera: True
        node.result_store.listeners.append(ActivityTracker(node.publishes_images).on_result)
    stack.enter_context(node)
    if "preview" in consumers:
        stack.callback(node.preview("door").close)
    return node


def count_frame_objects():
    kinds = ("FrameTask", "FrameView", "Request", "Outcome", "GroupCall", "_OutgoingGroup")
    return Counter(name for item in gc.get_objects() if (name := type(item).__name__) in kinds)


@pytest.mark.slow
@pytest.mark.parametrize("consumers", PAIRS, ids=" and ".join)
def test_two_consumers_of_frames_need_no_garbage_collector(consumers, cluster, cards):
    before = count_frame_objects()
    with contextlib.ExitStack() as stack:
        node = start_node(stack, consumers, cluster, cards.cells)
        counts = node.result_streams["app", "door"].channel.counts
        wait_for(lambda: counts.ok >= FRAMES, "results")

    assert node.inference.offloaded >= FRAMES * ("offloading" in consumers)
    assert max((count_frame_objects() - before).values(), default=0) < FRAMES / 6


@pytest.mark.slow
def test_failed_inferences_need_no_garbage_collector(cards, monkeypatch):
    before = count_frame_objects()
    with contextlib.ExitStack() as stack:
        node = start_node(stack, ["preview"], None, cards.cells)
        monkeypatch.setattr(LoadedModel, "infer", mock_failing_inference)
        counts = node.result_streams["app", "door"].channel.counts
        wait_for(lambda: counts.failed >= FRAMES, "failures")

    assert max((count_frame_objects() - before).values(), default=0) < FRAMES / 6


def mock_failing_inference(model, inputs, ready_ns=0):
    error = InferFailed("the inference failed")  # this variable and the traceback form a cycle
    raise error


def test_arrays_keep_a_closed_ring_mapped_and_a_released_slot_does_not():
    name = f"pytest.mapping.{os.getpid()}"
    with RingWriter(name, slot_bytes=4) as writer, RingReader(name) as reader:
        writer.publish(np.full(4, 7, np.uint8), FrameProperties(2, 2, PixelFormat.GRAY, 2, 0, 0))
        (frame,) = reader.take()

    frame.slot.release()
    assert frame.data.tolist() == [7] * 4

    frame.release()
    assert name not in Path("/proc/self/maps").read_text()
