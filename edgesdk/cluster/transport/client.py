"""Sends frame groups to peers, and reads their answers on the transport's thread.

All groups for a peer share one connection, so the number of calls in flight costs no threads.
"""

from __future__ import annotations

import ctypes
import selectors
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from edgesdk.balance.interface import MAX_CALLS
from edgesdk.cluster.transport.call import CallFailure, GroupCall, Reason, Reply
from edgesdk.cluster.transport.connection import (
    IDLE_SECONDS,
    RECORD_BYTES,
    Address,
    SecureConnection,
)
from edgesdk.cluster.transport.framing import take_answer
from edgesdk.cluster.transport.group_format import (
    MAX_GROUP_BYTES,
    MAX_REPLY_BYTES,
    TOKEN_BYTES,
    GroupHeader,
)
from edgesdk.cluster.transport.loop import SocketLoop
from edgesdk.cluster.transport.stream import CallStream
from edgesdk.errors import MalformedMessage, PeerError

_MAX_QUEUED_BYTES = 24 << 20
# Connections to this many peers stay open even when idle, for the first group of a load spike.
_IDLE_CONNECTIONS = 4
_MAX_PREPARING = 4
_PREPARE_RETRY_NS = 5_000_000_000
_M_ARENA_MAX = -8  # malloc.h
_CONNECT_SECONDS = 1.0
_PREPARE_CONNECT_SECONDS = 4.0
# After a failed dial, calls fail with the same cause for this long, so a dead peer costs one dial
# per period.
_RETRY_NS = 100_000_000
# A slightly late response does not cost the connection.
_GRACE_NS = 100_000_000
_RECORDS_PER_TURN = 64  # so that a long answer does not delay the balancer's messages
_UNREACHABLE_CAUSES = {"unreachable", "silent", "not listening", "protocol", "refused"}


class Addressee(Hashable, Protocol):
    """The attributes of a :class:`~edgesdk.cluster.transport.endpoint.Peer` that a call needs."""

    @property
    def node_id(self) -> str: ...
    @property
    def address(self) -> Address: ...


@dataclass(eq=False, slots=True)
class _Link:
    """A connection to a peer, with the calls on it that are unanswered, even if they have ended."""

    stream: CallStream
    capacity: int
    calls: dict[bytes, GroupCall] = field(default_factory=dict)  # by token
    received: bytearray = field(default_factory=bytearray)
    last_received_ns: int = 0
    is_aborted: bool = False

    def abort(self) -> None:
        """Breaks the connection. It takes no more calls, and the loop removes it later."""
        self.is_aborted = True
        self.stream.connection.abort()


@dataclass(eq=False, slots=True)
class _PeerCalls:
    """The pending calls and connections of one peer. Guarded by the client's lock."""

    node_id: str
    address: Address
    waiting: deque[GroupCall] = field(default_factory=deque)
    links: list[_Link] = field(default_factory=list)
    dialling: int = 0
    is_forgotten: bool = False
    failure: tuple[Reason, str] = ("unreachable", "")  # of the last dial
    retry_ns: int = 0  # until then, new calls end with that failure


