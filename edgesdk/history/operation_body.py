"""Validates the requests about a node's history, and the replies. Times are UTC milliseconds."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, UnsetType

from edgesdk.errors import UsageError
from edgesdk.graph.events import MAX_TRACKS
from edgesdk.history.events.summary import Box

BoundedName = Annotated[str, msgspec.Meta(max_length=1000)]
_Time = Annotated[float, msgspec.Meta(ge=0, le=1 << 42)]
_Share = Annotated[float, msgspec.Meta(ge=0, le=1)]
_MissingPeriods = list[dict[str, Any]] | UnsetType  # set only for a shared camera


class OperationBody(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the arguments of a request for a timeline or frames. A period begins at *at*."""

    camera: BoundedName = ""
    at: _Time = 0.0
    until: _Time = 0.0
    box: Box | None = None
    outlines: Annotated[tuple[Box, ...], msgspec.Meta(max_length=MAX_TRACKS)] = ()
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


class HeatQuery(OperationBody, frozen=True, kw_only=True):
    """Asks for the heat of a period: that of the class *label*, or of all."""

    label: BoundedName = ""


class MissQuery(OperationBody, frozen=True, kw_only=True):
    """Asks why a *line* of *app* has missed a crossing. *counted* has its counts near that time."""

    app: BoundedName = ""
    line: BoundedName = ""
    direction: Literal["in", "out"] = "in"
    counted: Annotated[list[_Time], msgspec.Meta(max_length=1000)] = []


def _to_ns(milliseconds: float) -> int:
    """Rounds to microseconds, which a browser's numbers hold exactly."""
    return round(milliseconds * 1000) * 1000


class LearningAction(msgspec.Struct, frozen=True):
    """Learns from the marks of *camera*, confirms the result, or undoes the update in use.

    ``unmark`` takes back the suspect whose id is *mark*, and learns again.
    """

    camera: BoundedName
    action: Literal["learn", "confirm", "undo", "unmark"]
    mark: BoundedName = ""


class TimelineRow(msgspec.Struct):
    """Holds a camera's recorded periods, and the step, count and time of its peaks in *found*."""

    title: str = ""
    video: list[tuple[int, int]] = []
    found: list[tuple[int, int, int]] = []
    refusal: str = ""
    missing: _MissingPeriods = UNSET


class NodeTimeline(msgspec.Struct):
    """Holds what one node has recorded and detected, by camera."""

    step_ms: float = 1.0
    cameras: dict[str, TimelineRow] = {}
    note: str = ""
    complete: bool = True


class PreparedClip(msgspec.Struct):
    """Describes a clip that a node holds; see :class:`~edgesdk.history.video.clips.ClipFacts`."""

    id: str
    size: Annotated[int, msgspec.Meta(ge=0)]
    marks: Annotated[list[tuple[float, float]], msgspec.Meta(min_length=1)]
    end_ms: float
    seconds: float
    codec: str
    reencoded: str
    gaps: int
    damaged: int
    start_ms: float | UnsetType = UNSET  # only a playback has these two
    next_ms: float | UnsetType = UNSET
    missing: _MissingPeriods = UNSET


class ClipChunk(msgspec.Struct):
    """The reply to ``read``: the *size* of the whole clip in bytes, and a part of its *data*."""

    size: Annotated[int, msgspec.Meta(gt=0, le=1 << 30)]
    data: bytes


def converted(data: Any, kind: Any) -> Any:
    """Returns untrusted *data* as the struct *kind*. Raises UsageError."""
    try:
        return msgspec.convert(data, kind, strict=False)
    except msgspec.ValidationError as error:
        raise UsageError(f"invalid request or response: {error}") from None
