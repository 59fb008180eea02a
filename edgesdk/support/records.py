"""Defines the JSON documents that edgesdk writes: result records, run summaries and errors.

``docs/reference/result-records.md`` describes them, and :mod:`edgesdk.cli.schemas` derives their
JSON Schemas.

Structs are immutable and can be shared between threads; the dicts and lists in them are immutable
by convention. Encoding writes every field, so readers can rely on every key being present.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import Annotated, Any, Literal

import msgspec

from edgesdk.errors import Cause, EdgeError
from edgesdk.support.redaction import redact

SchemaVersion = Literal[1]
FrameState = Literal["ok", "late", "dropped", "failed"]
CameraState = Literal["connecting", "streaming", "stalled", "reconnecting", "ended", "standby"]
Evidence = Literal["real", "stand-in", "simulated"]
SinkState = Literal["starting", "delivering", "retrying", "closed"]
SlowCause = Literal["decoding", "overrun", "inference", "operators", "failures", "damage"]
CheckState = Literal["ok", "limited", "missing", "broken"]
CheckLevel = Literal["present", "loads", "ran", "agrees"]

Count = Annotated[int, msgspec.Meta(ge=0)]
Nanoseconds = Annotated[int, msgspec.Meta(ge=0)]
Milliseconds = Annotated[float, msgspec.Meta(ge=0)]
Share = Annotated[float, msgspec.Meta(ge=0, le=1)]


class CaptureTime(msgspec.Struct, frozen=True, kw_only=True):
    """Holds a frame's capture time: UTC since 1970, and CLOCK_MONOTONIC of the capturing node."""

    utc_ns: int
    mono_ns: int


class Offload(msgspec.Struct, frozen=True, kw_only=True):
    """Describes how work was offloaded from the camera's node to the node that ran it.

    Attributes:
        origin: The name of the camera's node.
        codec: The codec that compressed the images, or None if they were sent uncompressed.
        wire_ns: The round-trip transfer time.
        differs: The factors that differ from the origin's session and can change the output
            (``variant``, ``backend``, ``backend version``, ``executed on``, ``hardware``,
            ``precision``, ``wire codec``). Empty if the origin would have produced the same bytes.
            None if the origin never had a session to compare with.
    """

    origin: str
    codec: str | None
    wire_ns: Nanoseconds
    differs: list[str] | None = None


class Provenance(msgspec.Struct, frozen=True, kw_only=True):
    """Records what produced part of the outputs.

    There is one entry per inference operator and per stateless custom operator. If several nodes
    processed the crops of one frame, each has an entry. *offload* is None if the camera's node did
    the work.
    """

    operator: str
    id: str
    execution_id: str
    model: str
    card: str
    backend: str
    backend_version: str
    precision: str
    executed_on: str
    evidence: Evidence = "real"
    offload: Offload | None = None


