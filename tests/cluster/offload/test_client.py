"""What a node does about its own groups: whom they are offered to, when they are encoded, and how
those end that no peer could do."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.balance import DropGroup, FrameGroup, SendGroup
from edgesdk.cluster.offload.client import OffloadClient
from edgesdk.cluster.offload.codec import OutgoingImage, OutgoingPlanes, execution_key, model_key
from edgesdk.cluster.offload.node_scheduler import NodeScheduler
from edgesdk.cluster.offload.priority_worker import Priority, PriorityWorker
from edgesdk.cluster.transport.endpoint import CallFailure
from edgesdk.config import CameraConfig
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import PeerFailed
from edgesdk.graph import compile_applications
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.models import load_card
from edgesdk.runtime.execution.operator_threads import UserOperatorRunner
from edgesdk.runtime.execution.request import ImageRegion, OperatorCall, Outcome, Request, Terms
from edgesdk.runtime.models.loaded_model import KnownModel
from edgesdk.runtime.models.session import ModelLoader
from edgesdk.runtime.privacy import CameraPrivacy
from edgesdk.runtime.user_operators import OperatorRegistry, RemoteOperator
from tests.waiting import LONGER_THAN_PATIENCE, PATIENCE, wait_for

FAR = 1 << 62
PIXELS = np.zeros((48, 64, 3), np.uint8)


class Origin:
    """An OffloadClient whose deliveries all end in *failure*; *executors* are what the node has."""

    def __init__(
        self,
        failure: Any = "unsendable",
        *,
        executors: Sequence[Any] = (),
        own: Callable[[], Any] = tuple,
    ) -> None:
        self.local = NodeScheduler(lambda: executors, own)
        self.local.refresh()
        self.told: list[Outcome] = []
        self.own_faults: list[bool] = []
        way: Any = SimpleNamespace(
            deliver=lambda *_, done, **__: (
                done(CallFailure(failure, "ort: broken", sent=True))
                or SimpleNamespace(cancel=lambda: None)
            )
        )
        events: Any = SimpleNamespace(
            ready=lambda group: True,
            failed=lambda group, own_fault: self.own_faults.append(own_fault),
        )
        peer: Any = lambda number: SimpleNamespace(node_id="peer", site="annex")  # noqa: E731
        self.client = OffloadClient(self.local, way, events, report=self.told.extend, peer=peer)

    def ask(self, model: Any, picture: Any, at: int = 1, **said: Any) -> tuple[FrameGroup, Request]:
        terms = Terms("cam", "app", frozenset({"app"}), 1.0, "00", **said)
        request = Request(-1, model, [picture], FAR, lambda _: None, captured_ns=at, terms=terms)
        if not terms.interactive:
            self.client.hold(request)
        return self.client.register([request]), request

    def send(self, group: FrameGroup) -> str:
        """Sends *group* to a peer; returns what became of it."""
        before = self.client.counts.failures[7].copy()
        send = self.client.apply(SendGroup(group, 7, b"t" * 16, FAR, FAR))
        assert send is not None
        send()
        wait_for(lambda: len(self.own_faults) > before.total(), "the verdict")
        (reason,) = self.client.counts.failures[7] - before
        return reason

    def drop(self, group: FrameGroup) -> None:
        drop = self.client.apply(DropGroup(group, "deadline"))
        assert drop is not None
        drop()


@pytest.mark.parametrize("reason", ["failed", "deadline"])
def test_a_model_that_broke_on_a_peer_is_a_failure_of_that_peer(cards: Any, reason: str) -> None:
    origin = Origin(reason)
    group, request = origin.ask(KnownModel.of(load_card(cards.cells)), ImageRegion(PIXELS, "BGR"))
    assert origin.send(group) == reason
    origin.drop(group)
    (outcome,) = origin.told
    assert outcome.request is request
    if reason == "failed":
        assert isinstance(outcome.error, PeerFailed)
        assert f"{outcome.error.node}: {outcome.error}" == "peer: ort: broken"
    else:
        assert outcome.dropped == "deadline"
    origin.client.close()


@pytest.mark.parametrize(
    ("frames", "reason"), [("node", "private"), ("site", "private"), ("cluster", "deadline")]
)
def test_a_waiting_group_follows_a_reload_of_its_cameras_setting(cards, frames, reason):
    privacy, origin = CameraPrivacy("main"), Origin("deadline")
    privacy.apply({"cam": CameraConfig(uri="synthetic:")})
    model = KnownModel.of(load_card(cards.cells))
    group, _ = origin.ask(model, ImageRegion(PIXELS, "BGR"), privacy=privacy)
    privacy.apply({"cam": CameraConfig(uri="synthetic:", frames=frames)})
    assert origin.send(group) == reason
    origin.client.close()


def test_exact_groups_request_the_local_variant_and_stay_local_if_it_is_unknown(
    cards: Any,
) -> None:
    sessions = ModelLoader(threads=1)
    resident = sessions.load(load_card(cards.colours))
    wanted = KnownModel.of(load_card(cards.cells))
    picture = ImageRegion(PIXELS, "BGR")
    executor = SimpleNamespace(models=lambda: [resident])
    group, _ = Origin(executors=[executor]).ask(wanted, picture, exact=True)
    assert group.reach == "cluster"
    assert group.variant == execution_key(sessions.load(wanted.card).execution())
    group, _ = Origin().ask(wanted, picture, exact=True)
    assert (group.variant, group.reach) == (0, "node")


@edge.operator(version=1)
def look(pixels: Any, other: Any) -> edge.Measurement:
    return edge.Measurement("look", {})


@edge.app(deadline="1s")
def looking(camera: edge.Camera) -> dict[str, object]:
    return {"look": camera.apply(look, camera)}


class OperatorOrigin(Origin):
    """A node with one operator of a user's."""

    def __init__(self) -> None:
        plan = compile_applications([(looking, "cam")], lambda reference: None)  # type: ignore[arg-type,return-value]
        runner = UserOperatorRunner(lambda calls: None)
        self.registry = OperatorRegistry(runner, lambda outcomes: None)
        self.registry.add([plan])
        (found,) = (self.registry.find(key) for key in self.registry.ids)
        assert isinstance(found, RemoteOperator)
        self.operator, self.key = found, model_key(found.digest)
        super().__init__(own=lambda: self.registry.executors.values())

    def call(self, *values: Any, **said: Any) -> FrameGroup:
        call = OperatorCall(values, FrameInfo(1, 1, 0, 0, 64, 48))
        return self.ask(self.operator, call, **said)[0]


