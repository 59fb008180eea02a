"""Serves the connections of clients, which can request inference and feed their own cameras."""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from edgesdk.capture.client.inlet import ClientFrame
from edgesdk.capture.jpeg import JpegCheck
from edgesdk.core.ring import PixelFormat
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import EdgeError
from edgesdk.graph.regions.layout import Box
from edgesdk.integrations.clients import images
from edgesdk.integrations.clients.cameras import ClientCameras
from edgesdk.integrations.clients.client_queue import ClientQueue
from edgesdk.integrations.clients.models import ClientModels
from edgesdk.integrations.clients.protocol import NO_IMAGE, AnswerItem, Refusal, Status
from edgesdk.integrations.clients.quota import ClientQuota, connection_to_evict
from edgesdk.integrations.clients.session import ClientRequest, ClientSession
from edgesdk.integrations.detection import Answer, DetectionService
from edgesdk.runtime.execution.request import ImageRegion
from edgesdk.runtime.service import NodeService
from edgesdk.support.snapshot import ClientView
from edgesdk.support.verbs import Verb
from edgesdk.values import Classification, Detections

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.transport.connection import SecureConnection
    from edgesdk.cluster.transport.endpoint import Peer
    from edgesdk.models import ModelCard
    from edgesdk.models.preprocess import ResizedImage
    from edgesdk.runtime import Node

log = logging.getLogger(__name__)

# Separates a client's share from that of an application with the same name.
_PREFIX = "client/"
_RATE_WINDOW_S = 10.0
_STATUS_OF_REASON = {"busy": Status.BUSY, "loading": Status.LOADING}


