"""Defines what a running node shows of itself: its counters at one moment, and live pictures on
demand.

The runtime fills these types and implements :class:`NodeView`; the web surface and the live table
read them. Nothing here knows of either.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.records import ApplicationSummary, CameraState, EmulatedTimes, Placed, SinkStats
from edgesdk.values import Detections

LATENCY_BOUNDS = (
    *(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05),
    *(0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0),
)
"""Upper bounds in seconds, of latencies of frames and of operators."""


class HistogramView(msgspec.Struct, frozen=True, kw_only=True):
    """Shows a histogram at one moment.

    *counts* has one entry for each of *bounds* (values <= bound that exceed the one before) and a
    last one for what exceeds them all; *sum* is in the unit of *bounds*.
    """

    bounds: Sequence[float]
    counts: Sequence[int]
    sum: float


class CameraView(msgspec.Struct, frozen=True, kw_only=True):
    """Shows a camera now. *uri* is free of credentials; *reason* says why it is not streaming."""

    state: CameraState
    uri: str
    reason: str | None = None
    frames: int = 0
    fps: float = 0.0
    incarnations: int = 0
    restarts: int = 0
    width: int = 0
    height: int = 0
    codec: str | None = None
    damaged: int = 0
    dropped_full: int = 0
    unrecorded: int = 0
    decode_errors: int = 0
    """Deprecated: equal to *damaged*."""

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "decode_errors", self.damaged)


class DeviceView(msgspec.Struct, frozen=True, kw_only=True):
    """Shows a device that inferences run on; *lost*: why it gets no work, empty while it does."""

    lost: str = ""
    executed: int = 0


class OperatorView(msgspec.Struct, frozen=True, kw_only=True):
    """Shows a planned operator; *seconds*: of its runs."""

    kind: str
    id: str
    seconds: HistogramView


class BoxView(msgspec.Struct, frozen=True, kw_only=True):
    """Shows a machine that detects for other programs, as it describes itself.

    *devices*: its accelerators and processors by name; *emulated*: they only imitate one's times.
    *load*: the part of the last seconds in which they worked, 0 to 1. *detections*: pictures so
    far, *per_second*: of the last ten seconds. *possible*: pictures a second at most, by model.
    *loading*: models that are being loaded. *away*: why it does not answer; empty while it does.
    """

    name: str
    devices: tuple[str, ...] = ()
    emulated: bool = False
    load: float = 0.0
    detections: int = 0
    per_second: float = 0.0
    possible: Mapping[str, float] = {}
    loading: tuple[str, ...] = ()
    away: str = ""


class ClientView(msgspec.Struct, frozen=True, kw_only=True):
    """Shows a program that asks for detections, such as one detector of Frigate's.

    Each request is in one of *answered* (*elsewhere*: by another box) and *nothing*, by reason (see
    :class:`PoolView`); *per_second* counts the answers of the last ten seconds.
    """

    name: str
    model: str = ""
    answered: int = 0
    elsewhere: int = 0
    nothing: Mapping[str, int] = {}
    per_second: float = 0.0


class PoolView(msgspec.Struct, frozen=True, kw_only=True):
    """Shows the boxes that detect for other programs, and how well these are served.

    *boxes* begin with this one. *model*: the one that is asked for most now. *per_second*: answers
    of the last ten seconds, of *possible* ones. *in_time*: the share of the last minute's requests
    that got an answer; None without any. *lost_per_second*: those of the last ten seconds that got
    none. *nothing*: how many were answered with nothing since the start, by reason: ``busy`` (no
    box had time), ``loading`` (the model is not ready), ``failed`` (it broke, see the log), ``no
    model`` (none was sent yet), ``malformed`` (the request cannot be read). *one_more*: pictures a
    second that one more box would bring, by the devices of the boxes that are here; empty while
    there are enough. *blind*: why nothing can be detected now; empty while something can.
    *unheard*: why Home Assistant is told nothing of this; empty while it is, or need not be.
    """

    boxes: tuple[BoxView, ...] = ()
    clients: tuple[ClientView, ...] = ()
    model: str = ""
    per_second: float = 0.0
    possible: float = 0.0
    in_time: float | None = None
    lost_per_second: float = 0.0
    nothing: Mapping[str, int] = {}
    one_more: Mapping[str, float] = {}
    blind: str = ""
    unheard: str = ""


class PoolDocument(msgspec.Struct, frozen=True, kw_only=True):
    """Describes the answer of ``/pool``: the boxes that detect for other programs, as *node* knows
    them; None where it knows of none."""

    schema: Literal[1] = 1
    node: str
    pool: PoolView | None = None


class NodeSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """Shows a node at one moment.

    *ready* is true once every session is warm; *not_ready* says what is missing. *latency* is
    capture to result in seconds, by ``(application, camera)``. *queues* maps a queue's name to the
    entries waiting in it; *inferences* a card's name to the frames and crops it ran on. *placed*
    counts requests by where they were done. *pool* is there where this node detects for other
    programs.
    """

    name: str
    version: str
    seconds: float
    ready: bool
    not_ready: tuple[str, ...] = ()
    cameras: Mapping[str, CameraView] = {}
    applications: Mapping[str, ApplicationSummary] = {}
    latency: Mapping[tuple[str, str], HistogramView] = {}
    operators: Sequence[OperatorView] = ()
    queues: Mapping[str, int] = {}
    inferences: Mapping[str, int] = {}
    devices: Mapping[str, DeviceView] = {}
    placed: Placed = Placed()
    sinks: Mapping[str, SinkStats] = {}
    emulated: EmulatedTimes | None = None
    pool: PoolView | None = None


@dataclass(frozen=True)
class PreviewShape:
    """Describes a line or zone of an application: *points* (x, y) in [0, 1] of the frame.

    outputs: ``"application.output"`` of those that are measured by it; none if it is a gate's.
    """

    is_line: bool
    points: Sequence[Sequence[float]]
    outputs: Sequence[str] = ()


@dataclass(frozen=True, eq=False)
class PreviewFrame:
    """Holds a frame and what was found last.

    pixels: uint8, BGR ``[h, w, 3]`` or grey ``[h, w]``, never written by the reader, who drops it
    soon: it may hold a slot of the ring. detections: by ``"application.output"``. measurements:
    ``to_json()`` of the other outputs, by the same names. shapes: the applications' lines and
    zones. regions: where detectors looked, labelled by kind.
    """

    incarnation: int
    sequence: int
    capture_utc_ns: int
    pixels: NDArray[np.uint8]
    detections: Mapping[str, Detections] = field(default_factory=dict)
    measurements: Mapping[str, Any] = field(default_factory=dict)
    shapes: Sequence[PreviewShape] = ()
    regions: Sequence[Detections] = ()


class Preview(Protocol):
    """Shows one camera to somebody; until :meth:`close` the runtime keeps its newest result."""

    def latest(self) -> PreviewFrame | None:
        """Returns the newest frame with the newest results, or None before the first.

        The same object until there is something new. Never blocks.
        """

    def close(self) -> None:
        """Ends the preview; idempotent."""


class PastView(Protocol):
    """Defines what the web surface asks of the past. Any thread; answers take up to seconds.

    Times are UTC in nanoseconds; what is returned is JSON's. UsageError has words for whoever
    asked.
    """

    def timeline(self, start_ns: int, end_ns: int) -> Mapping[str, Any]:
        """Returns when there is video of each camera, and how much was found, step by step."""
        ...

    def picture(self, camera: str, utc_ns: int) -> bytes | None:
        """Returns the picture nearest to *utc_ns* as a JPEG; None where none is kept."""
        ...

    def moment(self, camera: str, utc_ns: int) -> Mapping[str, Any] | None:
        """Returns what each operator gave for the picture nearest to *utc_ns*."""
        ...

    def judge(self, said: bytes) -> None:
        """Keeps what a person says of a detection, as JSON."""
        ...

    def export(self) -> bytes:
        """Returns all that people said, with its pictures, as a ZIP archive of COCO's form."""
        ...

    def query(self, sql: str) -> Mapping[str, Any]:
        """Returns ``columns`` and ``rows``, the answer to one SELECT over results."""
        ...


class NodeView(Protocol):
    """Defines what the web surface asks a node; every method may be called from any thread."""

    def snapshot(self) -> NodeSnapshot:
        """Returns the counters now: takes well under a millisecond and waits for nothing slow."""

    def preview(self, camera: str) -> Preview:
        """Starts to look at *camera*; raises KeyError where there is none of that name."""