class StageTimes(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the nanoseconds that a frame spent in each stage, summed over its inference operators.

    *wire* is the transfer time to peers and back.
    """

    queue: Nanoseconds = 0
    prepare: Nanoseconds = 0
    infer: Nanoseconds = 0
    decode: Nanoseconds = 0
    wire: Nanoseconds = 0
    total: Nanoseconds = 0


class ResultRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Describes the outcome of one frame that passed an application's selectors.

    Attributes:
        outputs: The application's outputs by name, as ``to_json()`` of :mod:`edgesdk.values`. None
            if *state* is ``dropped`` or ``failed``.
        id: Derived from the other fields. It is the same in every delivery of the record, so
            receivers can deduplicate.
        rung: 0 at full accuracy. Under load, the rung of the camera's ladder that was used.
            With a list of models, the position of the one that *provenance* names.
        accuracy: The measured fraction of rung 0's detections that this rung finds. It is 1 for a
            list of models, which is not measured.
    """

    schema: SchemaVersion = 1
    id: str = ""
    app: str
    camera: str
    incarnation: Count
    sequence: Count
    state: FrameState
    reason: str | None = None
    captured: CaptureTime
    width: Count
    height: Count
    outputs: dict[str, Any] | None
    provenance: list[Provenance] = []
    timings_ns: StageTimes = StageTimes()
    rung: Count = 0
    accuracy: Share = 1.0

    def __post_init__(self) -> None:
        if not self.id:
            record_id = _record_id(
                self.app, self.camera, self.incarnation, self.sequence, self.captured.utc_ns
            )
            msgspec.structs.force_setattr(self, "id", record_id)


class UnreliableRecord(ResultRecord, frozen=True, kw_only=True):
    """A record from a time in which too few frames are analysed, or the whole view moves.

    It is a class of its own so that all other records are written without the field.
    """

    counts_unreliable: bool = True


class ModelListRecord(ResultRecord, frozen=True, kw_only=True):
    """A record from a list of models, with each one's share of the last 100 analysed frames."""

    model_shares: dict[str, Share]


class UnreliableModelListRecord(UnreliableRecord, frozen=True, kw_only=True):
    """An :class:`UnreliableRecord` with the field of a :class:`ModelListRecord`."""

    model_shares: dict[str, Share]


class FrameCounts(msgspec.Struct, frozen=True, kw_only=True):
    """Counts the frames of one camera for one application.

    At the end of a run, ``captured = skipped_sample + held + passed`` and ``passed = ok + late +
    dropped + failed``. During a run, frames in flight are counted in ``passed`` only. *duplicate*
    counts discarded second results for the same work and is part of neither sum.
    """

    captured: Count = 0
    skipped_sample: Count = 0
    held: Count = 0
    passed: Count = 0
    ok: Count = 0
    late: Count = 0
    dropped: Count = 0
    failed: Count = 0
    duplicate: Count = 0


class LatencyMs(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the latency from capture to result in milliseconds; None if no frame has completed."""

    p50: Milliseconds | None = None
    p99: Milliseconds | None = None


class SlowAnalysis(msgspec.Struct, frozen=True, kw_only=True):
    """Says why an application analyses a camera at well under its configured rate.

    Attributes:
        fps: The frames per second that are analysed within their deadline.
        configured_fps: The application's rate, or the camera's if that is lower.
        explanation: The *cause* in words.
    """

    fps: Annotated[float, msgspec.Meta(ge=0)]
    configured_fps: Annotated[float, msgspec.Meta(ge=0)]
    cause: SlowCause
    explanation: str
    remedy: str

    def __str__(self) -> str:
        rate = f"only {self.fps:g} of {self.configured_fps:g} FPS are analysed"
        return f"{rate}, because {self.explanation}; {self.remedy}"

    def describe(self, app: str, camera: str) -> str:
        """Returns a warning that names the application and the camera."""
        return f"application {app} on camera {camera}: {self}"


class ModelShare(msgspec.Struct, frozen=True, kw_only=True):
    """Describes the use of one model of a list, by one application on one camera.

    Attributes:
        frames: The frames that it has analysed.
        share: Its share of the last 100 analysed frames.
        is_current: Whether it has analysed the latest one.
        reason: Why some of those frames got a cheaper model, if that is known.
    """

    model: str
    frames: Count = 0
    share: Share = 0.0
    is_current: bool = False
    reason: str = ""

    def __str__(self) -> str:
        return f"{self.model} {100 * self.share:.0f} %"


class CameraFrames(msgspec.Struct, frozen=True, kw_only=True):
    """Summarises one application on one camera. *outputs*, *rung* and *accuracy* are the most
    recent ones.

    *counts_unreliable* says why its counts are unreliable at present, such as too few analysed
    frames, or is empty. *counts_unreliable_seconds* is for how long that has affected their totals.
    *slow* is set while the camera is analysed at well under its configured rate. *models* is
    empty unless a detector has a list of models.
    """

    frames: FrameCounts
    dropped_by_reason: dict[str, Count] = {}
    outputs: dict[str, Any] = {}
    latency_ms: LatencyMs = LatencyMs()
    rung: Count = 0
    accuracy: Share = 1.0
    counts_unreliable: str = ""
    counts_unreliable_seconds: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    slow: SlowAnalysis | None = None
    models: list[ModelShare] = []
    event_flood: str = ""
    """Why an output discards events at present."""
    unknown_conditions: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The crossings and entries that were not counted, because their condition was unknown."""

    @property
    def count_warning(self) -> str:
        """Returns a warning to show beside the counts, or an empty text."""
        if self.event_flood:
            return self.event_flood
        warnings = []
        if self.counts_unreliable:
            warnings.append(f"counts are unreliable: {self.counts_unreliable}")
        elif seconds := self.counts_unreliable_seconds:
            warnings.append(f"totals include {seconds:.0f} s of unreliable counts")
        if unknown := self.unknown_conditions:
            warnings.append(f"{unknown} not counted, because the condition was unknown")
        return "; ".join(warnings)


class ApplicationSummary(msgspec.Struct, frozen=True, kw_only=True):
    """Summarises one application, by camera name."""

    cameras: dict[str, CameraFrames]


class CameraSummary(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a camera at the end of a run.

    Attributes:
        uri: The source URI without credentials.
        fps: The frames received per second.
        damaged: The number of damaged frames that were discarded.
        codec: The video codec, and the decoder if the user configured decoders.
        unrecorded: The number of frames that should have been recorded but were not.
    """

    state: CameraState
    uri: str
    frames: Count
    incarnations: Count
    restarts: Count
    fps: Annotated[float, msgspec.Meta(ge=0)]
    damaged: Count = 0
    reason: str | None = None
    codec: str = ""
    unrecorded: Count = 0


class OperatorTiming(msgspec.Struct, frozen=True, kw_only=True):
    """Holds an operator's run time over *count* runs on all cameras."""

    p50_ms: Milliseconds
    p99_ms: Milliseconds
    count: Count


class SinkStats(msgspec.Struct, frozen=True, kw_only=True):
    """Holds a sink's delivery counters. Each record is counted in exactly one of the first three.

    Attributes:
        pending: Records that wait in memory or in the outbox on disk.
        discarded: Records that were dropped: the oldest ones when the outbox was full, and those
            that the receiver rejected permanently or that could not be encoded.
        undurable: Pending records that are in memory only, because the disk is not writable.
        target: The destination, without credentials.
        last_error: The most recent error, without credentials.
        writes_file: Whether the target is a file. If so, records that have not reached it when the
            process exits are lost.
    """

    name: str
    kind: str
    target: str
    state: SinkState
    delivered: Count
    pending: Count
    discarded: Count
    retries: Count
    undurable: Count = 0
    last_error: str | None = None
    writes_file: bool = False


class Placed(msgspec.Struct, frozen=True, kw_only=True):
    """Counts inference requests by where they ran. A request is one frame or up to eight of its
    crops.

    Attributes:
        executed: Requests that ran on this node.
        received: Those of *executed* that came from peers. A group of several frames counts once.
        offloaded: This node's requests whose results came from peers.
        duplicates: Second results for work that was abandoned on a peer and retried.
    """

    executed: Count = 0
    received: Count = 0
    offloaded: Count = 0
    duplicates: Count = 0


class EmulatedTimes(msgspec.Struct, frozen=True, kw_only=True):
    """Describes an emulated accelerator: the batches it ran, and how late they completed.

    If *overshoot_p99_ms* exceeds 5, timings measured with it are invalid.
    """

    name: str
    batches: Count = 0
    overshoot_p50_ms: Milliseconds | None = None
    overshoot_p99_ms: Milliseconds | None = None


class PeerShare(msgspec.Struct, frozen=True, kw_only=True):
    """Describes the part of a peer in a run over recordings. An empty *node* stands for all peers.

    *share* is the fraction that its *frames* are of those that needed decoding. *reason* says why
    it processed none, or no more.
    """

    node: str
    frames: Count = 0
    share: float = 0.0
    reason: str = ""


class RunSummary(msgspec.Struct, frozen=True, kw_only=True):
    """Describes the output of ``run --json``."""

    schema: SchemaVersion = 1
    command: Literal["run", "agent"] = "run"
    seconds: Annotated[float, msgspec.Meta(ge=0)]
    applications: dict[str, ApplicationSummary]
    cameras: dict[str, CameraSummary]
    inferences: dict[str, Count]
    operators: dict[str, OperatorTiming]
    sinks: dict[str, SinkStats] = {}
    emulated: EmulatedTimes | None = None
    placed: Placed = Placed()
    devices_lost: dict[str, str] = {}  # the last failure's reason; some devices have recovered
    fallbacks: tuple[str, ...] = ()  # a warning for each fallback model in use
    peers: tuple[PeerShare, ...] = ()  # with --from


class Check(msgspec.Struct, frozen=True):
    """Describes the result of one check of ``edgesdk doctor``.

    *next_step* is empty if no action is needed. *area* is the check's category and *cause* the
    reason that a connection failed; not every command sets them. *level* is how far an accelerator
    was seen to work: it is ``present``, its runtime ``loads``, an inference ``ran``, or the result
    ``agrees`` with the CPU.
    """

    name: str
    state: CheckState
    detail: str
    next_step: str = ""
    area: str = ""
    cause: Cause | None = None
    level: CheckLevel | None = None


class ErrorBody(msgspec.Struct, frozen=True, kw_only=True):
    """Describes the error: its class in :mod:`edgesdk.errors`, its message, the exit code."""

    class_: str = msgspec.field(name="class")
    message: str
    exit_code: Annotated[int, msgspec.Meta(ge=1, le=255)]


class ErrorDocument(msgspec.Struct, frozen=True, kw_only=True):
    """Describes the output of a command that fails with ``--json``."""

    schema: SchemaVersion = 1
    error: ErrorBody


_ENCODER = msgspec.json.Encoder()


def encode(document: Any) -> bytes:
    """Encodes *document* (a struct of this module, or JSON-compatible data) as JSON without a
    newline.

    Thread-safe. NaN and infinity become ``null``. Raises TypeError for a value that has no JSON
    form, such as a numpy array.
    """
    return _ENCODER.encode(document)


def encode_line(document: Any) -> bytes:
    """Encodes one line of a JSON lines file: :func:`encode` and a newline."""
    return _ENCODER.encode(document) + b"\n"


def print_line(document: Any) -> None:
    """Writes *document* to standard output, encoded by :func:`encode_line`."""
    sys.stdout.buffer.write(encode_line(document))
    sys.stdout.flush()


def map_images(
    outputs: Mapping[str, Any], replace: Callable[[str, dict[str, Any]], dict[str, Any] | None]
) -> dict[str, Any]:
    """Returns *outputs* with each image document replaced by the result of *replace*, or removed if
    that is None.

    *replace* also receives the image's name: the output's name, or the field name in a measurement.
    """
    mapped: dict[str, Any] = {}
    for name, value in outputs.items():
        if is_image(value):
            value = replace(name, value)
            if value is None:
                continue
        elif isinstance(value, Mapping) and any(map(is_image, value.values())):
            fields = {k: replace(k, v) if is_image(v) else v for k, v in value.items()}
            # Drop the images that were removed, but keep fields that were None already.
            value = {k: v for k, v in fields.items() if v is not None or value[k] is None}
        mapped[name] = value
    return mapped


def is_image(value: object) -> bool:
    """Returns whether *value* is the document of a :class:`~edgesdk.values.Picture`,
    with its JPEG.
    """
    if not isinstance(value, dict) or value.get("type") != "picture":
        return False
    return isinstance(value.get("jpeg"), bytes)  # a script may label any value as a picture


def record_id(record: ResultRecord | Mapping[str, Any]) -> str:
    """Returns the id that every delivery of *record* carries; a mapping without one gets the same
    id.

    Raises KeyError or TypeError where the fields that make it up are missing.
    """
    if isinstance(record, ResultRecord):
        return record.id
    stated = record.get("id")
    if isinstance(stated, str) and stated:
        return stated
    return _record_id(
        record["app"],
        record["camera"],
        record["incarnation"],
        record["sequence"],
        record["captured"]["utc_ns"],
    )


def _record_id(app: str, camera: str, incarnation: int, sequence: int, utc_ns: int) -> str:
    return f"{app}/{camera}/{incarnation}/{sequence}/{utc_ns}"


def error_document(error: BaseException) -> ErrorDocument:
    """Builds the document that ``--json`` prints for *error*, with credentials redacted."""
    exit_code = error.exit_code if isinstance(error, EdgeError) else 1
    message = redact(str(error)) or type(error).__name__
    return ErrorDocument(
        error=ErrorBody(class_=type(error).__name__, message=message, exit_code=exit_code)
    )
