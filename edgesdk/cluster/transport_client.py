"""The client side of the transport: sends frame groups to peers and requests to any node."""

from __future__ import annotations

import ctypes
import logging
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol

import msgspec

from edgesdk.cluster.codec_pictures import (
    MAX_GROUP_BYTES,
    MAX_REPLY_BYTES,
    TOKEN_BYTES,
    GroupHeader,
)
from edgesdk.cluster.pki import CertificateSubject, Credentials
from edgesdk.cluster.tls import TlsContexts
from edgesdk.cluster.transport_connection import (
    CALLS,
    NO_TOKEN,
    PROTOCOL,
    Address,
    CallHeader,
    Hello,
    SecureConnection,
    explained,
    read_answer,
    write_frame,
)
from edgesdk.errors import Cause, MalformedMessage, PeerError

log = logging.getLogger(__name__)

MAX_ANSWER_BYTES = 16 << 20
_CONNECTIONS_A_PEER = 4
_QUEUED, _QUEUED_BYTES = 64, 24 << 20
_IDLE_SECONDS = 60.0
_STAY_SECONDS = 0.02  # an idle thread uses more memory than a connection, and starts in 0.3 ms
# A few senders stay for longer, so that a steady stream does not start a thread per frame.
_STEADY_SENDERS, _STEADY_SECONDS = 8, 1.0
_M_ARENA_MAX = -8  # malloc.h
_DIAL_SECONDS = 1.0
# After a failed dial, calls fail with the same cause for this long, so a dead peer costs one dial
# per period.
_RETRY_NS = 100_000_000
# A slightly late response does not cost the connection.
_GRACE_SECONDS = 0.1

Reason = Literal[
    "cancelled",  # by the caller
    "deadline",  # the deadline passed before a response, locally or on the peer
    "unreachable",  # no connection to the peer's address
    "certificate",  # TLS failed; the message names the certificate and the cause
    "identity",  # a different node is at the peer's address
    "lost",  # the connection broke with the call in flight
    "overflow",  # the send queue for this peer is full
    "busy",  # the peer's receive buffer is full
    "token",  # the peer has no reservation for this token
    "failed",  # the peer could not run it
    "unsendable",  # the peer ran it, but the values cannot be sent
    "malformed",  # the peer could not parse it, or its response is malformed
    "closed",  # this node, or the peer, is closing
]
_PEERS_REASONS = {"busy", "token", "deadline", "failed", "unsendable", "malformed", "closed"}
_NO_WAY = {"unreachable", "silent", "not listening", "protocol", "refused"}


@dataclass(frozen=True, slots=True)
class Reply:
    """A peer's response to a frame group.

    *wire_ns* is the round-trip time minus the processing time reported by the peer. It covers
    queueing, transfer and encoding in both directions.
    """

    body: bytes
    provenance: bytes
    wire_ns: int
    held_ns: int


@dataclass(frozen=True, slots=True)
class CallFailure:
    """The reason a call failed. If *sent* is true, the peer may have received and run the group."""

    reason: Reason
    message: str
    sent: bool


class Addressee(Protocol):
    """The attributes of a peer that a call needs; see :class:`edgesdk.cluster.transport.Peer`."""

    @property
    def node_id(self) -> str: ...
    @property
    def address(self) -> Address: ...


class GroupCall:
    """A frame group in flight to a peer. The call ends exactly once. Thread-safe."""

    def __init__(
        self,
        client: CallClient,
        node_id: str,
        token: bytes,
        header: GroupHeader,
        parts: Sequence[bytes],
        time_left_ns: int,
        done: Callable[[Reply | CallFailure], None],
    ) -> None:
        self.handed_ns = time.monotonic_ns()
        self.deadline_ns = self.handed_ns + time_left_ns
        self.node_id, self.token, self.header = node_id, token, header
        self.payload_bytes = sum(map(len, parts))
        self.over = False
        self._parts: Sequence[bytes] = parts
        self._connection: SecureConnection | None = None
        self._client, self._done = client, done
        self._lock = threading.Lock()

    def cancel(self) -> None:
        """Ends the call as ``cancelled`` and notifies the peer. No effect if it has ended."""
        if self.over:
            return
        self.fail("cancelled", "cancelled")
        # Notify after ending the call, so that aborting the connection is not reported as ``lost``.
        told = self._connection is None or self._client.tell_cancelled(self.node_id, self.token)
        if self._connection is not None and not told:
            self._connection.abort()

    def expire(self) -> None:
        self.fail("deadline", f"no response from {self.node_id} before the deadline")

    def fail(self, reason: Reason, message: str) -> None:
        """Ends the call without a response. No effect if it has ended."""
        self.end(CallFailure(reason, message, self._connection is not None))

    def begin(self, connection: SecureConnection) -> Sequence[bytes] | None:
        """Assigns the call to *connection* and returns its parts, or None if it has ended."""
        if time.monotonic_ns() >= self.deadline_ns:
            self.expire()
        with self._lock:
            if self.over:
                return None
            self._connection = connection
            return self._parts

    def end(self, outcome: Reply | CallFailure) -> None:
        with self._lock:
            if self.over:
                return
            self.over = True
            self._parts = ()
        self._client.ended(self, outcome)
        try:
            self._done(outcome)
        except Exception:
            log.exception("the outcome handler of a frame group failed")


