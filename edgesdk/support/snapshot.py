"""Defines a running node's status: a snapshot of its counters.

The runtime fills these types, and the web UI and the live table read them. Their field names are
released JSON keys, including ``nothing`` (empty responses), ``blind`` (detection is unavailable)
and ``unheard`` (Home Assistant receives nothing).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Literal

import msgspec

from edgesdk.support.problems import KINDS, NodeProblem, Outlet, texts_of
from edgesdk.support.records import (
    ApplicationSummary,
    CameraFrames,
    CameraState,
    EmulatedTimes,
    Placed,
    SinkStats,
)

LATENCY_BOUNDS = (
    *(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05),
    *(0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0),
)
"""Histogram bucket bounds in seconds, for frame and operator latencies."""


class HistogramView(msgspec.Struct, frozen=True, kw_only=True):
    """Holds a snapshot of a histogram.

    *counts* has one non-cumulative entry per upper bound in *bounds*, and a last entry for values
    above all bounds. *sum* is in the unit of *bounds*.
    """

    bounds: Sequence[float]
    counts: Sequence[int]
    sum: float


class CameraView(msgspec.Struct, frozen=True, kw_only=True):
    """Holds a camera's status. *uri* has no credentials; *reason* explains why it is
    not streaming. *title* is its display name, or empty. *watch* has name and ``params`` of the
    configured ``watch`` application that runs on this camera only, if there is one. A camera that
    is shared by *nodes* has the state ``standby`` here while another one, its *owner*, runs it.
    """

    state: CameraState
    uri: str
    title: str = ""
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
    watch: tuple[str, dict[str, Any]] | None = None
    nodes: tuple[str, ...] = ()
    owner: str = ""
    place: str = ""


class SharedCameraView(msgspec.Struct, frozen=True):
    """Names the node that runs a shared camera. *problem* explains why none does.

    One node *is_reporter* of the camera's state to others: its owner, if it has one. Its *spares*
    are not listed, but may have run it. The file of the node *editor* has its settings.
    """

    owner: str = ""
    problem: str = ""
    is_reporter: bool = False
    spares: tuple[str, ...] = ()
    editor: str = ""


class ListedNodeView(msgspec.Struct, frozen=True):
    """Describes a node that the shared *cameras* list.

    Attributes:
        problems: What it has lastingly been unable to do for them, each with its remedy.
        is_fit: It can run them all now. A node that is restarting is not, but has no problem.
        is_reporter: Whether this node is the one that notifies of its problems.
        is_off: It has been a peer, and is not connected now.
    """

    cameras: tuple[str, ...]
    problems: tuple[str, ...] = ()
    is_fit: bool = True
    is_reporter: bool = False
    is_off: bool = False


class CameraLabel(msgspec.Struct, frozen=True):
    """Names a camera of another node."""

    name: str
    title: str = ""
    place: str = ""

    def __str__(self) -> str:
        is_plain = self.title.casefold() in ("", self.name.casefold())
        return self.name if is_plain else f'{self.name} "{self.title}"'


class AbsentNode(msgspec.Struct, frozen=True):
    """Describes a node of the cluster that does not answer.

    Attributes:
        last_seen: A Unix time, or None if it is unknown.
        cameras: Those that only it can run.
        is_lost: False if no shared camera lists it, and it is optional, or has no cameras and was
            shut down cleanly.
        shared: The shared cameras that list it.
        is_connected: It has only missed a request so far, so it may be busy.
        only_infers: It was invited with ``--no-cameras``, and has none of its own.
    """

    node: str
    last_seen: int | None = None
    cameras: tuple[CameraLabel, ...] = ()
    is_lost: bool = True
    shared: tuple[str, ...] = ()
    is_connected: bool = False
    only_infers: bool = False


class OwnerPeriod(msgspec.Struct, frozen=True, array_like=True):
    """Holds a period, in UTC milliseconds, in which *node* ran a shared *camera*.

    If it *is_duplicate*, this node ran the camera too, and then gave way.
    """

    camera: str
    node: str
    start_ms: int
    end_ms: int
    is_duplicate: bool = False


class DeviceView(msgspec.Struct, frozen=True, kw_only=True):
    """Holds an inference device's status. *lost* explains why it is out of service, or is empty."""

    lost: str = ""
    executed: int = 0


class OperatorView(msgspec.Struct, frozen=True, kw_only=True):
    """Holds a planned operator's status; *seconds* describes its run times."""

    kind: str
    id: str
    seconds: HistogramView


