"""Declares the bodies of the node's HTTP API, in the notation of openapi_bodies.py."""

from __future__ import annotations

from types import NoneType
from typing import Annotated, Any, Literal, TypedDict

from msgspec import UNSET, Meta, Struct, UnsetType

from edgesdk.config.watch_settings import WatchSave, WatchSettings
from edgesdk.history.audit.comparison import AuditReport
from edgesdk.history.audit.tally import CrossingTally
from edgesdk.history.counts.report import CountReport
from edgesdk.history.events.heat_maps import HeatMap
from edgesdk.history.events.listing import EventRow
from edgesdk.history.events.marks import EventMark, MarkedTrack
from edgesdk.history.mark_operations import CameraLearning, LearningAction
from edgesdk.history.places.report import OccupancyCorrection, PlaceStatus
from edgesdk.history.sql.tables import QueryResult
from edgesdk.history.store.frame_annotations import Verdict
from edgesdk.history.video.overlay import Overlay
from edgesdk.node.cluster_view import ClusterActivity
from edgesdk.node.diagnostics.camera_process import CameraDiagnosis
from edgesdk.node.paths.messages import PathPreview, PathQuery
from edgesdk.node.peer_cameras import PeerCameraList
from edgesdk.site.search.messages import SearchAnswer
from edgesdk.support.problems import NodeProblem
from edgesdk.support.records import CameraFrames, SinkStats
from edgesdk.support.snapshot import ApplicationHealth, CameraView, DeviceView, PoolDocument
from edgesdk.support.speeds import SpeedUnit


class NodeIdentity(Struct):
    schema: Literal[1]
    node: str
    version: str
    seconds: Annotated[float, Meta(description="Uptime.")]


class Liveness(NodeIdentity):
    status: Literal["ok"]


class Readiness(Struct):
    schema: Literal[1]
    ready: bool
    not_ready: list[str]
    degraded: list[str]


class CameraStatus(Struct):
    camera: CameraView
    applications: dict[str, CameraFrames]


class NodeStatus(NodeIdentity):
    """`past` is true if the node has a history."""

    ready: bool
    not_ready: list[str]
    cameras: dict[str, CameraStatus]
    health: dict[str, ApplicationHealth]
    devices: dict[str, DeviceView]
    sinks: dict[str, SinkStats]
    publish_error: str
    warnings: list[str]
    problems: list[NodeProblem]
    past: bool
    account: str | None
    may_edit: bool


class RecordedCamera(Struct):
    node: str
    name: str
    title: str
    place: str = ""
    is_shared: bool = False


MissingPeriod = TypedDict("MissingPeriod", {"camera": str, "node": str, "from": float, "to": float})


class EventPage(Struct):
    """`labels`, `zones`, `outputs`, `attributes` and `cameras` are filter choices. `nodes` are
    those with a history. `apps` has the applications of each camera that has several."""

    node: str
    events: list[EventRow]
    next: str | None
    labels: list[str]
    zones: list[str]
    outputs: list[str]
    attributes: list[str]
    apps: dict[str, list[str]]
    cameras: list[RecordedCamera]
    nodes: list[str]
    absent: dict[str, str]
    notes: list[str]
    missing: list[MissingPeriod]
    speed_unit: SpeedUnit


class ClipRequest(Struct):
    camera: str
    at: float
    until: float | UnsetType = UNSET
    boxes: bool = False
    codecs: tuple[str, ...] = ("h264",)
    seek: bool = True


class Clip(Struct):
    """`size` is in bytes. Only a clip for playback has `start_ms` and `next_ms`. `reencoded` is
    the reason why it is not a stream copy, or empty. `gaps` counts the periods without video, and
    `damaged` the files that could not be read completely.
    """

    id: str
    size: int
    marks: list[tuple[float, float]]
    end_ms: float
    seconds: float
    codec: str
    reencoded: str
    gaps: int
    damaged: int
    start_ms: float | UnsetType = UNSET
    next_ms: float | UnsetType = UNSET
    missing: list[MissingPeriod] | UnsetType = UNSET


class CameraTimeline(Struct):
    """`video` has the start and end of each recorded period. `found` has a step's index, its
    highest object count and the time of that count. Times are milliseconds since the Unix epoch.
    `refusal` is the reason why this node may not show the camera's frames, or empty.
    """

    title: str
    video: list[tuple[int, int]]
    found: list[tuple[int, int, int]]
    refusal: str
    missing: list[MissingPeriod] | UnsetType = UNSET


class Timeline(Struct):
    step_ms: float
    cameras: dict[str, CameraTimeline]
    note: str
    complete: bool


class FrameDetection(Struct):
    """`box` is x1, y1, x2, y2 in fractions of the frame. Key points and an application's custom
    columns are additional fields.
    """

    box: tuple[float, float, float, float]
    label: str
    score: float
    track_id: int | None
    label_id: int | UnsetType = UNSET


class OperatorOutput(Struct):
    name: str
    where: str
    applications: list[str]
    items: list[FrameDetection]
    regions: list[FrameDetection]


