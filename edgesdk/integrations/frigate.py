"""A server for Frigate's ``zmq`` detector.

The protocol is defined by ``frigate/detectors/plugins/zmq_ipc.py``. A REQ socket sends a JSON
header and a tensor, then waits 200 ms for 20 rows of class, score, ymin, xmin, ymax, xmax. A late
response causes a new handshake of up to 30 s, and a response of the wrong shape crashes Frigate.
The server therefore always responds in time and in the right shape. The protocol has no error
responses, so a failure is sent as an empty result, and its cause is counted and logged.
"""

from __future__ import annotations

import contextlib
import heapq
import logging
import math
import os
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
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import numpy as np

from edgesdk.errors import EdgeError, UsageError
from edgesdk.integrations.frigate_models import FrigateModels, InputForm, ReceivedModel
from edgesdk.models.preprocess import Geometry, InputImage

if TYPE_CHECKING:
    from edgesdk.integrations.detection import Answer, DetectionService
    from edgesdk.models.card import ModelCard


log = logging.getLogger(__name__)

_ROWS = 20
_ROW = struct.Struct("6f")
_NOTHING = bytes(_ROW.size * _ROWS)
_MAX_MODEL_BYTES = 512 << 20
_MAX_HEADER_BYTES = 4096
_MAX_SIDE = 4096
_DTYPES = ("uint8", "int8", "float16", "float32")
# A client that is idle for this long has disconnected or reconnected, so its name is reused.
_IDLE_NS = 30_000_000_000
# libzmq's constants as integers: pyzmq's enums take a tenth of a request's CPU time.
_FD, _EVENTS, _POLLIN, _DONTWAIT, _SNDMORE = 14, 15, 1, 1, 2
_TELL_NS = 60_000_000_000

_Side = Annotated[int, msgspec.Meta(ge=1, le=_MAX_SIDE)]


class _Header(msgspec.Struct):
    """The first frame of every message."""

    model_request: bool = False
    model_data: bool = False
    model_name: Annotated[str, msgspec.Meta(max_length=255)] = ""
    shape: tuple[_Side, _Side, _Side, _Side] | None = None
    dtype: Annotated[str, msgspec.Meta(max_length=16)] = ""
    model_type: Annotated[str, msgspec.Meta(max_length=32)] = ""


@dataclass(slots=True)
class _Client:
    """One REQ socket, which has at most one outstanding request."""

    name: str
    model: str = ""
    seen_ns: int = 0
    answered_ns: int = 0
    waiting: int = 0  # the outstanding request's number; 0 for none
    scale: int = 0  # what its floats were divided by, 1 or 255; 0 until an image reveals it
    slow: bool = False  # the last response may have been late, causing a reconnect


