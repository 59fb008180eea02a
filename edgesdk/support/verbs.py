"""Describes a request that a node answers, so that a package can offer one without importing the
cluster's transport."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import msgspec

T = TypeVar("T")


class Verb(NamedTuple):
    """Answers one kind of request from the cluster.

    Attributes:
        answer: Takes the request's body, which is untrusted, and returns plain data or structs. An
            EdgeError that it raises is sent to the caller. Called on any thread.
        for_nodes: Other nodes may send it too, not only administrators.
        max_bytes: The largest request, if the transport's default is too small.
        close: Releases what the verb has opened, when the node stops.
        with_caller: *answer* takes a pair instead: the node name in the caller's certificate (empty
            for an administrator), and the body.
        restricted_answer: Replaces *answer* for a node that was invited with ``--no-cameras``.
    """

    answer: Callable[[Any], Any]
    for_nodes: bool = False
    max_bytes: int | None = None
    close: Callable[[], object] | None = None
    with_caller: bool = False
    restricted_answer: Callable[[Any], Any] | None = None


def read_body(body: Any, kind: type[T], error: type[Exception], problem: str) -> T:
    """Validates an untrusted *body* as *kind*. Raises *error* with *problem* and the cause."""
    try:
        return msgspec.convert(body, kind)
    except msgspec.ValidationError as cause:
        raise error(f"{problem}: {cause}") from None