@dataclass(eq=False, slots=True)
class _PeerCalls:
    """The pending calls and connections of one peer. Guarded by the client's lock."""

    node_id: str
    address: Address
    news: threading.Condition
    waiting: deque[GroupCall] = field(default_factory=deque)
    connections: set[SecureConnection] = field(default_factory=set)
    idle: list[SecureConnection] = field(default_factory=list)  # the connections without a worker
    workers: int = 0  # sender threads, one per connection in use
    free: int = 0  # workers that are waiting for a call
    gone: bool = False
    failure: tuple[Reason, str] = ("unreachable", "")
    retry_ns: int = 0


class CallClient:
    """Sends frame groups to peers, using up to four connections per peer. Thread-safe.

    connect: opens a connection to a peer, or raises PeerError.
    tell_cancelled: sends the peer a cancel message for a token. Returns False if it could not.
    """

    def __init__(
        self,
        *,
        connect: Callable[[Addressee, float], SecureConnection],
        tell_cancelled: Callable[[str, bytes], bool],
    ) -> None:
        self.tell_cancelled = tell_cancelled
        self._connect = connect
        self._lock = threading.Lock()
        self._peers: dict[str, _PeerCalls] = {}
        self._open: set[GroupCall] = set()
        self._counts: Counter[str] = Counter()
        self._senders = 0
        self._closed = False
        # There is one thread per peer, and each would retain about 130 KB in its own malloc arena.
        if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
            mallopt(_M_ARENA_MAX, 2)

    def deliver(
        self,
        to: Addressee,
        token: bytes,
        header: GroupHeader,
        parts: Sequence[bytes],
        *,
        time_left_ns: int,
        done: Callable[[Reply | CallFailure], None],
    ) -> GroupCall:
        """Sends a group to the peer *to*, which accepted it with *token* (16 bytes). Never blocks.

        *parts* has one entry per image, with the sizes in *header*. *done* is called exactly once,
        on any thread and possibly before this method returns. It must not block.

        A call queued behind a stuck one may end after its deadline; cancel it if that matters.
        After a failure with *sent* true, the peer may still have run the group.

        Raises ValueError if the token, header and parts are inconsistent.
        """
        if len(token) != TOKEN_BYTES:
            raise ValueError(f"a token must have {TOKEN_BYTES} bytes, not {len(token)}")
        if [len(part) for part in parts] != header.sizes:
            raise ValueError("the part sizes do not match the header")
        call = GroupCall(self, to.node_id, token, header, parts, time_left_ns, done)
        known = self._peers.get(to.node_id)
        if known is not None and known.address != to.address:
            self.forget(to.node_id, "has moved")
        with self._lock:
            refusal = self._enqueue(to, call)
        if refusal is not None:
            call.fail(*refusal)
        return call

    def prepare(self, to: Addressee) -> None:
        """Opens a call connection to a peer in the background, unless one exists."""
        with self._lock:
            peer = self._calls_to(to)
            if not (self._closed or peer.connections or peer.workers) and (
                time.monotonic_ns() >= peer.retry_ns
            ):
                self._start_worker(peer)

    def connected(self) -> list[str]:
        with self._lock:
            return [peer.node_id for peer in self._peers.values() if peer.connections]

    def forget(self, node_id: str, why: str = "has left the cluster") -> None:
        """Closes the connections to a peer; calls in flight end as ``lost``."""
        with self._lock:
            peer = self._peers.pop(node_id, None)
            if peer is None:
                return
            peer.gone = True
            for connection in peer.connections:
                connection.abort()
            for connection in peer.idle:
                connection.close()
            peer.news.notify_all()
        self._fail_waiting(peer, "unreachable", f"{node_id} {why}")

    def disconnect(self, condition: Callable[[SecureConnection], bool]) -> None:
        with self._lock:
            found = [c for peer in self._peers.values() for c in peer.connections if condition(c)]
        for connection in found:
            connection.abort()

    def close(self) -> None:
        """Ends all calls as ``closed`` and closes all connections."""
        with self._lock:
            self._closed = True
            in_flight, peers = list(self._open), list(self._peers)
        for call in in_flight:
            call.fail("closed", "this node is closing")
        for node_id in peers:
            self.forget(node_id)

    def counters(self) -> Mapping[str, int]:
        with self._lock:
            return dict(self._counts)

    def ended(self, call: GroupCall, outcome: Reply | CallFailure) -> None:
        with self._lock:
            self._open.discard(call)
            self._counts["answered" if isinstance(outcome, Reply) else outcome.reason] += 1

    def _enqueue(self, to: Addressee, call: GroupCall) -> tuple[Reason, str] | None:
        """Queues *call* for its peer, or returns the reason for refusing it. Requires the lock."""
        size = call.payload_bytes
        if self._closed:
            return "closed", "this node is closing"
        if size > MAX_GROUP_BYTES:
            return "overflow", f"a group of {size} bytes exceeds the limit of {MAX_GROUP_BYTES}"
        self._open.add(call)
        peer = self._calls_to(to)
        waiting_bytes = sum(other.payload_bytes for other in peer.waiting)
        if peer.waiting and (len(peer.waiting) >= _QUEUED or waiting_bytes + size > _QUEUED_BYTES):
            return "overflow", f"the send queue for {to.node_id} is full"
        if call.handed_ns < peer.retry_ns:
            return peer.failure
        peer.waiting.append(call)
        if len(peer.waiting) <= peer.free:
            peer.news.notify()
        elif peer.workers < _CONNECTIONS_A_PEER:
            self._start_worker(peer)
        return None

    def _calls_to(self, to: Addressee) -> _PeerCalls:
        peer = self._peers.get(to.node_id)
        if peer is None:
            news = threading.Condition(self._lock)
            peer = self._peers[to.node_id] = _PeerCalls(to.node_id, to.address, news)
        return peer

    def _fail_waiting(self, peer: _PeerCalls, reason: Reason, message: str) -> None:
        with self._lock:
            waiting = list(peer.waiting)
            peer.waiting.clear()
        for call in waiting:
            call.fail(reason, message)

    def _start_worker(self, peer: _PeerCalls) -> None:
        peer.workers += 1
        self._senders += 1
        threading.Thread(target=self._work, args=(peer,), name="cluster-call", daemon=True).start()

    def _work(self, peer: _PeerCalls) -> None:
        """Sends queued calls over one connection, then returns it to the idle pool."""
        connection = self._connection(peer)
        if connection is not None:
            while (call := self._next(peer, connection)) is not None:
                if not self._send(peer, call, connection):
                    connection.close()
                    break
                del call  # free its large payload before waiting
        with self._lock:
            peer.workers -= 1
            self._senders -= 1
            if connection is not None:
                peer.idle.append(connection)
            if len(peer.waiting) > peer.free and peer.workers < _CONNECTIONS_A_PEER:
                self._start_worker(peer)
            oldest = time.monotonic() - _IDLE_SECONDS
            for other in (peer, *self._peers.values()):
                for unused in list(other.idle):
                    if other.gone or unused.used < oldest or not unused.is_idle():
                        other.idle.remove(unused)
                        other.connections.discard(unused)
                        unused.close()

    def _connection(self, peer: _PeerCalls) -> SecureConnection | None:
        """Returns an idle connection, or opens a new one.

        If dialing fails, the pending calls fail, and so do new calls for a short time. This limits
        a dead peer to one dial per period.
        """
        with self._lock:
            if peer.idle:
                peer.free += 1
                return peer.idle.pop()
        try:
            connection = self._connect(peer, time.monotonic() + _DIAL_SECONDS)
        except PeerError as error:
            reason: Reason = "certificate"
            if error.cause == "identity":
                reason = "identity"
            elif error.cause in _NO_WAY:
                reason = "unreachable"
            peer.failure = reason, str(error)
            peer.retry_ns = time.monotonic_ns() + _RETRY_NS
            self._fail_waiting(peer, *peer.failure)
            return None
        with self._lock:
            self._counts["connections"] += 1
            peer.connections.add(connection)
            peer.free += 1
        return connection

    def _next(self, peer: _PeerCalls, connection: SecureConnection) -> GroupCall | None:
        """Waits briefly for a call. Returns None on timeout or if the connection has closed."""
        with self._lock:
            few = self._senders <= _STEADY_SENDERS
            seconds = _STEADY_SECONDS if few else _STAY_SECONDS
            peer.news.wait_for(lambda: peer.waiting or peer.gone, seconds)
            peer.free -= 1
            return peer.waiting.popleft() if peer.waiting and connection.is_idle() else None

    def _send(self, peer: _PeerCalls, call: GroupCall, connection: SecureConnection) -> bool:
        """Sends *call*, waits for the response, and returns whether the connection is reusable."""
        deadline = call.deadline_ns / 1e9
        parts = call.begin(connection)
        outcome: Reply | CallFailure | None = None
        if parts is not None:
            try:
                with self._lock:
                    self._counts["sent"] += 1
                    self._counts["bytes"] += call.payload_bytes
                left_ns = max(0, call.deadline_ns - time.monotonic_ns())
                header = CallHeader("group", call.header)
                write_frame(connection, left_ns, call.token, header, parts, deadline)
                del parts
                outcome = _read_reply(connection, call, deadline + _GRACE_SECONDS)
            except TimeoutError:
                call.expire()
                return False
            except MalformedMessage as error:
                call.fail("malformed", str(error))
                return False
            except OSError as error:
                call.fail("lost", f"the connection to {peer.node_id} broke: {error}")
                return False
        with self._lock:
            peer.free += 1  # before call.end(), whose callback may submit the next call
        if outcome is not None:
            call.end(outcome)
        return True