@pytest.fixture
def operators() -> Iterator[OperatorOrigin]:
    made = OperatorOrigin()
    yield made
    made.client.close()
    made.registry.stop()


def test_an_operator_is_announced_with_the_models_by_its_id_prefix(
    operators: OperatorOrigin,
) -> None:
    local, key = operators.local, operators.key
    assert (local.residents(), local.installed()) == ([], [key])
    assert local.executor_number(key) != local.executor_number(1) == 0
    assert local.variant(key) != 0
    assert local.names([key]) == ["look"]
    before = local.cost_ns(key, 1)
    assert before > 0
    local.reconsider(key, 1, before * 2)
    assert local.cost_ns(key, 1) == before
    # An estimate beyond the deadline comes down as calls are given up.
    local.reconsider(key, 1, before // 2)
    assert local.cost_ns(key, 1) == before * 7 // 8


def test_a_call_is_offered_as_far_as_its_frame_may_go(operators: OperatorOrigin) -> None:
    view = FrameView(PIXELS)
    assert operators.call(view, view).reach == "cluster"
    assert operators.call(view, view, reach="site").reach == "site"
    assert operators.call(view, view, reach="node").reach == "node"
    group = operators.call(view, view, exact=True)
    assert (group.items, group.model) == (1, operators.key)
    assert group.variant == operators.local.variant(group.model) != 0
    assert group.payload_bytes >= 2 * PIXELS.nbytes
    large = FrameView(np.zeros((2160, 3840, 3), np.uint8))
    assert operators.call(large, 1).reach == "cluster"
    assert operators.call(large, 1, exact=True).reach == "node", "too large to travel"
    assert operators.call(large, large, 1, large).reach == "node"


@pytest.mark.parametrize("argument", [object(), 1])
def test_an_untransportable_call_or_result_keeps_later_calls_local(
    operators: OperatorOrigin, argument: Any
) -> None:
    group = operators.call(FrameView(PIXELS), argument)
    assert operators.send(group) == "unsendable"
    assert operators.call(FrameView(PIXELS), 1).reach == "node"


def test_awaited_work_goes_before_speculative_work() -> None:
    worker = PriorityWorker("test")
    begun, go, over = threading.Event(), threading.Event(), threading.Event()
    done: list[str] = []

    def first() -> None:
        begun.set()
        go.wait(LONGER_THAN_PATIENCE)
        raise RuntimeError("work that breaks does not stop the rest")

    worker.submit(Priority.SPECULATIVE, first)
    assert begun.wait(PATIENCE)
    worker.submit(Priority.SPECULATIVE, lambda: done.append("ahead"))
    worker.submit(Priority.SPECULATIVE, over.set)
    worker.submit(Priority.DETACH, lambda: done.append("detach"))
    worker.submit(Priority.SEND, lambda: done.append("one"))
    worker.submit(Priority.SEND, lambda: done.append("two"))
    go.set()
    assert over.wait(PATIENCE)
    assert done == ["one", "two", "detach", "ahead"]
    worker.close()


@pytest.mark.parametrize(
    ("reason", "own_fault"), [("delayed", True), ("overflow", True), ("token", False)]
)
def test_only_the_peers_failures_are_held_against_it(cards: Any, reason: str, own_fault) -> None:
    origin = Origin(reason)
    group, _ = origin.ask(KnownModel.of(load_card(cards.cells)), ImageRegion(PIXELS, "BGR"))
    assert origin.send(group) == reason
    assert origin.own_faults == [own_fault]
    origin.client.close()


@pytest.mark.parametrize(("reason", "lost"), [("unreachable", 1), ("busy", 0), ("failed", 0)])
def test_a_refusal_is_not_held_against_the_network(cards: Any, reason: str, lost: int) -> None:
    origin = Origin(reason)
    group, _ = origin.ask(KnownModel.of(load_card(cards.cells)), ImageRegion(PIXELS, "BGR"))
    origin.send(group)
    assert origin.client.counts.lost[7] == lost
    origin.client.close()


def settle(origin: Origin) -> None:
    """Returns once the client's worker has nothing left to do."""
    settled = threading.Event()
    origin.client._worker.submit(Priority.SPECULATIVE, settled.set)
    assert settled.wait(PATIENCE)


@pytest.mark.parametrize(("is_large", "min_quality"), [(True, 50), (False, 95)])
def test_only_compressed_images_can_have_a_lower_quality(cards, is_large, min_quality):
    origin = Origin()
    model = KnownModel.of(load_card(cards.large_cells if is_large else cards.cells))
    group, _ = origin.ask(model, ImageRegion(PIXELS, "BGR"))
    assert group.min_quality == min_quality
    origin.client.close()


def test_an_image_that_was_encoded_ahead_is_encoded_again_for_another_quality(cards):
    origin = Origin("deadline")
    model = KnownModel.of(load_card(cards.large_cells))
    noise = np.random.default_rng(1).integers(0, 256, PIXELS.shape, np.uint8)
    group, request = origin.ask(model, ImageRegion(noise, "BGR"), interactive=True)
    origin.client.prepare(group)
    settle(origin)
    _, full_quality_jpeg = request.images[0].encoded

    origin.client.apply(SendGroup(group, 7, b"t" * 16, FAR, FAR, quality=70))()
    settle(origin)
    assert 0 < origin.client.counts.bytes < len(full_quality_jpeg) / 2
    assert origin.client.counts.jpeg_quality == {7: 70}
    origin.client.close()


def test_a_clients_image_is_encoded_during_its_offer_unless_peers_have_no_room(cards: Any) -> None:
    origin, model = Origin(), KnownModel.of(load_card(cards.cells))

    def offer() -> tuple[FrameGroup, Request]:
        group, request = origin.ask(model, ImageRegion(PIXELS, "BGR"), interactive=True)
        origin.client.prepare(group)
        settle(origin)
        return group, request

    assert offer()[1].images[0].encoded is not None
    for _ in range(5):
        origin.drop(offer()[0])
    assert isinstance(offer()[1].images[0], ImageRegion)
    origin.client.close()


def test_waiting_frames_are_not_converted_until_the_ring_needs_their_slots(cards: Any) -> None:
    origin, model = Origin(), KnownModel.of(load_card(cards.cells))
    requests = []
    for at in range(1, 6):
        group, request = origin.ask(model, ImageRegion(PIXELS, "BGR"), at)
        origin.client.prepare(group)
        if at == 2:
            origin.drop(group)
        origin.client.free_ring(("cam", "00"), 3)
        requests.append(request)
    settle(origin)
    oldest, *others = (request.images[0] for request in requests)
    assert isinstance(oldest, OutgoingImage)
    assert oldest.encoded is None
    assert all(isinstance(image, ImageRegion) for image in others)
    origin.client.close()


@pytest.mark.parametrize("exact", [False, True])
def test_a_yuv_frame_is_encoded_from_its_planes_unless_results_are_exact(
    cards: Any, exact: bool
) -> None:
    origin, model = Origin("lost"), KnownModel.of(load_card(cards.large_cells))
    frame = YuvImage.from_buffer(np.full(64 * 48 * 3 // 2, 128, np.uint8), 64, 48, 64)
    group, request = origin.ask(model, ImageRegion(frame, "BGR"), exact=exact)
    assert origin.send(group) == "lost"
    assert isinstance(request.images[0], OutgoingImage if exact else OutgoingPlanes)
    # The frame can still run here after the peer has failed.
    (again,), (original,) = map(model.codec.shrink, (request.images, [(frame, "BGR", None)]))
    assert again.geometry == original.geometry
    assert np.abs(again.image.astype(int) - original.image).max() <= (0 if exact else 1)
    origin.client.close()
