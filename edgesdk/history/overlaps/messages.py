"""Declares the request ``history.tracks`` and its limits."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from edgesdk.history.operation_body import BoundedName
from edgesdk.history.overlaps.steps import POINT
from edgesdk.support.node_requests import LONG_REQUEST_S, NodeRequest

MAX_LISTED_HOURS = 14 * 24
MAX_HOUR_BYTES = 40_000 * POINT.itemsize

_Hour = Annotated[int, Meta(ge=0, le=1 << 21)]  # since 1970
_Traffic = Annotated[float, Meta(ge=0, le=1e12)]


class TrackedCamera(msgspec.Struct, frozen=True):
    """Describes what *node* has stored of a camera.

    *hours* has an estimate of each hour's tracks. *refusal* is why the caller may not read them.
    """

    name: BoundedName
    node: BoundedName
    folder: BoundedName = ""
    place: BoundedName = ""
    is_shared: bool = False
    hours: Annotated[list[tuple[_Hour, _Traffic]], Meta(max_length=MAX_LISTED_HOURS)] = []
    refusal: BoundedName = ""


class TracksRequest(msgspec.Struct, frozen=True):
    """Requests the points of an *hour* in a *folder* of *node*; without a folder, the cameras."""

    node: BoundedName = ""
    folder: BoundedName = ""
    hour: _Hour = 0


class TracksReply(msgspec.Struct):
    """Holds the *points*, or the *cameras* and the reason for each node that is *absent*."""

    cameras: Annotated[list[TrackedCamera], Meta(max_length=10_000)] = []
    absent: dict[str, str] = {}
    points: Annotated[bytes, Meta(max_length=MAX_HOUR_BYTES)] = b""


TRACKS = NodeRequest[TracksRequest, TracksReply]("history.tracks", TracksReply, LONG_REQUEST_S)