def _read_reply(
    connection: SecureConnection, call: GroupCall, deadline: float
) -> Reply | CallFailure:
    held_us, header, body = read_answer(connection, call.token, MAX_REPLY_BYTES, deadline)
    if header.reason:
        known: Any = header.reason if header.reason in _PEERS_REASONS else "failed"
        return CallFailure(known, f"{call.node_id}: {header.message or header.reason}", sent=True)
    took_ns = time.monotonic_ns() - call.handed_ns
    held_ns = min(held_us * 1000, took_ns)
    return Reply(body, header.provenance, took_ns - held_ns, held_ns)


class NodeClient:
    """A context manager for requests to one node over one connection. Not thread-safe.

    *timeout* is in seconds and applies to connecting and to each request. *expected* is the id that
    the node must have. Raises PeerError, whose cause identifies the connection problem or the
    node's refusal.
    """

    def __init__(
        self,
        credentials: Credentials,
        address: Address,
        *,
        timeout: float,
        expected: str | None = None,
    ) -> None:
        self._timeout = timeout
        self._connection = SecureConnection.connect(
            TlsContexts(credentials),
            address,
            Hello(PROTOCOL, CALLS, 0, credentials.revocations.number, 0),
            deadline=time.monotonic() + timeout,
            expected=expected,
        )

    @property
    def subject(self) -> CertificateSubject:
        return self._connection.subject

    @property
    def version(self) -> str:
        return self._connection.hello.version

    def request(self, verb: str, body: Any = None) -> Any:
        """Returns the node's response as msgpack-compatible values."""
        connection, deadline = self._connection, time.monotonic() + self._timeout
        data = msgspec.msgpack.encode(body)
        with explained(connection.address):
            left_ns = int(self._timeout * 1e9)
            write_frame(connection, left_ns, NO_TOKEN, CallHeader(verb), [data], deadline)
            _, header, answer = read_answer(connection, NO_TOKEN, MAX_ANSWER_BYTES, deadline)
            if header.reason:
                cause: Cause = "role" if header.reason == "role" else "refused"
                raise PeerError(header.message, cause=cause)
            try:
                return msgspec.msgpack.decode(answer)
            except (msgspec.MsgspecError, ValueError, RecursionError) as error:
                raise MalformedMessage(f"malformed response: {error}") from None

    def close(self) -> None:
        self._connection.close()

    def __enter__(self) -> NodeClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def request(
    credentials: Credentials,
    address: Address,
    verb: str,
    body: Any = None,
    *,
    timeout: float = 5.0,
    expected: str | None = None,
) -> Any:
    """Makes one request to the node at *address*; see :class:`NodeClient`."""
    with NodeClient(credentials, address, timeout=timeout, expected=expected) as client:
        return client.request(verb, body)
