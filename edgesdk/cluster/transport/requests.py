"""Requests to any node, each client on a connection of its own."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar

import msgspec

from edgesdk.cluster.pki.credentials import CertificateSubject, Credentials
from edgesdk.cluster.transport.connection import (
    CALLS,
    PROTOCOL,
    Address,
    Hello,
    SecureConnection,
    explained,
)
from edgesdk.cluster.transport.framing import (
    NO_TOKEN,
    AnswerHeader,
    CallHeader,
    pack_frame,
    read_answer,
)
from edgesdk.cluster.transport.pacing import BulkPacer, queueing_delay
from edgesdk.cluster.transport.tls import contexts_of
from edgesdk.errors import Cancelled, Cause, MalformedMessage, PeerError
from edgesdk.support.node_requests import Send

MAX_ANSWER_BYTES = 16 << 20
LIVE_TRAFFIC_VERB = "live_traffic"
_LIVE_TRAFFIC_INTERVAL_S = 1.0

_Client = TypeVar("_Client", bound="NodeClient")


def send_request(connection: SecureConnection, verb: str, body: Any, timeout: float) -> int:
    """Writes a request within *timeout* seconds, and returns its size. Raises PeerError."""
    deadline = time.monotonic() + timeout
    data = msgspec.msgpack.encode(body)
    with explained(connection.address):
        for piece in pack_frame(int(timeout * 1e9), NO_TOKEN, CallHeader(verb), [data]):
            connection.write(piece, deadline)
    return len(data)


def receive_answer(connection: SecureConnection, deadline: float) -> tuple[AnswerHeader, bytes]:
    """Reads an answer's header and payload. After a PeerError, the connection is unusable."""
    with explained(connection.address):
        _, header, payload = read_answer(connection, NO_TOKEN, MAX_ANSWER_BYTES, deadline)
    return header, payload


def answer_of(connection: SecureConnection, header: AnswerHeader, payload: bytes) -> Any:
    """Decodes an answer, or raises the node's refusal as a PeerError."""
    with explained(connection.address):
        if header.reason:
            cause: Cause = "role" if header.reason == "role" else "refused"
            raise PeerError(header.message, cause=cause)
        try:
            return msgspec.msgpack.decode(payload)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise MalformedMessage(f"malformed response: {error}") from None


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
        self._last_payload_bytes = 0  # of a request and its answer
        self._connection = SecureConnection.connect(
            contexts_of(credentials),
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
        deadline = time.monotonic() + self._timeout
        sent_bytes = send_request(self._connection, verb, body, self._timeout)
        header, payload = receive_answer(self._connection, deadline)
        self._last_payload_bytes = sent_bytes + len(payload)
        return answer_of(self._connection, header, payload)

    def close(self) -> None:
        self._connection.close()

    def __enter__(self: _Client) -> _Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class BulkClient(NodeClient):
    """Moves a file to or from a node in chunks that yield to live frames. Not thread-safe.

    pacer: continues with what an earlier transfer has learnt about the link.
    cancel: makes the next chunk raise Cancelled.
    must_yield: returns whether live frames need the link. By default, the other end is asked.
    """

    def __init__(
        self,
        credentials: Credentials,
        address: Address,
        *,
        timeout: float,
        expected: str | None = None,
        pacer: BulkPacer | None = None,
        cancel: threading.Event | None = None,
        must_yield: Callable[[], bool] | None = None,
    ) -> None:
        super().__init__(credentials, address, timeout=timeout, expected=expected)
        self._pacer = pacer or BulkPacer()
        self._cancel = cancel or threading.Event()
        self._must_yield = must_yield
        self._has_live_traffic = True
        self._next_question_s = 0.0

    def chunk_bytes(self) -> int:
        """Returns how many bytes the next chunk should have."""
        return self._pacer.chunk_bytes

    def transfer(self, verb: str, body: Any) -> Any:
        """Makes a request that sends or fetches one chunk, once the link has time for it."""
        chunk_bytes = self.chunk_bytes()
        if self._cancel.wait(self._pacer.pause_s):
            raise Cancelled("the transfer was cancelled")

        started_s = time.monotonic()
        answer = self.request(verb, body)

        # Only a chunk of about the planned size says how to pace them. A file's last is shorter.
        if chunk_bytes // 2 <= self._last_payload_bytes <= 2 * chunk_bytes:
            request_s = time.monotonic() - started_s
            queue_s = queueing_delay(self._connection.sock)
            self._pacer.observe(request_s, queue_s, self._must_yield or self._ask_for_live_traffic)
        return answer

    def _ask_for_live_traffic(self) -> bool:
        if time.monotonic() >= self._next_question_s:
            self._has_live_traffic = bool(self.request(LIVE_TRAFFIC_VERB))
            self._next_question_s = time.monotonic() + _LIVE_TRAFFIC_INTERVAL_S
        return self._has_live_traffic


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


def sender(credentials: Credentials) -> Send[Address]:
    """Returns the function with which a ``NodeRequest`` reaches a node by its address."""

    def send(address: Address, verb: str, body: Any, timeout_s: float) -> Any:
        return request(credentials, address, verb, body, timeout=timeout_s)

    return send
