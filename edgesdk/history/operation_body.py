"""Validates the requests about a node's history, and the replies. Times are UTC milliseconds."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from edgesdk.errors import UsageError
from edgesdk.history.events.summary import Box

BoundedName = Annotated[str, msgspec.Meta(max_length=1000)]
_Time = Annotated[float, msgspec.Meta(ge=0, le=1 << 42)]
_Share = Annotated[float, msgspec.Meta(ge=0, le=1)]


class OperationBody(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the arguments of all operations but ``events``. *at* is a time or a period's start."""

    camera: BoundedName = ""
    at: _Time = 0.0
    until: _Time = 0.0
    box: Box | None = None
    place: tuple[_Share, _Share] = (0.5, 0.5)
    codecs: Annotated[tuple[BoundedName, ...], msgspec.Meta(max_length=8)] = ("h264",)
    seek: bool = True
    boxes: bool = False
    clip: BoundedName = ""
    offset: Annotated[int, msgspec.Meta(ge=0, le=1 << 40)] = 0
    length: Annotated[int, msgspec.Meta(ge=0, le=4 << 20)] = 0

    @property
    def at_ns(self) -> int:
        return _to_ns(self.at)

    @property
    def until_ns(self) -> int:
        return _to_ns(self.until)


def _to_ns(milliseconds: float) -> int:
    """Rounds to microseconds, which a browser's numbers hold exactly."""
    return round(milliseconds * 1000) * 1000


class ClipChunk(msgspec.Struct):
    """The reply to ``read``: the *size* of the whole clip in bytes, and a part of its *data*."""

    size: int
    data: bytes


def checked_body(body: Any, kind: type | None = None) -> Any:
    """Returns the arguments of an operation, fit to be sent to a peer. *kind* is their struct, by
    default OperationBody. Raises UsageError."""
    arguments = msgspec.to_builtins(converted(body, kind or OperationBody))
    try:
        msgspec.msgpack.encode(arguments)
    except OverflowError:
        raise UsageError("invalid request: a number has more than 64 bits") from None
    return arguments


def converted(data: Any, kind: Any) -> Any:
    """Returns untrusted *data* as the struct *kind*. Raises UsageError."""
    try:
        return msgspec.convert(data, kind, strict=False)
    except msgspec.ValidationError as error:
        raise UsageError(f"invalid request or response: {error}") from None
