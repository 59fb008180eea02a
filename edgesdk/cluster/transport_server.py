"""The server side of the transport: handles frame groups and requests from other nodes."""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np

from edgesdk.cluster.codec_pictures import MAX_REPLY_BYTES, GroupHeader, split
from edgesdk.cluster.pki import Role
from edgesdk.cluster.transport_connection import (
    NO_TOKEN,
    Address,
    AnswerHeader,
    SecureConnection,
    read_call,
    write_frame,
)
from edgesdk.errors import EdgeError, MalformedMessage

log = logging.getLogger(__name__)

MAX_REQUEST_BYTES = 1 << 20
_CALL_CONNECTIONS_A_MEMBER, _CALL_CONNECTIONS = 8, 512
_HELD_BYTES = 24 << 20
_LONGEST_NS = 60_000_000_000
_IDLE_SECONDS = 120.0  # twice the clients' idle timeout
_HEADER_SECONDS = 3.0
_ANSWER_SECONDS = 10.0
_LOOK_SECONDS = 0.02  # interval for checking that a group's caller is still connected
# The number of early cancellations to keep: a cancel message can overtake a large group.
_REMEMBERED = 256


@dataclass(frozen=True, slots=True)
class Caller:
    """The calling node, as identified by its certificate."""

    node_id: str
    number: int
    role: Role
    address: Address


BOTH_ROLES: frozenset[Role] = frozenset({"node", "operator"})


@dataclass(frozen=True, slots=True)
class Handler:
    """The handler of a verb, and the roles that may call it.

    *answer* receives the caller and the request body. The body and the return value are
    msgpack-compatible. It runs on a connection's thread and may be called concurrently. An
    EdgeError that it raises is returned to the caller.
    """

    answer: Callable[[Caller, Any], Any]
    roles: frozenset[Role] = frozenset({"operator"})
    most_bytes: int = MAX_REQUEST_BYTES


class IncomingGroup:
    """A frame group from a peer. It ends with :meth:`reply`, :meth:`fail` or its deadline.

    *origin* is the sender's number. *parts* are read-only views of the encoded images. They stay
    valid while referenced, and this object drops its references when the group ends. *deadline_ns*
    is on this node's ``time.monotonic_ns()`` clock. Thread-safe.
    """

    def __init__(
        self, origin: int, token: bytes, header: GroupHeader, payload_bytes: int, left_us: int
    ) -> None:
        self.origin, self.token = origin, token
        self.header, self.payload_bytes = header, payload_bytes
        self.arrived_ns = time.monotonic_ns()
        self.deadline_ns = self.arrived_ns + min(left_us * 1000, _LONGEST_NS)
        self.parts: Sequence[memoryview] = ()
        self.answer: tuple[AnswerHeader, bytes] | None = None
        self._ended = threading.Condition()
        self.cancelled = False
        """Whether the sender has stopped waiting, because it cancelled or the deadline passed."""

    @property
    def time_left_ns(self) -> int:
        return self.deadline_ns - time.monotonic_ns()

    @property
    def ending(self) -> str:
        """The outcome as counted: ``answered``, ``cancelled``, ``deadline`` or ``refused:...``."""
        reason = "" if self.answer is None else self.answer[0].reason
        if self.cancelled:
            return reason
        return f"refused:{reason}" if reason else "answered"

    def reply(self, body: bytes, provenance: bytes = b"") -> bool:
        """Responds with up to 8 MiB of packed values. Returns False if the group has ended.

        *provenance* (up to 4 KiB) describes what produced the values, for the origin's records.
        """
        if len(body) > MAX_REPLY_BYTES or len(provenance) > 4 << 10:
            return self.fail("failed", f"a response of {len(body)} bytes is too large")
        return self._end(AnswerHeader(provenance=provenance), body)

    def fail(self, reason: str, message: str = "") -> bool:
        """Rejects the call with a reason such as ``token`` or ``busy``; False if it has ended."""
        return self._end(AnswerHeader(reason, message[:1000]), b"")

    def cancel(self, reason: str = "cancelled") -> None:
        with self._ended:
            if self.answer is None:
                self.cancelled = True
                self.fail(reason)

    def take(self, payload: memoryview) -> None:
        """Stores the images, which lie back to back in *payload*."""
        parts = split(payload, self.header.sizes)
        with self._ended:
            if self.answer is None:
                self.parts = parts

    def wait(self, connection: SecureConnection) -> bool:
        """Waits for the group to end. Returns False if its connection closes first."""
        with self._ended:
            while self.answer is None:
                left_ns = self.time_left_ns
                if left_ns <= 0:
                    self.cancel("deadline")
                elif not (
                    self._ended.wait(min(left_ns / 1e9, _LOOK_SECONDS)) or connection.is_idle()
                ):
                    self.cancel()
                    return False
        return True

    def _end(self, header: AnswerHeader, body: bytes) -> bool:
        with self._ended:
            if self.answer is not None:
                return False
            self.answer = header, body
            self.parts = ()
            self._ended.notify_all()
        return True