class FrigateServer:
    """Serves Frigate's requests from a dedicated thread.

    endpoints: ZeroMQ addresses, such as ``tcp://127.0.0.1:5555`` or
    ``ipc:///tmp/cache/zmq_detector``.
    answer_s: seconds after a request at which an empty response is sent. It must be less than the
    client's ``request_timeout_ms``.
    """

    def __init__(
        self,
        service: DetectionService,
        models: FrigateModels,
        endpoints: Sequence[str],
        *,
        answer_s: float = 0.14,
    ) -> None:
        self._service = service
        self._models = models
        self._endpoints = list(endpoints)
        self._answer_ns = round(answer_s * 1e9)
        self._clients: dict[tuple[int, bytes], _Client] = {}
        self._deadlines: list[tuple[int, int, tuple[int, bytes]]] = []
        self._numbers = count(1)
        self._finished: deque[Callable[[], object]] = deque()
        self._told: dict[str, int] = {}
        self._stopping = False
        self._wake, self._woken = socket.socketpair()
        self._wake.setblocking(False)
        self._woken.setblocking(False)
        self._lock = threading.Lock()  # guards the sockets and the clients
        self._sockets: list[Any] = []
        self._empty_ns: dict[int, int] = {}  # by socket: the last time its queue was empty
        self._thread = threading.Thread(target=self._run, name="frigate", daemon=True)

    def start(self) -> None:
        """Starts listening. Raises UsageError if an endpoint is in use or invalid."""
        import zmq

        context: Any = zmq.Context.instance()
        for endpoint in self._endpoints:
            router = context.socket(zmq.ROUTER)
            router.setsockopt(zmq.LINGER, 0)
            router.setsockopt(zmq.ROUTER_MANDATORY, 1)  # sending to a disconnected client raises
            router.setsockopt(zmq.MAXMSGSIZE, _MAX_MODEL_BYTES)
            router.setsockopt(zmq.RCVHWM, 64)
            self._sockets.append(router)
            try:
                file = _socket_file(endpoint)
                router.bind(endpoint)
                if file is not None:
                    _give_to_owner(file)
            except (zmq.ZMQError, OSError) as error:
                self._close_sockets()
                raise UsageError(
                    f"cannot listen for Frigate on {endpoint}: {error.strerror or error}; "
                    "stop the program that uses it, or choose another address with --frigate"
                ) from None
        if (card := self._models.last_card()) is not None:
            self._service.load(card)
        self._thread.start()

    def close(self) -> None:
        self._stopping = True
        self._ring()
        if self._thread.is_alive():
            self._thread.join(2)

    def _finish(self, work: Callable[[], object]) -> None:
        """Runs *work* with the lock: at once if it is free, and otherwise on the server's thread.
        Thread-safe."""
        if not self._lock.acquire(blocking=False):
            self._finished.append(work)
            self._ring()
            return
        try:
            if self._sockets:
                work()
            # Sending may have consumed the signal of a request that the server's thread waits for.
            if any([router.get(_EVENTS) & _POLLIN for router in self._sockets]):  # noqa: C419
                self._ring()
        finally:
            self._lock.release()

    def _ring(self) -> None:
        with contextlib.suppress(OSError):  # already awake, or closed
            self._wake.send(b"\0")

    def _close_sockets(self) -> None:
        for router in self._sockets:
            router.close(linger=0)
        self._sockets.clear()

    def _run(self) -> None:
        # Waiting on the sockets' descriptors, not in ZeroMQ, leaves the sockets to other threads.
        poller, woken = select.poll(), self._woken.fileno()
        for descriptor in (woken, *(router.get(_FD) for router in self._sockets)):
            poller.register(descriptor, select.POLLIN)
        self._empty_ns = dict.fromkeys(range(len(self._sockets)), time.monotonic_ns())
        while not self._stopping:
            with self._lock:
                while self._serve_sockets() and not self._stopping:
                    pass
                patience_ms = self._patience_ms()
            if (woken, select.POLLIN) in poller.poll(patience_ms):
                self._woken.recv(4096)
            self._empty_ns = dict.fromkeys(self._empty_ns, time.monotonic_ns())
        with self._lock:
            self._close_sockets()

    def _serve_sockets(self) -> bool:
        """Sends what is due and reads one request per socket. Returns False if there was nothing
        to do, and only then is it safe to wait on the descriptors."""
        busy = False
        for number, router in enumerate(self._sockets):
            # Send due responses first: reading the next request is slow on a busy machine.
            while self._finished:
                self._finished.popleft()()
                busy = True
            busy |= self._send_overdue()
            if router.get(_EVENTS) & _POLLIN:
                self._receive(number, router)
                busy = True
            else:
                self._empty_ns[number] = time.monotonic_ns()
        return busy

    def _patience_ms(self) -> int:
        while self._deadlines and not self._is_open(*self._deadlines[0][1:]):
            heapq.heappop(self._deadlines)  # it would only cause a needless wake-up
        if not self._deadlines:
            return 1000
        return max(0, -(-(self._deadlines[0][0] - time.monotonic_ns()) // 1_000_000))

    def _is_open(self, number: int, at: tuple[int, bytes]) -> bool:
        return at in self._clients and self._clients[at].waiting == number

    def _receive(self, number: int, router: Any) -> None:
        import zmq

        try:
            frames = [router.recv(_DONTWAIT, copy=False)]
            while frames[-1].more:
                frames.append(router.recv(_DONTWAIT, copy=False))
        except zmq.Again:
            return
        at = number, bytes(frames[0].buffer)
        try:
            self._take(at, [frame.buffer for frame in frames[2:]])
        except Exception:
            # Even after a bug, this client needs a response and the others must be served.
            log.exception("internal error while handling a request from Frigate")
            self._reply(at, _NOTHING)

    def _take(self, at: tuple[int, bytes], frames: Sequence[memoryview]) -> None:
        now = time.monotonic_ns()
        client = self._client(at, now)
        try:
            if not frames or len(frames[0]) > _MAX_HEADER_BYTES:
                raise msgspec.ValidationError("no header")
            header = msgspec.json.decode(frames[0], type=_Header)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            self._refuse(at, client, "malformed", f"a request from Frigate cannot be read: {error}")
            return
        name = header.model_name
        if header.model_request:
            client.model, client.scale = name, 0
            known = name in self._models
            if known:
                self._service.given_up = ""
            self._reply_json(at, model_available=known, model_loaded=known)
        elif header.model_data:
            client.model = name
            data = frames[1] if len(frames) > 1 else b""
            # Storing may take seconds, which would block the other clients.
            work = partial(self._store_model, at, name, data)
            threading.Thread(target=work, name="frigate-model", daemon=True).start()
        else:
            # The request may have been queued, and the client's timeout is already running.
            came = max(self._empty_ns[at[0]], client.answered_ns)
            self._detect(at, client, header, frames, came + self._answer_ns)

    def _refuse(self, at: tuple[int, bytes], client: _Client, reason: str, words: str) -> None:
        self._service.refuse(client.name, reason)
        self._tell(words, words)
        self._reply(at, _NOTHING)

    def _store_model(self, at: tuple[int, bytes], name: str, data: memoryview | bytes) -> None:
        """Runs in its own thread."""
        try:
            received = self._models.store(name, bytes(data))
        except Exception as error:
            if not isinstance(error, EdgeError):
                log.exception("internal error while storing a model from Frigate")
            self._finish(partial(self._refuse_model, at, str(error)))
        else:
            self._finish(partial(self._take_model, at, name, received))

    def _refuse_model(self, at: tuple[int, bytes], why: str) -> None:
        """Rejects a model. Frigate then sends no requests until it is restarted."""
        self._service.given_up = f"Frigate has given up until it is restarted: {why}"
        self._reply_json(at, model_saved=False, model_loaded=False)

    def _take_model(self, at: tuple[int, bytes], name: str, received: ReceivedModel) -> None:
        self._service.given_up = ""
        try:
            self._models.keep(name, received)
        except EdgeError as error:
            log.warning("Frigate must upload %s again after a restart: %s", name, error)
        log.info("received the model %s from Frigate", name)
        self._reply_json(at, model_saved=True, model_loaded=True)

    def _detect(
        self,
        at: tuple[int, bytes],
        client: _Client,
        header: _Header,
        frames: Sequence[memoryview],
        deadline: int,
    ) -> None:
        if deadline <= time.monotonic_ns():
            client.slow = True
            why = (
                "Frigate received an empty response: this machine was too busy to read its request"
            )
            self._refuse(at, client, "busy", why)
            return
        try:
            image, form = _image(header, frames, client)
            card = self._card(client, form)
        except UsageError as error:
            self._refuse(at, client, "malformed" if len(self._models) else "no model", str(error))
            return
        except EdgeError as error:
            self._refuse(at, client, "failed", str(error))
            return
        number = client.waiting = next(self._numbers)
        heapq.heappush(self._deadlines, (deadline, number, at))
        self._service.detect(
            card,
            image,
            client=client.name,
            deadline_ns=deadline,
            done=partial(self._done, at, number, form),
        )

    def _card(self, client: _Client, form: InputForm) -> ModelCard:
        """Returns the card of *client*'s model, and starts loading it if necessary.

        A client that outlived the previous server process has made no handshake with this one. It
        is assumed to use the most recent model.
        """
        name = client.model or next(reversed(self._models.names()), "")
        if name not in self._models:
            raise UsageError(f"Frigate has sent no model {name}; restart Frigate to upload it")
        card = self._models.card(name, form)
        self._service.load(card)
        return card

    def _done(self, at: tuple[int, bytes], number: int, form: InputForm, answer: Answer) -> None:
        """Runs in one of the node's threads."""
        if answer.detections is None:
            self._tell(answer.reason, f"Frigate received an empty response: {answer.why}")
        self._finish(partial(self._answer, at, number, rows_of(answer, form)))

    def _answer(self, at: tuple[int, bytes], number: int, rows: bytes) -> bool:
        """Responds to request *number*. Returns False if it was already answered."""
        if not self._is_open(number, at):
            return False
        client = self._clients[at]
        client.waiting = 0
        client.slow = time.monotonic_ns() - client.seen_ns > self._answer_ns // 2
        self._reply(at, rows)
        return True

    def _send_overdue(self) -> bool:
        sent = False
        while self._deadlines and self._deadlines[0][0] <= time.monotonic_ns():
            _, number, at = heapq.heappop(self._deadlines)
            if self._answer(at, number, _NOTHING):
                self._tell("late", "Frigate received an empty response: no node finished in time")
                sent = True
        return sent

    def _client(self, at: tuple[int, bytes], now: int) -> _Client:
        client = self._clients.get(at)
        if client is None:
            for old in [a for a, c in self._clients.items() if now - c.seen_ns > _IDLE_NS]:
                del self._clients[old]
            client = self._clients[at] = _Client(self._name_of_before() or self._free_name())
        elif not client.name:
            client.name = self._free_name()  # it was slow but did not reconnect
        client.seen_ns, client.slow = now, False
        return client

    def _name_of_before(self) -> str:
        """Takes over the name of a detector that timed out and is probably reconnecting. Returns an
        empty string if there is none.

        ZeroMQ does not report disconnects, so under load each detector would otherwise leave a
        stale name behind every second.
        """
        slow = [client for client in self._clients.values() if client.slow]
        if not slow:
            return ""
        before = min(slow, key=lambda client: client.seen_ns)
        name, before.name, before.slow = before.name, "", False
        return name

    def _free_name(self) -> str:
        taken = {c.name for c in self._clients.values()}
        return next(name for n in count(1) if (name := f"frigate/{n}") not in taken)

    def _reply_json(self, at: tuple[int, bytes], **fields: bool) -> None:
        self._reply(at, msgspec.json.encode(fields))

    def _reply(self, at: tuple[int, bytes], body: bytes) -> None:
        import zmq

        if at in self._clients:
            self._clients[at].answered_ns = time.monotonic_ns()
        try:
            router = self._sockets[at[0]]
            router.send(at[1], _DONTWAIT | _SNDMORE)
            router.send(b"", _DONTWAIT | _SNDMORE)
            router.send(body, _DONTWAIT)
        except zmq.ZMQError as error:
            log.debug("a Frigate client has disconnected: %s", error)
            self._clients.pop(at, None)  # frees the name for its reconnect

    def _tell(self, cause: str, words: str) -> None:
        """Logs *words* once a minute for each *cause*."""
        now = time.monotonic_ns()
        if now - self._told.get(cause, -_TELL_NS) >= _TELL_NS:
            if len(self._told) > 100:
                self._told.clear()
            self._told[cause] = now
            log.warning("%s", words)


def _socket_file(endpoint: str) -> Path | None:
    """Returns the path of an ``ipc://`` endpoint and creates its directory; None for other
    endpoints.

    ZeroMQ silently replaces an existing socket file, so this first checks for a listener.
    """
    if not endpoint.startswith("ipc://"):
        return None
    path = Path(endpoint.removeprefix("ipc://"))
    path.parent.mkdir(parents=True, exist_ok=True)
    with socket.socket(socket.AF_UNIX) as probe:
        if path.exists() and probe.connect_ex(os.fspath(path)) == 0:
            raise OSError(98, "another program is listening there")
    return path


def _give_to_owner(file: Path) -> None:
    """Restricts the socket to the owner of its directory, because the NVR may run as another
    user.
    """
    file.chmod(0o600)
    folder = file.parent.stat()
    if os.geteuid() == 0 and folder.st_uid != 0:
        os.chown(file, folder.st_uid, folder.st_gid)


def _image(
    header: _Header, frames: Sequence[memoryview], client: _Client
) -> tuple[InputImage, InputForm]:
    """Returns a request's tensor, without copying it, and the client's input format.

    Frigate's floats are bytes, optionally divided by 255, so a peer can be sent the bytes.
    """
    shape = header.shape
    if shape is None or header.dtype not in _DTYPES:
        raise UsageError(f"Frigate sent a tensor of shape {shape} and type {header.dtype!r}")
    dtype = np.dtype(header.dtype)
    first = shape[1] == 3 and shape[3] != 3
    height, width = shape[2:] if first else shape[1:3]
    came = len(frames[1]) if len(frames) > 1 else 0
    if shape[0] != 1 or 3 not in (shape[1], shape[3]) or came != dtype.itemsize * math.prod(shape):
        raise UsageError(f"Frigate sent {came} bytes for one image of shape {list(shape)}")
    tensor = np.frombuffer(frames[1], np.uint8 if dtype.kind == "i" else dtype).reshape(shape)
    scale = 1
    if dtype.kind == "f":
        # Every eighth row is enough. A black image does not reveal the range.
        if not client.scale:
            rows = tensor.reshape(3 * height, width)[::8]
            client.scale = 1 if rows.max() > 1 else 255 if (rows % 1).any() else 0
        scale = client.scale or 255
    kind = "float32" if dtype.kind == "f" else "uint8"
    form = InputForm(header.model_type, height, width, first, kind, scale)
    return InputImage(tensor, Geometry(width, height, 0.0, 0.0, 1.0, 1.0), scale), form


def rows_of(answer: Answer, form: InputForm) -> bytes:
    """Encodes Frigate's response: ``[20, 6]`` float32 of class, score, ymin, xmin, ymax, xmax."""
    found = answer.detections
    if found is None or not len(found):
        return _NOTHING
    each = zip(found.scores.tolist(), found.label_ids.tolist(), found.boxes.tolist(), strict=True)
    height, width = form.height, form.width
    rows = [
        _ROW.pack(label, score, y1 / height, x1 / width, y2 / height, x2 / width)
        for score, label, (x1, y1, x2, y2) in sorted(each, key=itemgetter(0), reverse=True)[:_ROWS]
    ]
    return b"".join(rows).ljust(len(_NOTHING), b"\0")
