"""One client's connection: reads its messages, and answers each request exactly once."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import TYPE_CHECKING, Protocol

from edgesdk.cluster.transport.limits import TokenBucket
from edgesdk.cluster.transport.stream import ServedStream
from edgesdk.errors import MalformedMessage
from edgesdk.integrations.clients import protocol
from edgesdk.integrations.clients.protocol import (
    AnswerItem,
    MessageKind,
    Refusal,
    RequestFields,
    RequestOptions,
    Status,
)

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.cluster.transport.connection import SecureConnection

log = logging.getLogger(__name__)

_SILENCE_S = 30.0
_UNRESPONSIVE_S = 12.0  # a client sends a ping at least every 10 s
_UPKEEP_S = 1.0
_MAX_UNSENT_BYTES = 1 << 20
_REQUESTS = (MessageKind.REQUEST, MessageKind.REQUEST_WITH_OPTIONS)
_OVERHEAD_PER_SECOND = 1000  # pings and refused requests that a client may send without a delay


class RequestHandler(Protocol):
    def admit(self, request: ClientRequest) -> None:
        """Reserves the memory of *request* before its image is read. Raises Refusal."""

    def submit(self, request: ClientRequest, image: bytes) -> None:
        """Runs *request* on another thread, and ends it."""

    def release(self, request: ClientRequest) -> None:
        """Frees the memory of an admitted request that has ended."""

    def count_refusal(self, request: ClientRequest, refusal: Refusal) -> None: ...


@dataclass(eq=False, slots=True)
class ClientRequest:
    """A request that has not been answered. Times are ``time.monotonic_ns()`` values."""

    session: ClientSession
    client: str
    header: RequestFields
    model: str
    image_bytes: int
    deadline_ns: int
    arrived_ns: int
    capture_ns: int
    options: RequestOptions
    has_options: bool

    @property
    def is_only_for_camera(self) -> bool:
        return self.has_options and not self.model


class ClientSession:
    """Serves *connection* for *member*, and passes its requests to *handler*. Thread-safe."""

    def __init__(
        self, connection: SecureConnection, member: Member, handler: RequestHandler
    ) -> None:
        self.client = connection.subject.node_id
        self.is_open = True
        self._connection = connection
        self._member = member
        self._handler = handler
        self._stream = ServedStream(connection, lambda: math.inf)
        self._lock = threading.Lock()
        self._admitted: set[ClientRequest] = set()
        self._is_welcomed = False
        self._record_lock = threading.Lock()
        self._last_record = b""
        self._takes_changes = False  # true of any client that sends detections
        self._announced_nodes = b""
        self._next_upkeep_s = 0.0
        self._heard_s = time.monotonic()
        self._overhead = TokenBucket(
            _OVERHEAD_PER_SECOND, _OVERHEAD_PER_SECOND, time.monotonic_ns()
        )

    @property
    def is_responsive(self) -> bool:
        """Whether the client has sent anything lately. One that lost power closes no connection."""
        return self.is_open and time.monotonic() - self._heard_s < _UNRESPONSIVE_S

    def run(self) -> None:
        """Serves the connection on the calling thread until it ends, and closes it."""
        try:
            # In one TLS record, so that the client has read both before it chooses a node.
            welcome = protocol.pack_welcome(self._member.credentials.node_id)
            self._send(welcome + protocol.pack_features())
            self._is_welcomed = True
            self.send_revocations()
            while self.is_open:
                self._upkeep()
                self._read_message()
        except (OSError, MalformedMessage) as error:
            log.debug("the connection of the client %s ended: %s", self.client, error)
        finally:
            self.is_open = False
            self._stream.close()

    def abort(self) -> None:
        self.is_open = False
        self._connection.abort()

    def send_revocations(self) -> None:
        """Sends the current list, or ends the connection if the client is on it."""
        revocations = self._member.credentials.revocations
        if revocations.revoked(self._connection.certificate.serial_number):
            self.abort()
        elif self._is_welcomed and len(revocations.der) <= protocol.MAX_REVOCATIONS_BYTES:
            self._send(protocol.pack_message(MessageKind.REVOCATIONS, revocations.der))

    def send_measurements(self, fields: bytes) -> None:
        """Never blocks."""
        if self._is_welcomed:
            with self._record_lock:
                previous = self._last_record if self._takes_changes else b""
                self._send(protocol.pack_record(fields, previous))
                self._last_record = fields

    def answer(
        self,
        request: ClientRequest,
        status: Status,
        message: str = "",
        results: Sequence[AnswerItem] = (),
        size: tuple[int, int] | None = None,
    ) -> None:
        self._release(request)
        elapsed_ns = time.monotonic_ns() - request.arrived_ns
        size = size if request.has_options else None
        self._send(protocol.pack_answer(request.header, status, elapsed_ns, message, results, size))

    def refuse(self, request: ClientRequest, refusal: Refusal) -> None:
        self._handler.count_refusal(request, refusal)
        self.answer(request, refusal.status, str(refusal))

    def _release(self, request: ClientRequest) -> None:
        with self._lock:
            if request not in self._admitted:
                return
            self._admitted.remove(request)
        self._handler.release(request)

    def _send(self, message: bytes) -> None:
        self._stream.write([message])
        if self._stream.unsent_bytes > _MAX_UNSENT_BYTES:  # the client does not read
            self.abort()

    def _upkeep(self) -> None:
        """Enforces the certificate's expiry, and announces changes among the node's peers."""
        if time.monotonic() < self._next_upkeep_s:
            return
        self._next_upkeep_s = time.monotonic() + _UPKEEP_S
        if time.time() > self._connection.certificate.not_valid_after_utc.timestamp():
            raise ConnectionAbortedError("its certificate has expired")

        addresses = []
        for peer in self._member.peers():
            with suppress(ValueError):  # an IPv6 address
                host = IPv4Address(peer.address[0])
                own_host = IPv4Address(self._connection.sock.getsockname()[0])
                is_unreachable = host.is_loopback and not own_host.is_loopback
                addresses.append((own_host if is_unreachable else host, peer.address[1]))
        nodes = protocol.pack_nodes(addresses)
        if nodes != self._announced_nodes:
            self._announced_nodes = nodes
            self._send(nodes)

    def _read_message(self) -> None:
        prefix = self._stream.read(protocol.PREFIX.size, time.monotonic() + _SILENCE_S)
        length, kind = protocol.PREFIX.unpack(prefix)
        self._heard_s = time.monotonic()
        deadline_s = self._heard_s + _SILENCE_S
        if length < 1 or (kind not in _REQUESTS and length > protocol.MAX_MESSAGE_BYTES):
            raise MalformedMessage(f"a message of kind {kind} has {length} bytes")

        if kind == MessageKind.REQUEST:
            self._read_request(length - 1, None, deadline_s)
            return
        if kind == MessageKind.REQUEST_WITH_OPTIONS:
            options, remaining_bytes = self._read_options(length - 1, deadline_s)
            self._read_request(remaining_bytes, options, deadline_s)
            return
        self._stream.discard(length - 1, deadline_s)
        if kind == MessageKind.PING:
            self._send(protocol.pack_message(MessageKind.PONG))
        self._throttle()

    def _read_options(self, size: int, deadline_s: float) -> tuple[RequestOptions, int]:
        """Reads the start of a request of *size* bytes. Also returns how many are left."""
        length = protocol.OPTIONS_LENGTH
        if size < length.size:
            raise MalformedMessage(f"a request of {size} bytes has no options")
        [options_bytes] = length.unpack(self._stream.read(length.size, deadline_s))
        remaining_bytes = size - length.size - options_bytes
        if remaining_bytes < 0:
            raise MalformedMessage(f"a request of {size} bytes is shorter than its options")
        return RequestOptions.unpack(self._stream.read(options_bytes, deadline_s)), remaining_bytes

    def _read_request(self, size: int, options: RequestOptions | None, deadline_s: float) -> None:
        fields = self._stream.read(min(size, protocol.REQUEST.size), deadline_s)
        header = RequestFields.unpack(fields, size)
        now_ns = time.monotonic_ns()
        has_options = options is not None
        options = options or RequestOptions()
        self._takes_changes |= options.detections is not None
        request = ClientRequest(
            self,
            self.client,
            header,
            model=self._stream.read(header.model_bytes, deadline_s).decode(errors="replace"),
            image_bytes=size - len(fields) - header.model_bytes,
            deadline_ns=now_ns + 1000 * min(header.budget_us, protocol.MAX_BUDGET_US),
            arrived_ns=now_ns,
            capture_ns=now_ns - 1000 * min(options.age_us, protocol.MAX_BUDGET_US),
            options=options,
            has_options=has_options,
        )

        try:
            self._admit(request)
        except Refusal as refusal:
            self._stream.discard(request.image_bytes, deadline_s)
            request.arrived_ns = time.monotonic_ns()
            self.refuse(request, refusal)
            self._throttle()
            return

        image = bytearray(request.image_bytes)
        try:
            self._stream.read_into(memoryview(image), deadline_s)
        except OSError:
            self._release(request)
            raise
        request.arrived_ns = time.monotonic_ns()
        self._heard_s = time.monotonic()
        self._handler.submit(request, bytes(image))

    def _admit(self, request: ClientRequest) -> None:
        if request.image_bytes > protocol.MAX_IMAGE_BYTES:
            message = f"the image has {request.image_bytes} bytes; the limit is 16 MiB"
            raise Refusal(Status.INVALID, message)
        if len(self._admitted) >= protocol.MAX_IN_FLIGHT:
            raise Refusal(Status.BUSY, f"more than {protocol.MAX_IN_FLIGHT} requests are in flight")
        self._handler.admit(request)
        with self._lock:
            self._admitted.add(request)

    def _throttle(self) -> None:
        """Delays a client that floods the node with pings or refused requests."""
        while not self._overhead.take(time.monotonic_ns()):
            time.sleep(1 / _OVERHEAD_PER_SECOND)
