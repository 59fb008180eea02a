"""A server for Frigate's ``zmq`` detector.

A REQ socket sends a request and waits 200 ms by default. A late response causes a new handshake of
up to 30 s, and a response of the wrong shape crashes Frigate. The server therefore responds in time
and in the right shape. The protocol has no error responses, so a failure is sent as an empty
result, and its cause is counted and logged.
"""

from __future__ import annotations

import contextlib
import heapq
import logging
import select
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any
from uuid import uuid4

import msgspec

from edgesdk.errors import EdgeError, UsageError
from edgesdk.integrations.frigate.bindings import REGISTRY_SUFFIX, ModelBinding, ModelBindings
from edgesdk.integrations.frigate.cards import InputForm, usual_scale
from edgesdk.integrations.frigate.models import MAX_MODEL_BYTES, FrigateModels
from edgesdk.integrations.frigate.protocol import (
    EMPTY_RESPONSE,
    RequestHeader,
    form_of,
    image_of,
    read_header,
    read_tensor,
    rows_of,
    scale_of,
)
from edgesdk.integrations.frigate.unix_socket import restrict_socket, socket_file
from edgesdk.support.background import BackgroundLoop

if TYPE_CHECKING:
    from edgesdk.integrations.detection import Answer, DetectionService


log = logging.getLogger(__name__)

ANSWER_S = 0.185
"""Frigate's default ``request_timeout_ms``, minus the time to deliver a response."""
# libzmq's constants as integers: pyzmq's enums take a tenth of a request's CPU time.
_FD = 14
_EVENTS = 15
_POLLIN = 1
_DONTWAIT = 1
_SNDMORE = 2
_LOG_INTERVAL_NS = 60_000_000_000
_UNKNOWN_MODEL_NS = 2_000_000_000  # doubled until it exceeds the client's request_timeout_ms
_MAX_DOUBLINGS = 9
_PROBE_S = 30
_CARD_WAIT_S = 0.03  # enough to look up a card that exists, and short for the other clients
_MONITOR_EVENT = struct.Struct("=HI")  # its type and a file descriptor

_ClientKey = tuple[int, bytes]
"""The index of a listening socket, and ZeroMQ's routing id of a client on it."""


@dataclass(slots=True)
class _Client:
    """One REQ socket, which has at most one outstanding request."""

    binding: ModelBinding
    descriptor: int
    answered_ns: int = 0
    waiting: int = 0  # the outstanding request's number; 0 for none
    delays: int = 0  # responses that were delayed to force a handshake, in vain
    scale: int = 0  # what its floats were divided by, 1 or 255; 0 until an image reveals it

    @property
    def name(self) -> str:
        return self.binding.client