class ClientServer(NodeService):
    """Runs the requests of clients through the balancer of *member*. Thread-safe.

    Each connection has a thread that reads, and each client one that decodes its images. So pings
    are answered at once, and a client with large images delays only its own.
    """

    def __init__(self, node: Node, member: Member) -> None:
        self._node = node
        self._member = member
        self._detection = DetectionService(node)
        self._models = ClientModels(node, member, self._detection)
        self._quota = ClientQuota(member.config.client_rate, time.monotonic_ns())
        self._lock = threading.Lock()
        self._sessions: list[ClientSession] = []
        self._queues: dict[str, ClientQueue] = {}
        self._cameras = ClientCameras(node, member, self._sessions.copy)
        self._jpeg_checks: defaultdict[str, JpegCheck] = defaultdict(images.new_jpeg_check)
        self._answer_times: dict[str, deque[float]] = {}
        # Bounds the memory of decoded images. With two, no client can occupy all.
        self._decoding = threading.Semaphore(max(2, os.cpu_count() or 1))
        self._closed = False

    def start(self) -> None:
        self._member.credentials.revocations.subscribe(self._on_revocations)
        self._member.transport.serve_client = self._serve
        self._member.clients = self.view
        self._cameras.start()

    def reload(self) -> None:
        """Does nothing: ``client_rate`` needs a restart."""

    def close(self) -> None:
        """Ends all connections, so that the clients repeat their requests elsewhere."""
        self._member.credentials.revocations.unsubscribe(self._on_revocations)
        self._models.close()
        self._cameras.close()
        with self._lock:
            self._closed = True
            sessions = list(self._sessions)
        for session in sessions:
            session.abort()

    def verbs(self) -> Mapping[str, Verb]:
        return self._cameras.verbs()

    def peer_joined(self, peer: Peer) -> None:
        self._cameras.connections_changed()

    def peer_left(self, peer: Peer) -> None:
        self._cameras.peer_left(peer)

    def view(self) -> tuple[ClientView, ...]:
        """Returns the clients that are connected, or have sent a request in the last hour."""
        views = {view.name.removeprefix(_PREFIX): view for view in self._detection.clients()}
        with self._lock:
            connections = Counter(session.client for session in self._sessions)
            rates = {name: len(self._recent_answers(name)) / _RATE_WINDOW_S for name in views}
        return tuple(
            replace(
                views.get(name) or ClientView(name=name),
                name=name,
                per_second=rates.get(name, 0.0),
                connections=connections[name],
            )
            for name in sorted({*views, *connections})
        )

    def _serve(self, connection: SecureConnection) -> None:
        session = ClientSession(connection, self._member, self)
        with self._lock:
            self._sessions.append(session)
            if session.client not in self._queues:
                self._queues[session.client] = ClientQueue()
            excess = connection_to_evict([session.client for session in self._sessions])
            evicted = None if excess is None else self._sessions[excess]
            if evicted is not None or self._closed:
                (evicted or session).abort()
        self._cameras.connections_changed()
        try:
            session.run()
        finally:
            with self._lock:
                self._sessions.remove(session)
                if all(other.client != session.client for other in self._sessions):
                    self._queues.pop(session.client).close()
            self._cameras.connections_changed()

    def _on_revocations(self) -> None:
        with self._lock:
            sessions = list(self._sessions)
        for session in sessions:
            session.send_revocations()

    def admit(self, request: ClientRequest) -> None:
        """See :class:`~edgesdk.integrations.clients.session.RequestHandler`."""
        with self._lock:
            self._quota.admit(request.client, request.image_bytes, time.monotonic_ns())

    def release(self, request: ClientRequest) -> None:
        with self._lock:
            self._quota.release(request.client, request.image_bytes)

    def count_refusal(self, request: ClientRequest, refusal: Refusal) -> None:
        reason = refusal.status.name.lower().replace("_", " ")
        self._detection.refuse(_PREFIX + request.client, reason)

    def submit(self, request: ClientRequest, image: bytes) -> None:
        # The camera must not wait for the inference of this request, or of earlier ones.
        if not request.is_only_for_camera and self._cameras.has_camera(request.client):
            with suppress(Refusal):  # the answer reports it
                self._cameras.feed(_frame_of(request, image))

        with self._lock:
            queue = self._queues[request.client]
        queue.submit(partial(self._run, queue, request, image))

    def _run(self, queue: ClientQueue, request: ClientRequest, image: bytes) -> None:
        try:
            if request.is_only_for_camera:
                self._feed_camera(request, image)
                return
            card = self._await_turn(queue, request)
            try:
                self._infer(queue, request, card, image)
            except Exception:
                queue.end_turn()
                raise
        except Refusal as refusal:
            request.session.refuse(request, refusal)
        except Exception as error:
            if not isinstance(error, EdgeError):
                log.exception("a request of the client %s failed", request.client)
            request.session.refuse(request, Refusal(Status.FAILED, f"the request failed: {error}"))

    def _feed_camera(self, request: ClientRequest, image: bytes) -> None:
        """Answers a request that is only for the client's camera. Raises Refusal."""
        client = request.client
        if not self._cameras.has_camera(client):
            message = (
                f'no node runs a camera with uri = "client:{client}"; add one, or name a model'
            )
            raise Refusal(Status.NO_CAMERA, message)
        frame = _frame_of(request, image)
        if image:
            with self._decoding:
                images.check_whole(request.header, image, self._jpeg_checks[client])
        elif not self._cameras.has_camera(client, for_lists=True):
            message = "the camera's node runs release 0.10, which takes no detections; upgrade it"
            raise Refusal(Status.NO_CAMERA, message)

        if not self._cameras.feed(frame):
            raise Refusal(Status.LATE, "the camera has a newer frame already, or no room for this")
        self._detection.count_answer(_PREFIX + client)
        with self._lock:
            self._recent_answers(client).append(time.monotonic())
        request.session.answer(request, Status.OK, size=(frame.width, frame.height))

    def _await_turn(self, queue: ClientQueue, request: ClientRequest) -> ModelCard:
        """Returns the model of *request* once it may run. Raises Refusal."""
        threshold = request.header.threshold
        if not 0 <= threshold <= 1:
            raise Refusal(Status.INVALID, f"the threshold is {threshold:g}; expected 0 to 1")
        card = self._models.card(request.model, request.client)
        if request.options.has_regions and card.task != "detect":
            raise Refusal(Status.INVALID, f"regions need a detector, but {card.name} classifies")
        # The other half of its time remains for running it, here or on another node.
        if queue.take_turn((request.arrived_ns + request.deadline_ns) // 2):
            return card
        if self._node.model_manager.ready_ns(card.digest) is not None:
            raise Refusal(Status.LOADING, "the model is loading")
        raise Refusal(Status.BUSY, "the client's earlier requests are still running")

    def _infer(
        self, queue: ClientQueue, request: ClientRequest, card: ModelCard, data: bytes
    ) -> None:
        with self._decoding:
            if not request.session.is_open or time.monotonic_ns() >= request.deadline_ns:
                raise Refusal(Status.LATE, "the deadline passed before the image was decoded")
            images.check_whole(request.header, data, self._jpeg_checks[request.client])
            pixels = images.decode_image(request.header, data)
            image: ImageRegion | ResizedImage = ImageRegion(pixels, "BGR")
            regions = None
            if request.options.has_regions:
                regions = partial(images.choose_regions, request.options)
            elif not isinstance(pixels, YuvImage):
                image = self._detection.shrink(card, ImageRegion(pixels, "BGR"))
        area = 0, 0, pixels.shape[1], pixels.shape[0]

        def done(answer: Answer) -> None:
            queue.end_turn()
            self._on_answer(request, area, answer)

        self._detection.detect(
            card,
            image,
            client=_PREFIX + request.client,
            deadline_ns=request.deadline_ns,
            done=done,
            score=request.header.threshold or None,
            regions=regions,
        )

    def _on_answer(self, request: ClientRequest, area: Box, answer: Answer) -> None:
        if answer.detections is None:
            status = _STATUS_OF_REASON.get(answer.reason, Status.FAILED)
            request.session.answer(request, status, answer.message)
            return
        with self._lock:
            self._recent_answers(request.client).append(time.monotonic())
        results = _results(answer.detections, area)
        above = [result for result in results if result.score >= request.header.threshold]
        if all(math.isfinite(number) for item in above for number in (item.score, *item.box)):
            request.session.answer(request, Status.OK, results=above, size=area[2:])
        else:
            request.session.answer(request, Status.FAILED, "the model's output is not finite")

    def _recent_answers(self, client: str) -> deque[float]:
        """Returns the times of the answers within the window. The caller holds the lock."""
        times = self._answer_times.setdefault(client, deque())
        while times and times[0] < time.monotonic() - _RATE_WINDOW_S:
            times.popleft()
        return times


def _frame_of(request: ClientRequest, image: bytes) -> ClientFrame:
    """Raises Refusal if the image's header or a size is invalid."""
    detections = request.options.detections
    has_only_list = request.header.format == NO_IMAGE and not image and not request.model
    if detections is not None and has_only_list:
        width, height = detections.size
    else:
        width, height = images.stated_size(request.header, image)
    return ClientFrame(
        client=request.client,
        request_id=request.header.id,
        format=PixelFormat(request.header.format) if image else PixelFormat.GRAY,
        data=image,
        capture_ns=request.capture_ns,
        deadline_ns=request.deadline_ns,
        client_capture_ns=request.options.capture_ns,
        width=width,
        height=height,
        colour_space=request.header.colour_space,
        colour_range=request.header.colour_range,
        detections=None if detections is None else images.sized_list(detections, (width, height)),
    )


def _results(value: Detections | Classification, area: Box) -> list[AnswerItem]:
    """Lists the detections, or the classes with the image's *area* as their box."""
    if isinstance(value, Classification):
        boxes = [area] * len(value.labels)
        return list(map(AnswerItem, value.scores, boxes, value.label_ids, value.labels))
    columns = value.scores.tolist(), value.boxes.tolist(), value.label_ids.tolist(), value.labels
    return list(map(AnswerItem, *columns))