class CallServer:
    """Handles incoming calls with one thread per connection. Thread-safe.

    arrived: called on that thread for each frame group, possibly concurrently. It may decode.
    known: called first, to check that the origin was given the token.

    Groups may occupy 24 MB in total. To prevent starvation, one peer may use only as much as
    remains free for the others (dynamic thresholds: A. K. Choudhury and E. L. Hahne, IEEE/ACM
    Transactions on Networking 6(2), 1998).
    """

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        *,
        arrived: Callable[[IncomingGroup], object],
        known: Callable[[int, bytes], bool] | None = None,
    ) -> None:
        self._handlers, self._arrived, self._known = dict(handlers), arrived, known
        self._lock = threading.Lock()
        self._connections: dict[SecureConnection, int] = {}  # oldest first, with their numbers
        self._held: dict[tuple[int, bytes], IncomingGroup] = {}
        self._unwanted: deque[tuple[int, bytes]] = deque(maxlen=_REMEMBERED)
        self._counts: Counter[str] = Counter()
        self._closed = False

    def serve(self, connection: SecureConnection) -> None:
        """Handles calls on *connection* until it ends, then closes it."""
        number = connection.subject.number
        with self._lock:
            if self._closed:
                connection.close()
                return
            own = [c for c, n in self._connections.items() if n == number]
            full = len(self._connections) >= _CALL_CONNECTIONS
            if len(own) >= _CALL_CONNECTIONS_A_MEMBER or full:
                self._counts["excess"] += 1
                oldest = own[0] if own else next(iter(self._connections))
                del self._connections[oldest]
                oldest.abort()
            self._connections[connection] = number
        try:
            while self._serve_one(connection):
                pass
        except MalformedMessage as error:
            self._count("malformed")
            log.info("%s sent a malformed call: %s", connection.subject.node_id, error)
            with suppress(OSError):
                _refuse(connection, NO_TOKEN, "malformed", str(error))
            connection.close_gently()
        except OSError:
            pass  # the caller disconnected or timed out
        finally:
            with self._lock:
                self._connections.pop(connection, None)
            connection.close()

    def cancel(self, number: int, token: bytes) -> None:
        """Cancels the group that node *number* has sent, or is about to send, with *token*."""
        with self._lock:
            group = self._held.get((number, token))
            if group is None:
                self._unwanted.append((number, token))
        if group is not None:
            group.cancel()

    def disconnect(self, condition: Callable[[SecureConnection], bool]) -> None:
        with self._lock:
            found = [connection for connection in self._connections if condition(connection)]
        for connection in found:
            connection.abort()

    def close(self) -> None:
        with self._lock:
            self._closed = True
        self.disconnect(lambda connection: True)

    def counters(self) -> Mapping[str, int]:
        with self._lock:
            return dict(self._counts)

    def held(self) -> tuple[int, int]:
        with self._lock:
            return len(self._held), sum(group.payload_bytes for group in self._held.values())

    def _count(self, how: str) -> None:
        with self._lock:
            self._counts[how] += 1

    def _serve_one(self, connection: SecureConnection) -> bool:
        found = read_call(connection, patience=_IDLE_SECONDS, header_seconds=_HEADER_SECONDS)
        if found is None:
            return False
        left_us, token, call, payload_size = found
        if call.group is None:
            self._serve_request(connection, call.verb, payload_size)
            return True
        group = IncomingGroup(connection.subject.number, token, call.group, payload_size, left_us)
        if not payload_size or sum(call.group.sizes) != payload_size:
            raise MalformedMessage(
                f"a group of {payload_size} bytes whose images add up to {sum(call.group.sizes)}"
            )
        reason = self._admit(group)
        if reason:
            self._count(f"refused:{reason}")
            _refuse(connection, token, reason, "")
            deadline = max(time.monotonic() + _HEADER_SECONDS, group.deadline_ns / 1e9)
            connection.discard(payload_size, deadline)
            return True
        try:
            return self._serve_group(connection, group)
        finally:
            with self._lock:
                self._held.pop((group.origin, token), None)
                self._counts[group.ending] += 1

    def _serve_group(self, connection: SecureConnection, group: IncomingGroup) -> bool:
        deadline = group.deadline_ns / 1e9
        try:
            # Untouched pages use no memory, so a header alone cannot make this node allocate.
            payload = np.empty(group.payload_bytes, np.uint8).data
            connection.read_into(payload, deadline)
            group.take(payload.toreadonly())
            del payload
        except OSError:
            group.cancel("deadline")
            raise
        try:
            self._arrived(group)
        except Exception:
            log.exception("failed to process a group from %s", connection.subject.node_id)
            group.fail("failed", "the peer failed to process the group")
        if not group.wait(connection):
            return False
        assert group.answer is not None
        header, body = group.answer
        held_ns = time.monotonic_ns() - group.arrived_ns
        write_frame(
            connection, held_ns, group.token, header, [body], time.monotonic() + _ANSWER_SECONDS
        )
        return True

    def _admit(self, group: IncomingGroup) -> str:
        """Admits the group, or returns the reason for refusing it."""
        if self._known is not None and not self._known(group.origin, group.token):
            return "token"
        key = group.origin, group.token
        with self._lock:
            if self._closed:
                return "closed"
            if key in self._held:
                return "token"
            if key in self._unwanted:
                return "cancelled"
            total = own = group.payload_bytes
            for (origin, _), held in self._held.items():
                total += held.payload_bytes
                own += held.payload_bytes if origin == group.origin else 0
            if own > _HELD_BYTES - total:
                return "busy"
            self._held[key] = group
        return ""

    def _serve_request(self, connection: SecureConnection, verb: str, size: int) -> None:
        deadline = time.monotonic() + _ANSWER_SECONDS
        subject = connection.subject
        handler = self._handlers.get(verb)
        allowed = handler is not None and subject.role in handler.roles
        most = handler.most_bytes if handler is not None and allowed else MAX_REQUEST_BYTES
        if size > most:
            raise MalformedMessage(f"a request of {size} bytes exceeds the limit of {most}")
        try:
            body = msgspec.msgpack.decode(connection.read(size, deadline))
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise MalformedMessage(f"malformed request: {error}") from None
        answer = b""
        if handler is None:
            header = AnswerHeader("protocol", f"{verb!r} is unknown to this version")
        elif not allowed:
            wanted = " or ".join(sorted(handler.roles))
            header = AnswerHeader("role", f"{verb} requires the role {wanted}, not {subject.role}")
        else:
            caller = Caller(subject.node_id, subject.number, subject.role, connection.address)
            try:
                header, answer = (
                    AnswerHeader(),
                    msgspec.msgpack.encode(handler.answer(caller, body)),
                )
            except EdgeError as error:
                header = AnswerHeader("refused", str(error)[:1000])
            except Exception as error:
                log.exception("the request %s failed", verb)
                told = f"{type(error).__name__}: {error} (a bug in edgesdk)"
                header = AnswerHeader("refused", told[:1000])
        write_frame(connection, 0, NO_TOKEN, header, [answer], time.monotonic() + _ANSWER_SECONDS)


def _refuse(connection: SecureConnection, token: bytes, reason: str, message: str) -> None:
    header = AnswerHeader(reason, message[:1000])
    write_frame(connection, 0, token, header, (), time.monotonic() + _HEADER_SECONDS)
