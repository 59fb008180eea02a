"""Sends a repeated request's answer as its difference from the previous one.

An open page asks every peer again and again, and most of each answer stays the same.
"""

from __future__ import annotations

import hashlib
import threading
import zlib
from collections.abc import Hashable, Mapping
from typing import Any, NamedTuple

import msgspec

from edgesdk.cluster.pki.restriction import VERBS_TO_RESTRICTED
from edgesdk.cluster.transport.peer_state import Peer
from edgesdk.cluster.transport.requests import MAX_ANSWER_BYTES
from edgesdk.cluster.transport.server import Caller, Handler
from edgesdk.errors import MalformedMessage, UsageError
from edgesdk.support.node_requests import UNKNOWN_VERB, NodeRequest, Send
from edgesdk.support.verbs import read_body

DELTA_VERB = "delta"

# zlib looks back 32 KiB, so each block gets the part of the base around its own position.
_BLOCK_BYTES = 16 << 10
_MARGIN_BYTES = 8 << 10
_MAX_BLOCKS = MAX_ANSWER_BYTES // _BLOCK_BYTES
_CACHE_BYTES = 4 << 20
_CACHE_ENTRIES = 1024


class _DeltaRequest(NamedTuple):
    verb: str
    body: Any
    base_digest: bytes


def pack_delta(data: bytes, base: bytes) -> list[bytes]:
    blocks = []
    for start in range(0, len(data), _BLOCK_BYTES):
        compressor = zlib.compressobj(zdict=_dictionary(base, start))
        blocks.append(compressor.compress(data[start : start + _BLOCK_BYTES]) + compressor.flush())
    return blocks


def unpack_delta(blocks: list[bytes], base: bytes) -> bytes:
    """Raises zlib.error if the untrusted *blocks* are damaged, or belong to another *base*."""
    parts = []
    for index, block in enumerate(blocks[:_MAX_BLOCKS]):
        decompressor = zlib.decompressobj(zdict=_dictionary(base, index * _BLOCK_BYTES))
        parts.append(decompressor.decompress(block, _BLOCK_BYTES))
    return b"".join(parts)


def _dictionary(base: bytes, start: int) -> bytes:
    return base[max(0, start - _MARGIN_BYTES) : start + _BLOCK_BYTES + _MARGIN_BYTES]


def _digest(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=8).digest()


class _LatestAnswers:
    """Keeps the latest answer to each node's kinds of request, in bounded memory. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._answers: dict[Hashable, bytes] = {}

    def get(self, key: Hashable) -> bytes:
        return self._answers.get(key, b"")

    def put(self, key: Hashable, answer: bytes) -> None:
        answers = self._answers
        with self._lock:
            answers.pop(key, None)
            answers[key] = answer
            while len(answers) > _CACHE_ENTRIES or sum(map(len, answers.values())) > _CACHE_BYTES:
                del answers[next(iter(answers))]


def _key(node: str, verb: str, body: Any) -> Hashable:
    # The pages Counts and Events use one verb.
    operation = body.get("operation") if isinstance(body, dict) else None
    return node, verb, str(operation)[:64]


class DeltaServer:
    """Answers :data:`DELTA_VERB` with the *handlers* of other verbs. Thread-safe."""

    def __init__(self, handlers: Mapping[str, Handler]) -> None:
        self._handlers = handlers
        self._latest = _LatestAnswers()

    def answer(self, caller: Caller, request: Any) -> tuple[bool, list[bytes]]:
        """Returns whether the caller's base was used, and the blocks."""
        verb, body, base_digest = read_body(
            request, _DeltaRequest, MalformedMessage, "malformed request"
        )
        handler = self._handlers.get(verb)
        if handler is None or caller.role not in handler.roles:
            raise UsageError(f"{verb[:64]!r} {UNKNOWN_VERB}")
        if refusal := handler.refusal(verb, caller):
            raise UsageError(refusal)

        answer = msgspec.msgpack.encode(handler.answer(caller, body))
        key = _key(caller.node_id, verb, body)
        base = self._latest.get(key)
        self._latest.put(key, answer)
        has_base = _digest(base) == base_digest
        return has_base, pack_delta(answer, base if has_base else b"")


class DeltaClient:
    """Wraps the requests of *send* so that peers answer with differences. Thread-safe."""

    def __init__(self, send: Send[Peer]) -> None:
        self._send = send
        self._latest = _LatestAnswers()

    def send(self, peer: Peer, verb: str, body: Any, timeout_s: float) -> Any:
        """Returns the whole untrusted answer. Raises EdgeError."""
        # The transport decides by the verb what a restricted peer is sent, so it stays visible.
        if peer.is_restricted and verb not in VERBS_TO_RESTRICTED:
            return self._send(peer, verb, body, timeout_s)

        key = _key(peer.node_id, verb, body)
        base = self._latest.get(key)
        request = NodeRequest[Any, Any](DELTA_VERB, tuple[bool, list[bytes]], timeout_s)
        has_base, blocks = request.ask(self._send, peer, _DeltaRequest(verb, body, _digest(base)))
        try:
            answer = unpack_delta(blocks, base if has_base else b"")
            self._latest.put(key, answer)
            return msgspec.msgpack.decode(answer)
        except (zlib.error, msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise MalformedMessage(f"malformed answer to {verb!r}: {error}") from None