class FrameOutputs(Struct):
    """`utc_ns` is a decimal string, because it exceeds the precision of JavaScript's numbers."""

    utc_ns: str
    incarnation: int
    sequence: int
    width: int
    height: int
    operators: list[OperatorOutput]
    verdicts: list[Verdict]
    note: str
    explainable: bool
    lines: (
        Annotated[
            dict[str, list[tuple[float, float]]], Meta(description="By `application.output`.")
        ]
        | UnsetType
    ) = UNSET
    node: Annotated[str, Meta(description="The peer that recorded it.")] | UnsetType = UNSET
    lines_since_ms: dict[str, int] | UnsetType = UNSET
    classes: list[str] | UnsetType = UNSET


class NewAnnotation(Verdict, frozen=True, kw_only=True):
    """`utc_ns` may be the decimal string of `FrameOutputs`."""

    utc_ns: int | str  # type: ignore[assignment]


class LearningStatus(Struct):
    """`node` is the one that answers."""

    node: str
    nodes: dict[str, list[CameraLearning]]
    absent: dict[str, str]
    refusal: str


class TraceRequest(Struct):
    camera: str
    at: float
    place: tuple[float, float] = (0.5, 0.5)


class Finding(Struct):
    """`kept` is true if the operator output the object, and null if that is uncertain. Only a line
    or a zone has `counted`."""

    operator: str
    where: str
    kept: bool | None
    why: str
    counted: bool | UnsetType = UNSET


class Tallies(Struct):
    tallies: dict[str, CrossingTally]
    notes: list[str]
    time_zone: str


class QueryRows(QueryResult, frozen=True, kw_only=True):
    """`truncated` is true if the result has reached the row limit."""

    truncated: bool


class Empty(Struct, forbid_unknown_fields=True):
    pass


ERRORS = {"default": "text/plain"}
REQUESTS: dict[str, Any] = {
    "PUT /cameras/{camera}/watch": WatchSave,
    "POST /cameras/{camera}/paths": PathQuery,
    "PUT /tallies/{tally}": CrossingTally,
    "POST /past/clips": ClipRequest,
    "POST /past/why": TraceRequest,
    "POST /past/verdicts": NewAnnotation,
    "POST /past/marks": EventMark,
    "POST /past/learning": LearningAction,
    "POST /past/places": OccupancyCorrection,
    "POST /past/query": str,
    "POST /past/query.csv": str,
    # The body is ignored, but generated clients send the required content type only with one.
    "POST /cluster/{node}/{camera}/diagnosis": Empty,
    "POST /tallies/{tally}/comparison": Empty,
}
RESPONSES: dict[str, dict[int, Any]] = {
    "GET /metrics": {200: "text/plain"},
    "GET /healthz": {200: Liveness},
    "GET /readyz": {200: Readiness, 503: Readiness},
    "GET /cameras": {200: NodeStatus},
    "GET /cameras/{camera}/watch": {200: WatchSettings},
    "PUT /cameras/{camera}/watch": {200: WatchSettings},
    "POST /cameras/{camera}/paths": {200: PathPreview},
    "GET /past/{camera}/heat": {200: HeatMap | None},
    "GET /tallies": {200: Tallies},
    "GET /tallies/{tally}.csv": {200: "text/csv"},
    "PUT /tallies/{tally}": {200: CrossingTally},
    "DELETE /tallies/{tally}": {200: NoneType},
    "POST /tallies/{tally}/comparison": {200: AuditReport},
    "GET /past/counts": {200: CountReport},
    "GET /past/counts.csv": {200: "text/csv"},
    "GET /past/places": {200: list[PlaceStatus]},
    "POST /past/places": {200: list[PlaceStatus]},
    "GET /pool": {200: PoolDocument},
    "GET /preview/{name}.{kind}": {200: ["image/jpeg", "multipart/x-mixed-replace"]},
    "GET /previews": {200: "multipart/form-data"},
    "GET /past/events": {200: EventPage},
    "GET /past/search": {200: SearchAnswer},
    "GET /past/events.csv": {200: "text/csv"},
    "GET /past/{camera}/thumbnails/{at}.jpg": {200: "image/jpeg", 204: []},
    "POST /past/clips": {200: Clip | None},
    "GET /past/{camera}/clips/{clip}.mp4": {200: "video/mp4", 206: "video/mp4", 416: []},
    "GET /past/{camera}/boxes": {200: Overlay | None},
    "GET /past/{camera}/step": {200: float | None},
    "GET /past/timeline": {200: Timeline},
    "GET /past/{camera}/{at}.jpg": {200: "image/jpeg"},
    "GET /past/{camera}/{at}.json": {200: FrameOutputs},
    "POST /past/why": {200: list[Finding] | None},
    "POST /past/verdicts": {200: NoneType},
    "POST /past/marks": {200: MarkedTrack},
    "GET /past/learning": {200: LearningStatus},
    "POST /past/learning": {200: NoneType},
    "GET /past/verdicts.zip": {200: "application/zip"},
    "POST /past/query": {200: QueryRows},
    "POST /past/query.csv": {200: "text/csv"},
    "GET /cluster/activity": {200: ClusterActivity},
    "GET /cluster/cameras": {200: PeerCameraList},
    "GET /cluster/{node}/{camera}/diagnosis": {200: CameraDiagnosis},
    "POST /cluster/{node}/{camera}/diagnosis": {200: CameraDiagnosis},
}