class FrigateServer:
    """Serves Frigate's requests from a dedicated thread.

    Args:
        service: Runs the detections.
        models: Stores the uploads.
        endpoints: ZeroMQ addresses, such as ``tcp://127.0.0.1:5555`` or
            ``ipc:///tmp/cache/zmq_detector``.
        answer_s: The seconds after a request at which an empty response is sent. It must be less
            than the client's ``request_timeout_ms``.
        record: The file that remembers the detectors across restarts; by default in the cache.
        users: The ids of further users who may connect to an ``ipc://`` socket.
    """

    def __init__(
        self,
        service: DetectionService,
        models: FrigateModels,
        endpoints: Sequence[str],
        *,
        answer_s: float = ANSWER_S,
        record: Path | None = None,
        users: Sequence[int] = (),
    ) -> None:
        self._service = service
        self._users = users
        record = record or models.registry.cache / "frigate-detectors.json"
        self._bindings = ModelBindings(service, models, record)
        self._endpoints = list(endpoints)
        self._answer_ns = round(answer_s * 1e9)
        self._clients: dict[_ClientKey, _Client] = {}
        self._deadlines: list[tuple[int, int, _ClientKey]] = []  # a heap: time, request number, key
        self._numbers = count(1)
        self._finished: deque[Callable[[], object]] = deque()
        self._logged_ns: dict[str, int] = {}
        self._wake_sender, self._wake_receiver = socket.socketpair()
        self._wake_sender.setblocking(False)
        self._wake_receiver.setblocking(False)
        self._lock = threading.Lock()  # guards the sockets and the clients
        self._sockets: list[Any] = []
        self._monitors: list[Any] = []
        self._descriptors: set[int] = set()  # of the open connections
        self._empty_ns: dict[int, int] = {}  # by socket: the last time its queue was empty
        # Waiting on the sockets' descriptors, not in ZeroMQ, leaves the sockets to other threads.
        self._poller = select.poll()
        self._poller.register(self._wake_receiver, select.POLLIN)
        self._monitor_descriptors: set[int] = set()
        self._has_connection_events = True
        self._loop = BackgroundLoop("Frigate server", self._serve, 0.0, on_stop=self._stop_serving)

    def start(self) -> None:
        """Starts listening. Raises UsageError if an endpoint is in use or invalid."""
        import zmq

        context: Any = zmq.Context.instance()
        for endpoint in self._endpoints:
            router = context.socket(zmq.ROUTER)
            router.setsockopt(zmq.LINGER, 0)
            router.setsockopt(zmq.ROUTER_MANDATORY, 1)  # sending to a disconnected client raises
            router.setsockopt(zmq.MAXMSGSIZE, MAX_MODEL_BYTES)
            router.setsockopt(zmq.RCVHWM, 64)
            # Without probes, the connections of an NVR that has lost power would stay for ever.
            router.setsockopt(zmq.TCP_KEEPALIVE, 1)
            router.setsockopt(zmq.TCP_KEEPALIVE_IDLE, _PROBE_S)
            router.setsockopt(zmq.TCP_KEEPALIVE_INTVL, _PROBE_S)
            self._sockets.append(router)
            events = zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED
            self._monitors.append(router.get_monitor_socket(events, f"inproc://{uuid4()}"))

            try:
                file = socket_file(endpoint)
                router.bind(endpoint)
                if file is not None:
                    restrict_socket(file, self._users)
            except (zmq.ZMQError, OSError) as error:
                self._close_sockets()
                raise UsageError(
                    f"cannot listen for Frigate on {endpoint}: {error.strerror or error}; "
                    "stop the program that uses it, or choose another address with --frigate"
                ) from None

        self._monitor_descriptors = {monitor.get(_FD) for monitor in self._monitors}
        for zmq_socket in (*self._monitors, *self._sockets):
            self._poller.register(zmq_socket.get(_FD), select.POLLIN)
        self._empty_ns = dict.fromkeys(range(len(self._sockets)), time.monotonic_ns())
        self._bindings.start()
        self._loop.start()

    def close(self) -> None:
        self._loop.stop()
        self._bindings.close()
        self._wake_thread()
        self._loop.join(2)

    def _finish(self, work: Callable[[], object]) -> None:
        """Runs *work* with the lock: at once if it is free, and otherwise on the server's thread.
        Thread-safe."""
        if not self._lock.acquire(blocking=False):
            self._finished.append(work)
            self._wake_thread()
            return
        try:
            if self._sockets:
                work()
            # Sending may have consumed the signal of a request that the server's thread waits for.
            if any([router.get(_EVENTS) & _POLLIN for router in self._sockets]):  # noqa: C419
                self._wake_thread()
        finally:
            self._lock.release()

    def _wake_thread(self) -> None:
        with contextlib.suppress(OSError):  # already awake, or closed
            self._wake_sender.send(b"\0")

    def _close_sockets(self) -> None:
        for router, monitor in zip(self._sockets, self._monitors, strict=True):
            router.disable_monitor()  # an event without a receiver would block ZeroMQ's thread
            monitor.close(linger=0)
            router.close(linger=0)
        self._sockets.clear()
        self._monitors.clear()

    def _serve(self) -> None:
        """Does all that is due, and then waits for the next event."""
        self._bindings.confirm_overdue()
        with self._lock:
            if self._has_connection_events:
                self._follow_connections()
            while self._serve_sockets() and not self._loop.is_stopped:
                pass
            timeout_ms = self._poll_timeout_ms()

        ready = {descriptor for descriptor, _ in self._poller.poll(timeout_ms)}
        self._has_connection_events = not ready.isdisjoint(self._monitor_descriptors)
        if self._wake_receiver.fileno() in ready:
            self._wake_receiver.recv(4096)
        self._empty_ns = dict.fromkeys(self._empty_ns, time.monotonic_ns())

    def _stop_serving(self) -> None:
        with self._lock:
            self._close_sockets()

    def _serve_sockets(self) -> bool:
        """Sends what is due and reads one request per socket. Returns False if there was nothing
        to do, and only then is it safe to wait on the descriptors."""
        has_worked = False
        for socket_index, router in enumerate(self._sockets):
            # Send due responses first: reading the next request is slow on a busy machine.
            while self._finished:
                self._finished.popleft()()
                has_worked = True
            has_worked |= self._send_overdue()
            if router.get(_EVENTS) & _POLLIN:
                self._receive(socket_index, router)
                has_worked = True
            else:
                self._empty_ns[socket_index] = time.monotonic_ns()
        return has_worked

    def _poll_timeout_ms(self) -> int:
        while self._deadlines:
            deadline_ns, number, client_key = self._deadlines[0]
            if self._is_unanswered(number, client_key):
                remaining_ns = deadline_ns - time.monotonic_ns()
                return max(0, -(-remaining_ns // 1_000_000))  # rounded up
            heapq.heappop(self._deadlines)  # it would only cause a needless wake-up
        return 1000

    def _is_unanswered(self, number: int, client_key: _ClientKey) -> bool:
        return client_key in self._clients and self._clients[client_key].waiting == number

    def _receive(self, socket_index: int, router: Any) -> None:
        import zmq

        try:
            frames = [router.recv(_DONTWAIT, copy=False)]
            while frames[-1].more:
                frames.append(router.recv(_DONTWAIT, copy=False))
        except zmq.Again:
            return

        client_key = socket_index, bytes(frames[0].buffer)
        try:
            if client_key not in self._clients:
                self._admit(client_key, frames[-1].get(zmq.SRCFD))
            # The routing id and an empty delimiter precede the message.
            message = [frame.buffer for frame in frames[2:]]
            self._handle_message(client_key, self._clients[client_key], message)
        except Exception:
            # Even after a bug, this client needs a response and the others must be served.
            log.exception("internal error while handling a request from Frigate")
            self._reply(client_key, EMPTY_RESPONSE)

    def _admit(self, client_key: _ClientKey, descriptor: int) -> None:
        self._follow_connections()  # the descriptor and the name may be those of a closed one
        binding = self._bindings.open(self._free_name(client_key))
        self._clients[client_key] = _Client(binding, descriptor)

    def _free_name(self, client_key: _ClientKey) -> str:
        used_names = {client.name for other, client in self._clients.items() if other != client_key}
        return next(name for n in count(1) if (name := f"frigate/{n}") not in used_names)

    def _follow_connections(self) -> None:
        """Counts the open connections, and forgets the clients of closed ones."""
        import zmq

        for monitor in self._monitors:
            while monitor.get(_EVENTS) & _POLLIN:
                event, descriptor = _MONITOR_EVENT.unpack(monitor.recv_multipart()[0])
                if event == zmq.EVENT_ACCEPTED:
                    self._descriptors.add(descriptor)
                else:
                    self._descriptors.discard(descriptor)
                    for client_key, client in list(self._clients.items()):
                        if client.descriptor == descriptor:
                            self._forget(client_key)
        self._bindings.connections = len(self._descriptors)

    def _forget(self, client_key: _ClientKey) -> None:
        if (client := self._clients.pop(client_key, None)) is not None:
            self._bindings.release(client.binding)

    def _handle_message(
        self, client_key: _ClientKey, client: _Client, frames: Sequence[memoryview]
    ) -> None:
        try:
            header = read_header(frames)
        except UsageError as error:
            self._refuse(client_key, client, "malformed", str(error))
            return
        if not (header.model_request or header.model_data):
            # The request may have been queued, and the client's timeout is already running.
            earliest_arrival_ns = max(self._empty_ns[client_key[0]], client.answered_ns)
            self._detect(client_key, client, header, frames, earliest_arrival_ns + self._answer_ns)
            return

        binding = client.binding
        binding.name = header.model_name
        client.scale = 0
        if header.model_data:
            # After a timeout, the detector's previous connection may have closed only just now.
            binding.client = self._free_name(client_key)
            data = bytes(frames[1]) if len(frames) > 1 else b""
            self._bindings.upload(binding, data, partial(self._confirm, client_key, "model_saved"))
        elif binding.name.endswith(REGISTRY_SUFFIX):
            self._bindings.select(binding, partial(self._confirm, client_key, "model_available"))
        else:
            now_s = time.monotonic()
            binding.detector = None
            binding.handshake_s = now_s
            self._reply(client_key, _handshake_reply("model_available", False))

    def _confirm(self, client_key: _ClientKey, field: str, loaded: bool) -> None:
        """Ends a handshake. Thread-safe."""
        self._finish(partial(self._reply, client_key, _handshake_reply(field, loaded)))

    def _refuse(self, client_key: _ClientKey, client: _Client, reason: str, message: str) -> None:
        self._service.refuse(client.name, reason)
        self._log_throttled(message, message)
        self._reply(client_key, EMPTY_RESPONSE)

    def _detect(
        self,
        client_key: _ClientKey,
        client: _Client,
        header: RequestHeader,
        frames: Sequence[memoryview],
        deadline_ns: int,
    ) -> None:
        binding = client.binding
        if deadline_ns <= time.monotonic_ns():
            message = (
                "Frigate received an empty response: this machine was too busy to read its request"
            )
            self._refuse(client_key, client, "busy", message)
            return

        try:
            tensor = read_tensor(header, frames)
        except UsageError as error:
            self._refuse(client_key, client, "malformed", str(error))
            return
        if not client.scale and tensor.dtype.kind == "f":
            client.scale = scale_of(tensor)
        form = form_of(header, tensor, client.scale or _assumed_scale(binding, header))

        if not binding.name and not self._bindings.resume(binding, form):
            self._force_handshake(client_key, client)
            return
        if binding.refusal or binding.handshake_s:
            message = binding.refusal or f"Frigate has not uploaded {binding.name}; restart Frigate"
            self._refuse(client_key, client, "failed" if binding.refusal else "no model", message)
            return

        try:
            card = self._bindings.card(binding, form, _CARD_WAIT_S)
        except EdgeError as error:
            self._refuse(client_key, client, "failed", str(error))
            return
        if card is None:
            message = f"Frigate received an empty response: {binding.name} is being loaded"
            self._refuse(client_key, client, "loading", message)
            return

        self._service.detect(
            card,
            image_of(tensor, form, card),
            client=client.name,
            deadline_ns=deadline_ns,
            done=partial(
                self._on_done, client_key, self._expect(client_key, client, deadline_ns), form
            ),
        )

    def _expect(self, client_key: _ClientKey, client: _Client, deadline_ns: int) -> int:
        """Schedules the empty response for a request, and returns the request's number."""
        number = next(self._numbers)
        client.waiting = number
        heapq.heappush(self._deadlines, (deadline_ns, number, client_key))
        return number

    def _force_handshake(self, client_key: _ClientKey, client: _Client) -> None:
        """Responds too late to a detector whose model is unknown. Only a timeout makes Frigate
        repeat the handshake."""
        self._service.refuse(client.name, "no model")
        self._log_throttled(
            "no model", "the model of a Frigate detector is unknown; waiting for its upload"
        )
        self._expect(client_key, client, time.monotonic_ns() + (_UNKNOWN_MODEL_NS << client.delays))
        client.delays = min(client.delays + 1, _MAX_DOUBLINGS)

    def _on_done(
        self, client_key: _ClientKey, number: int, form: InputForm, answer: Answer
    ) -> None:
        """Runs in one of the node's threads."""
        if answer.detections is None:
            self._log_throttled(
                answer.reason, f"Frigate received an empty response: {answer.message}"
            )
        self._finish(partial(self._answer, client_key, number, rows_of(answer, form)))

    def _answer(self, client_key: _ClientKey, number: int, rows: bytes) -> bool:
        """Responds to request *number*. Returns False if it was already answered."""
        if not self._is_unanswered(number, client_key):
            return False
        self._clients[client_key].waiting = 0
        self._reply(client_key, rows)
        return True

    def _send_overdue(self) -> bool:
        has_sent = False
        while self._deadlines and self._deadlines[0][0] <= time.monotonic_ns():
            _, number, client_key = heapq.heappop(self._deadlines)
            is_bound = (
                client_key in self._clients
                and self._clients[client_key].binding.detector is not None
            )
            if self._answer(client_key, number, EMPTY_RESPONSE):
                has_sent = True
                if is_bound:
                    message = "Frigate received an empty response: no node finished in time"
                    self._log_throttled("late", message)
        return has_sent

    def _reply(self, client_key: _ClientKey, body: bytes) -> None:
        import zmq

        if client_key in self._clients:
            self._clients[client_key].answered_ns = time.monotonic_ns()
        try:
            socket_index, routing_id = client_key
            router = self._sockets[socket_index]
            router.send(routing_id, _DONTWAIT | _SNDMORE)
            router.send(b"", _DONTWAIT | _SNDMORE)
            router.send(body, _DONTWAIT)
        except zmq.ZMQError as error:
            log.debug("a Frigate client has disconnected: %s", error)
            self._forget(client_key)

    def _log_throttled(self, cause: str, message: str) -> None:
        """Logs *message* once a minute for each *cause*."""
        now = time.monotonic_ns()
        if now - self._logged_ns.get(cause, -_LOG_INTERVAL_NS) >= _LOG_INTERVAL_NS:
            if len(self._logged_ns) > 100:
                self._logged_ns.clear()
            self._logged_ns[cause] = now
            log.warning("%s", message)


def _handshake_reply(field: str, loaded: bool) -> bytes:
    return msgspec.json.encode({field: loaded, "model_loaded": loaded})


def _assumed_scale(binding: ModelBinding, header: RequestHeader) -> int:
    """Returns the scale for a black image, such that it needs no other card."""
    form = binding.expected
    if form is not None and (form.model_type, form.dtype) == (header.model_type, "float32"):
        return form.scale
    return usual_scale(header.model_type)