class CallClient:
    """Sends frame groups to peers. Thread-safe.

    loop: reads the answers, and must call :meth:`expire` regularly.
    connect: opens a connection to a peer that accepts it within some seconds, or raises PeerError.
    send_cancel: sends the peer a cancel message for a token. Returns False if it could not.
    """

    def __init__(
        self,
        loop: SocketLoop,
        *,
        connect: Callable[[Addressee, float], SecureConnection],
        send_cancel: Callable[[str, bytes], bool],
    ) -> None:
        self._loop = loop
        self._connect = connect
        self._send_cancel = send_cancel
        self._lock = threading.Lock()
        self._peers: dict[str, _PeerCalls] = {}
        self._links: dict[_Link, _PeerCalls] = {}  # including those of forgotten peers
        self._counts: Counter[str] = Counter()
        self._record = memoryview(bytearray(RECORD_BYTES))
        self._closed = False

        # Each caller has a thread on this node, which would retain about 130 KB in its own arena.
        if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
            mallopt(_M_ARENA_MAX, 2)

    def deliver(
        self,
        addressee: Addressee,
        token: bytes,
        header: GroupHeader,
        parts: Sequence[bytes],
        *,
        time_left_ns: int,
        done: Callable[[Reply | CallFailure], None],
    ) -> GroupCall:
        """Sends a group to *addressee*, which accepted it with *token* (16 bytes). Never blocks.

        *parts* has one entry per image, with the sizes in *header*. *done* is called exactly once,
        on any thread and possibly before this method returns. It must not block.

        A call to a silent peer may end 0.35 s after its deadline; cancel it if that matters. After
        a failure with ``sent`` true, the peer may still have run the group.

        Raises ValueError if the token, header and parts are inconsistent.
        """
        if len(token) != TOKEN_BYTES:
            raise ValueError(f"a token must have {TOKEN_BYTES} bytes, not {len(token)}")
        if [len(part) for part in parts] != header.sizes:
            raise ValueError("the part sizes do not match the header")

        on_ended = partial(self._on_call_ended, done)
        call = GroupCall(
            addressee.node_id,
            token,
            header,
            parts,
            time_left_ns,
            done=on_ended,
            cancelled=self._on_cancelled,
        )

        peer_calls = self._peers.get(addressee.node_id)
        if peer_calls is not None and peer_calls.address != addressee.address:
            self.forget(addressee.node_id, "has moved")
        with self._lock:
            refusal = self._enqueue(addressee, call)
        if refusal is not None:
            call.fail(*refusal)
        return call

    def prepare(self, addressee: Addressee) -> None:
        """Opens a call connection to a peer in the background, unless one exists."""
        with self._lock:
            peer = self._calls_to(addressee)
            is_unconnected = not (self._closed or peer.links or peer.dialling)
            has_failed = peer.retry_ns and time.monotonic_ns() < peer.retry_ns + _PREPARE_RETRY_NS
            if is_unconnected and not has_failed:
                self._dial(peer)

    def may_prepare(self, *, is_busy: bool) -> bool:
        """Returns whether to :meth:`prepare` another peer now. An idle node needs only a few."""
        with self._lock:
            dialling = sum(peer.dialling for peer in self._peers.values())
            connected = len(set(self._links.values()))
        if is_busy:
            return dialling < _MAX_PREPARING
        return not dialling and connected < _IDLE_CONNECTIONS

    def connected(self) -> list[str]:
        with self._lock:
            return [peer.node_id for peer in self._peers.values() if peer.links]

    def connections(self) -> list[SecureConnection]:
        with self._lock:
            return [link.stream.connection for link in self._links]

    def forget(self, node_id: str, reason: str = "has left the cluster") -> None:
        """Closes the connections to a peer; calls in flight end as ``lost``."""
        with self._lock:
            peer = self._peers.pop(node_id, None)
            if peer is None:
                return
            peer.is_forgotten = True
            for link in peer.links:
                link.abort()
        self._fail_waiting(peer, "unreachable", f"{node_id} {reason}")

    def disconnect(self, condition: Callable[[SecureConnection], bool]) -> None:
        with self._lock:
            for link in self._links:
                if condition(link.stream.connection):
                    link.abort()

    def expire(self, now_ns: int) -> None:
        """Ends the calls whose deadline has passed, and closes silent and unused connections."""
        expired: list[GroupCall] = []
        with self._lock:
            for peer in self._peers.values():
                if not peer.waiting:
                    continue
                expired += [call for call in peer.waiting if call.deadline_ns <= now_ns]
                peer.waiting = deque(call for call in peer.waiting if call.deadline_ns > now_ns)
            for position, link in enumerate(self._links):
                late_calls = [
                    call for call in link.calls.values() if call.deadline_ns + _GRACE_NS <= now_ns
                ]
                expired += late_calls
                # A peer answers every call by its deadline. If it does not, TCP may be backing off
                # after an outage, from which a new connection recovers sooner.
                is_stuck = any(link.last_received_ns < call.deadline_ns for call in late_calls)
                connection = link.stream.connection
                is_kept = position < _IDLE_CONNECTIONS
                is_unused = not link.calls and now_ns / 1e9 - connection.used > IDLE_SECONDS
                if is_stuck or connection.has_expired or (is_unused and not is_kept):
                    link.abort()
        for call in expired:
            call.expire()

    def close(self) -> None:
        """Ends all calls as ``closed`` and closes all connections. The loop must have stopped."""
        with self._lock:
            self._closed = True
            links = list(self._links)
            peers = list(self._peers.values())
            calls = [call for link in links for call in link.calls.values()]
            self._links = {}
            self._peers = {}
        for call in calls:
            call.fail("closed", "this node is closing")
        for peer in peers:
            self._fail_waiting(peer, "closed", "this node is closing")
        for link in links:
            link.stream.close()

    def counters(self) -> Mapping[str, int]:
        with self._lock:
            return dict(self._counts)

    def _on_call_ended(
        self, done: Callable[[Reply | CallFailure], None], outcome: Reply | CallFailure
    ) -> None:
        with self._lock:
            self._counts["answered" if isinstance(outcome, Reply) else outcome.reason] += 1
        done(outcome)

    def _on_cancelled(self, call: GroupCall) -> None:
        """Notifies the peer, or else breaks the connection if no other call waits on it."""
        if not call.sent or self._send_cancel(call.node_id, call.token):
            return
        with self._lock:
            for link in self._links:
                is_carrier = call.token in link.calls
                if is_carrier and all(carried.has_ended for carried in link.calls.values()):
                    link.abort()

    def _enqueue(self, addressee: Addressee, call: GroupCall) -> tuple[Reason, str] | None:
        """Queues *call* for its peer, or returns the reason for refusing it. Requires the lock."""
        size = call.payload_bytes
        if self._closed:
            return "closed", "this node is closing"
        if size > MAX_GROUP_BYTES:
            return "overflow", f"a group of {size} bytes exceeds the limit of {MAX_GROUP_BYTES}"

        peer = self._calls_to(addressee)
        waiting_bytes = sum(queued.payload_bytes for queued in peer.waiting if not queued.has_ended)
        if len(peer.waiting) >= MAX_CALLS or waiting_bytes + size > _MAX_QUEUED_BYTES:
            return "overflow", f"the send queue for {addressee.node_id} is full"
        if any(call.token in link.calls for link in peer.links):
            return "token", f"a group with this token is already in flight to {addressee.node_id}"
        if call.handed_ns < peer.retry_ns:
            return peer.failure
        peer.waiting.append(call)
        self._write_waiting(peer)
        return None

    def _calls_to(self, addressee: Addressee) -> _PeerCalls:
        peer = self._peers.get(addressee.node_id)
        if peer is None:
            peer = self._peers[addressee.node_id] = _PeerCalls(addressee.node_id, addressee.address)
        return peer

    def _fail_waiting(self, peer: _PeerCalls, reason: Reason, message: str) -> None:
        with self._lock:
            waiting, peer.waiting = peer.waiting, deque()
        for call in waiting:
            call.fail(reason, message)

    def _write_waiting(self, peer: _PeerCalls) -> None:
        """Writes queued calls while a connection takes them, or dials. Requires the lock."""
        for link in peer.links:
            if link.is_aborted:
                continue
            while peer.waiting and len(link.calls) < link.capacity and not link.stream.unsent_bytes:
                call = peer.waiting.popleft()
                now_ns = time.monotonic_ns()
                if call.deadline_ns <= now_ns:
                    self._loop.post(call.expire)
                elif (frame := call.begin(now_ns)) is not None:
                    link.calls[call.token] = call
                    link.stream.connection.used = now_ns / 1e9
                    self._counts["sent"] += 1
                    self._counts["bytes"] += call.payload_bytes
                    if not link.stream.write(frame):
                        self._loop.post(self._watch_writes, link)
                    call.written(link.stream.written_bytes, link.stream.acknowledged_bytes)

        if peer.waiting and not (peer.links or peer.dialling):
            self._dial(peer)

    def _dial(self, peer: _PeerCalls) -> None:
        peer.dialling += 1
        threading.Thread(target=self._open, args=(peer,), name="cluster-dial", daemon=True).start()

    def _open(self, peer: _PeerCalls) -> None:
        """Opens a connection. If that fails, so do the waiting calls, and new ones for a while."""
        connect_s = _CONNECT_SECONDS if peer.waiting else _PREPARE_CONNECT_SECONDS
        try:
            connection = self._connect(peer, connect_s)
        except PeerError as error:
            reason: Reason = "certificate"
            if error.cause == "identity":
                reason = "identity"
            elif error.cause in _UNREACHABLE_CAUSES:
                reason = "unreachable"
            with self._lock:
                peer.dialling -= 1
                peer.failure = (reason, str(error))
                peer.retry_ns = time.monotonic_ns() + _RETRY_NS
            self._fail_waiting(peer, reason, str(error))
            return

        link = _Link(CallStream(connection), min(connection.hello.calls, MAX_CALLS))
        with self._lock:
            peer.dialling -= 1
            if self._closed or peer.is_forgotten:
                connection.close()
                return
            self._counts["connections"] += 1
            self._links[link] = peer
            peer.links.append(link)
            self._loop.post(self._loop.add, link.stream.sock, partial(self._on_ready, link))
            for call in peer.waiting:
                call.held_up(time.monotonic_ns())
            self._write_waiting(peer)

    # The other methods run on the loop.

    def _watch_writes(self, link: _Link) -> None:
        if link in self._links:
            self._loop.watch_writes(link.stream.sock, True)

    def _on_ready(self, link: _Link, mask: int) -> None:
        peer = self._links.get(link)
        if peer is None:
            return
        if mask & selectors.EVENT_WRITE and link.stream.flush():
            self._loop.watch_writes(link.stream.sock, False)
        try:
            if mask & selectors.EVENT_READ:
                self._read_answers(link)
        except MalformedMessage as error:
            self._drop(link, "malformed", str(error))
        except OSError as error:
            self._drop(link, "lost", f"the connection to {peer.node_id} broke: {error}")
        if peer.waiting:
            with self._lock:
                self._write_waiting(peer)

    def _read_answers(self, link: _Link) -> None:
        for _ in range(_RECORDS_PER_TURN):
            count = link.stream.receive(self._record)
            link.received += self._record[:count]
            link.last_received_ns = time.monotonic_ns()
            while (answer := take_answer(link.received, MAX_REPLY_BYTES)) is not None:
                with self._lock:
                    call = link.calls.pop(answer.token, None)
                if call is None:
                    raise MalformedMessage("a response belongs to no call")
                call.answered(answer, link.last_received_ns)
            if count < RECORD_BYTES:  # the selector reports any further records
                return

    def _drop(self, link: _Link, reason: Reason, message: str) -> None:
        with self._lock:
            peer = self._links.pop(link, None)
            if peer is None:  # closed meanwhile
                return
            peer.links.remove(link)
        self._loop.remove(link.stream.sock)
        link.stream.close()
        for call in link.calls.values():
            call.fail(reason, message)