class PoolDevice(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the status of one accelerator or CPU of a node.

    Attributes:
        hardware: The device's description.
        inference_ms: The duration of one inference, by the models that it runs.
        unused: Why it does not run a model, and the remedy, by model.
        in_use: Whether it serves the pool's requests. Set by the node that serves the clients.
        problem: Why it does not serve them, or not all of their models, and the remedy.
    """

    name: str
    hardware: str = ""
    inference_ms: Mapping[str, float] = {}
    unused: Mapping[str, str] = {}
    in_use: bool = False
    problem: str = ""


class BoxView(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the self-reported status of a node in a detector pool.

    Attributes:
        devices: The names of its accelerators and CPUs.
        emulated: Whether the devices only emulate an accelerator's timing.
        load: The devices' utilisation over the last few seconds, from 0 to 1.
        detections: The number of images processed.
        per_second: The throughput over the last ten seconds.
        possible: The capacity in images per second, by model.
        loading: The models that are being loaded.
        away: Why the node does not respond; empty if it does.
        device_status: Every device, in use or not.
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
    device_status: tuple[PoolDevice, ...] = ()


class ClientView(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the status of a client, such as one Frigate detector or a camera with the C library.

    Each request is counted in either *answered* or *nothing* (empty responses by reason, see
    :class:`PoolView`). *elsewhere* counts the responses that a peer computed. *per_second* is the
    response rate over the last ten seconds. *connections* is counted for the C library only.
    """

    name: str
    model: str = ""
    answered: int = 0
    elsewhere: int = 0
    nothing: Mapping[str, int] = {}
    per_second: float = 0.0
    connections: int = 0


class PoolView(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the status of a detector pool and its clients.

    Attributes:
        boxes: The pool's nodes, this node first.
        model: The most requested model at present.
        per_second: The response rate over the last ten seconds.
        possible: The capacity in responses per second.
        in_time: The fraction of the last minute's requests that got a result; None without
            requests.
        lost_per_second: The rate of empty responses over the last ten seconds.
        nothing: Empty responses since the start, by reason: ``busy`` (no node had capacity),
            ``loading`` (the model is not ready), ``failed`` (see the log), ``no model`` (none was
            sent yet), ``malformed`` (the request is invalid).
        one_more: The images per second that another node would add, by the device types in the
            pool; empty while capacity is sufficient.
        blind: Why detection is unavailable; empty while it works.
        unheard: Why the status cannot be published to Home Assistant; empty if it is published or
            not configured.
        missing: The models of Frigate's detectors that have not returned after an outage. *blind*
            then asks for a restart of Frigate.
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
    missing: tuple[str, ...] = ()


class PeerView(msgspec.Struct, frozen=True, kw_only=True):
    """Holds what became of the frame groups that a node offered to one peer, since it started.

    Attributes:
        sent: The groups that the peer accepted and was sent.
        refusals: The offers that it did not accept, by reason.
        failures: The accepted groups that came back without results, by reason.
        passed_over: Why the last group was not offered to it, if it was not.
        jpeg_quality: The quality of the last compressed group that it was sent, if any.
    """

    node: str
    sent: int = 0
    refusals: Mapping[str, int] = {}
    failures: Mapping[str, int] = {}
    passed_over: str = ""
    jpeg_quality: int | None = None


class MembershipView(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the state of a node's cluster certificate, identity and offloading.

    Attributes:
        expires: When the certificate expires, as Unix time; 0 if its bundle is damaged.
        valid: False while it is expired, revoked or not yet valid, which stops cluster traffic.
        duplicate: Whether two machines use the identity of this node or of a peer.
        warnings: What needs an administrator, each with its remedy.
        peers: The connected peers.
        link_bps: The rate of the node's link to them in bits per second; 0 outside a cluster.
        clients: The clients of the C library that are connected, or were in the last hour.
        absent: The nodes that are not connected.
    """

    expires: float = 0.0
    valid: bool = False
    duplicate: bool = False
    warnings: tuple[str, ...] = ()
    peers: tuple[PeerView, ...] = ()
    link_bps: float = 0.0
    clients: tuple[ClientView, ...] = ()
    absent: tuple[AbsentNode, ...] = ()


class PoolDocument(msgspec.Struct, frozen=True, kw_only=True):
    """Describes the response of ``/pool``: the detector pool as known to *node*, or None if there
    is none. *fallbacks* and *slow_analyses* are as in :class:`NodeSnapshot`. *problems* has the
    texts that ``edgesdk top`` shows.
    """

    schema: Literal[1] = 1
    node: str
    pool: PoolView | None = None
    membership: MembershipView | None = None
    fallbacks: tuple[str, ...] = ()
    slow_analyses: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()


ApplicationState = Literal["running", "slow", "failing", "stalled", "restarting", "quarantined"]
"""From best to worst."""


class ApplicationHealth(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the state of an application's own code on one node.

    Attributes:
        state: ``running``; ``slow`` (an operator cannot keep up, so frames are dropped);
            ``failing`` (an operator keeps raising exceptions); ``stalled`` (an operator does not
            return); ``restarting`` (its worker failed); ``quarantined`` (its worker kept failing).
        restarts: How often its worker has been replaced after a failure.
        operator: The operator behind *error*, with its source location; empty if there is none.
        error: The current problem, or else the worker's last failure; empty if there was none.
        pid: The id of its worker process; 0 without one.
    """

    state: ApplicationState = "running"
    isolation: Literal["process", "thread"] = "thread"
    restarts: int = 0
    operator: str = ""
    error: str = ""
    pid: int = 0

    @property
    def is_faulty(self) -> bool:
        """Returns whether its code is at fault, so that more capacity would not help."""
        return self.state not in ("running", "slow")

    def __str__(self) -> str:
        return ": ".join(filter(None, (self.state, self.operator, self.error)))


class NodeSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """Holds a node's status at one moment.

    Attributes:
        ready: True once every session is warmed up, while peers run the models that it cannot.
        not_ready: What the node is still waiting for.
        latency: Seconds from capture to result, by ``(application, camera)``.
        queues: The number of waiting entries, by queue name.
        inferences: The number of frames and crops processed, by model card name.
        placed: Request counts by where they ran.
        pool: The detector pool's status, if this node serves one.
        health: The state of each application's own code, by application.
        membership: The state of the node's certificate, if it is in a cluster.
        fallbacks: A warning, with its remedy, for each fallback model in use.
        publish_error: Why publishing to Home Assistant fails; empty if it works or is off.
        warnings: A warning, with its remedy, for each unused camera, notification rule that cannot
            fire, and rule whose last image was dropped.
        node_problems: What the nodes of shared cameras cannot do for them, each with its remedy.
        disk_problems: Why the history or the node's state cannot be written, with the remedy.
        reported: The problems that its other fields do not imply; see :meth:`problems`.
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
    health: Mapping[str, ApplicationHealth] = {}
    membership: MembershipView | None = None
    fallbacks: tuple[str, ...] = ()
    publish_error: str = ""
    warnings: tuple[str, ...] = ()
    node_problems: tuple[str, ...] = ()
    disk_problems: tuple[str, ...] = ()
    reported: tuple[NodeProblem, ...] = ()

    def problems(self, outlet: Outlet | None = None) -> list[NodeProblem]:
        """Returns the node's problems, the gravest first, or only those that *outlet* shows."""
        problems = [*self._implied_problems(), *self.reported]
        problems.sort(key=lambda problem: list(KINDS).index(problem.kind))
        return [problem for problem in problems if outlet is None or problem.reaches(outlet)]

    def _implied_problems(self) -> Iterator[NodeProblem]:
        for reason in self.not_ready:
            yield NodeProblem("not_ready", "", reason)
        if self.pool is not None and self.pool.blind:
            yield NodeProblem("pool", "", f"detection is unavailable: {self.pool.blind}")
        for app, health in self.health.items():
            if health.state != "running":
                yield NodeProblem("application", app, f"application {app} is {health}")
        for name, device in self.devices.items():
            if device.lost:
                remedy = "check its connection, power and driver"
                yield NodeProblem("device", name, f"device {name} is lost: {device.lost}; {remedy}")

        for app, summary in self.applications.items():
            for camera, frames in summary.cameras.items():
                if frames.slow is not None:
                    yield NodeProblem("slow", camera, frames.slow.describe(app, camera))
                if frames.event_flood:
                    text = f"application {app} on camera {camera}: {frames.event_flood}"
                    yield NodeProblem("event_flood", camera, text)

    def frames_of(self, camera: str) -> dict[str, CameraFrames]:
        """Returns the counts and outputs of each application that has run on *camera*."""
        applications = self.applications.items()
        return {app: each.cameras[camera] for app, each in applications if camera in each.cameras}

    def slow_analyses(self) -> tuple[str, ...]:
        """Returns a warning, with its cause and remedy, for each application and camera that is
        analysed at well under its configured rate."""
        return texts_of(self.problems(), "slow")
