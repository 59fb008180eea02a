"""Prometheus metrics of a node. Each scrape reads one consistent snapshot."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import get_args

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from edgesdk.node.web.sensors import powers, temperatures
from edgesdk.support.problems import KINDS
from edgesdk.support.records import CameraFrames, CameraState, SinkState
from edgesdk.support.snapshot import (
    ApplicationState,
    HistogramView,
    MembershipView,
    NodeSnapshot,
    PoolView,
)
from edgesdk.support.web.views import NodeView


def make_registry(view: NodeView, *, with_outputs: bool = True) -> CollectorRegistry:
    """Creates a private registry, so that other metrics in the process are not exported.

    *with_outputs* includes the applications' measurements, such as the number of people.
    """
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_NodeCollector(view, with_outputs))
    ProcessCollector(registry=registry)
    return registry


Rows = Iterable[tuple[Sequence[str], float]]
"""Values of a metric, each with its labels."""


class _NodeCollector(Collector):
    def __init__(self, view: NodeView, with_outputs: bool) -> None:
        self._view = view
        self._with_outputs = with_outputs

    def collect(self) -> Iterator[Metric]:
        snapshot = self._view.snapshot()
        info = InfoMetricFamily("edgesdk_node", "Node name and edgesdk version.")
        info.add_metric([], {"node": snapshot.name, "version": snapshot.version})
        yield info
        yield _gauge(
            "ready", "1 once all models are loaded and warmed up.", [], [((), snapshot.ready)]
        )
        yield _gauge(
            "uptime_seconds", "Seconds since the node started.", [], [((), snapshot.seconds)]
        )
        yield _problems(snapshot)
        for metric in _frames(snapshot):
            if self._with_outputs or metric.name != "edgesdk_output":
                yield metric
        yield from _applications(snapshot)
        yield from _cameras(snapshot)
        yield from _work(snapshot)
        yield from _devices(snapshot)
        yield from _sinks(snapshot)
        help_text = "The number of model requirements and lists that use a fallback model."
        yield _gauge("fallback_models", help_text, [], [((), len(snapshot.fallbacks))])
        if snapshot.membership is not None:
            yield from _membership(snapshot.membership)
        if snapshot.pool is not None:
            yield from _pool(snapshot.pool)


def _problems(snapshot: NodeSnapshot) -> Metric:
    kinds = [problem.kind for problem in snapshot.problems()]
    rows = [((kind,), kinds.count(kind)) for kind in KINDS]
    return _gauge("problems", "The number of the node's present problems.", ["kind"], rows)


def _frames(snapshot: NodeSnapshot) -> Iterator[Metric]:
    labels = ["app", "camera"]
    streams = [
        ((app, camera), stream)
        for app, app_summary in snapshot.applications.items()
        for camera, stream in app_summary.cameras.items()
    ]

    def rows(**fields: str) -> Rows:
        """Yields the frame counts in *fields*, using each key as an additional label value."""
        for label_values, stream in streams:
            for label, name in fields.items():
                yield (*label_values, label), getattr(stream.frames, name)

    captured = ((label_values, stream.frames.captured) for label_values, stream in streams)
    yield _counter("frames_captured", "Frames received by the application.", labels, captured)

    skipped = rows(sample="skipped_sample", gate="held")
    yield _counter(
        "frames_skipped",
        "Frames skipped by a selector (sampling or gate).",
        [*labels, "by"],
        skipped,
    )

    passed = ((label_values, stream.frames.passed) for label_values, stream in streams)
    yield _counter("frames_passed", "Frames that passed the selectors.", labels, passed)

    help_text = "Passed frames by final state. The remainder is in flight."
    ended = rows(ok="ok", late="late", dropped="dropped", failed="failed")
    yield _counter("frames_ended", help_text, [*labels, "state"], ended)

    dropped = (
        ((*label_values, reason), count)
        for label_values, stream in streams
        for reason, count in stream.dropped_by_reason.items()
    )
    yield _counter("frames_dropped", "Dropped frames by reason.", [*labels, "reason"], dropped)

    accuracy = ((label_values, stream.accuracy) for label_values, stream in streams)
    yield _gauge(
        "accuracy",
        "Accuracy at the current degradation level, relative to the best level.",
        labels,
        accuracy,
    )

    models = [
        ((*label_values, share.model), share)
        for label_values, stream in streams
        for share in stream.models
    ]
    frames = ((label_values, share.frames) for label_values, share in models)
    help_text = "Frames analysed by each model of a list."
    yield _counter("model_frames", help_text, [*labels, "model"], frames)

    shares = ((label_values, share.share) for label_values, share in models)
    help_text = "Share of the last 100 analysed frames for each model of a list."
    yield _gauge("model_share", help_text, [*labels, "model"], shares)

    help_text = "1 while the application counts on too few frames, or a moving or frozen view."
    unreliable = (
        (label_values, bool(stream.counts_unreliable)) for label_values, stream in streams
    )
    yield _gauge("counts_unreliable", help_text, labels, unreliable)

    help_text = "1 while a camera is analysed at well under its configured rate."
    slow = (
        ((*label_values, stream.slow.cause, stream.slow.remedy), 1)
        for label_values, stream in streams
        if stream.slow is not None
    )
    yield _gauge("analysis_slow", help_text, [*labels, "cause", "remedy"], slow)

    numbers = (
        ((*label_values, *field), n)
        for label_values, stream in streams
        for field, n in _numbers(stream)
    )
    yield _gauge(
        "output", "Numeric fields of the latest outputs.", [*labels, "output", "field"], numbers
    )

    yield _histogram(
        "latency_seconds", "Latency from capture to result, in seconds.", labels, snapshot.latency
    )


def _numbers(stream: CameraFrames) -> Iterator[tuple[tuple[str, str], float]]:
    for name, value in stream.outputs.items():
        if not isinstance(value, dict):
            continue
        for field, number in value.items():
            if isinstance(number, int | float) and not isinstance(number, bool):
                yield (name, field), number


def _applications(snapshot: NodeSnapshot) -> Iterator[Metric]:
    health = snapshot.health.items()
    states = (
        ((app, state), status.state == state)
        for app, status in health
        for state in get_args(ApplicationState)
    )
    help_text = "1 for the current state of the application's own code, 0 for the others."
    yield _gauge("application_state", help_text, ["app", "state"], states)

    problems = (
        ((app, status.operator, status.state), 1)
        for app, status in health
        if status.state != "running"
    )
    help_text = "1 for the operator that keeps an application from running normally."
    yield _gauge("application_problem", help_text, ["app", "operator", "state"], problems)

    restarts = (((app,), status.restarts) for app, status in health)
    help_text = "Restarts of the application's worker process after a failure."
    yield _counter("application_restarts", help_text, ["app"], restarts)


def _cameras(snapshot: NodeSnapshot) -> Iterator[Metric]:
    cameras = snapshot.cameras.items()
    states = (
        ((name, state), camera.state == state)
        for name, camera in cameras
        for state in get_args(CameraState)
    )
    yield _gauge(
        "camera_state",
        "1 for the camera's current state, 0 for the others.",
        ["camera", "state"],
        states,
    )

    fps = (((name,), camera.fps) for name, camera in cameras)
    yield _gauge("camera_fps", "Frames received per second.", ["camera"], fps)

    for metric, field, help_text in (
        ("frames", "frames", "Frames received from the camera."),
        ("restarts", "restarts", "Restarts of the camera's capture worker."),
        ("incarnations", "incarnations", "Times the stream started or restarted."),
        ("damaged", "damaged", "Corrupt or truncated frames."),
        ("ring_full", "dropped_full", "Frames dropped because readers held all ring buffer slots."),
        ("unrecorded", "unrecorded", "Frames that could not be recorded."),
    ):
        rows = [((name,), getattr(camera, field)) for name, camera in cameras]
        yield _counter(f"camera_{metric}", help_text, ["camera"], rows)


def _work(snapshot: NodeSnapshot) -> Iterator[Metric]:
    merged: dict[tuple[str, str], HistogramView] = {}
    for operator in snapshot.operators:  # one operator on several cameras is one series
        key = (operator.kind, operator.id[:16])
        earlier = merged.get(key)
        merged[key] = operator.seconds if earlier is None else _sum(earlier, operator.seconds)
    yield _histogram(
        "operator_seconds", "Duration of one operator call, in seconds.", ["operator", "id"], merged
    )

    inferences = (((model,), count) for model, count in snapshot.inferences.items())
    yield _counter("inferences", "Frames and crops processed by the model.", ["model"], inferences)

    placed = snapshot.placed
    requests: Rows = [
        (["here"], placed.executed - placed.received),
        (["here_for_others"], placed.received),
        (["elsewhere"], placed.offloaded),
        (["twice"], placed.duplicates),
    ]
    help_text = (
        "Inference requests by where they ran: locally (here), locally for a peer "
        "(here_for_others) or on a peer (elsewhere). Duplicate results are counted as twice."
    )
    yield _counter("requests", help_text, ["where"], requests)

    waiting = (((queue,), count) for queue, count in snapshot.queues.items())
    yield _gauge("queue_depth", "Entries waiting in the queue.", ["queue"], waiting)


def _devices(snapshot: NodeSnapshot) -> Iterator[Metric]:
    devices = snapshot.devices.items()
    executed = (((name,), device.executed) for name, device in devices)
    yield _counter(
        "device_requests", "Inference requests executed by the device.", ["device"], executed
    )

    lost = (((name,), bool(device.lost)) for name, device in devices)
    help_text = "1 while the device has failed and receives no requests."
    yield _gauge("device_lost", help_text, ["device"], lost)

    degrees = (((zone,), celsius) for zone, celsius in temperatures().items())
    yield _gauge(
        "temperature_celsius",
        "Temperature of the thermal zone, in degrees Celsius.",
        ["zone"],
        degrees,
    )
    watts = (((rail,), power) for rail, power in powers().items())
    yield _gauge("power_watts", "Power draw of the supply rail, in watts.", ["rail"], watts)


def _sinks(snapshot: NodeSnapshot) -> Iterator[Metric]:
    labels = ["sink", "kind"]
    sinks = [((name, sink.kind), sink) for name, sink in snapshot.sinks.items()]
    outcomes = ("delivered", "discarded")
    records = (
        ((*label_values, outcome), getattr(sink, outcome))
        for label_values, sink in sinks
        for outcome in outcomes
    )
    help_text = "Records delivered or discarded by the sink."
    yield _counter("sink_records", help_text, [*labels, "outcome"], records)

    pending = ((label_values, sink.pending) for label_values, sink in sinks)
    yield _gauge("sink_pending", "Records waiting for delivery.", labels, pending)
    undurable = ((label_values, sink.undurable) for label_values, sink in sinks)
    yield _gauge(
        "sink_undurable",
        "Pending records that are held in memory only, not on disk.",
        labels,
        undurable,
    )

    retries = ((label_values, sink.retries) for label_values, sink in sinks)
    yield _counter("sink_retries", "Delivery retries.", labels, retries)

    states = (
        ((*label_values, state), sink.state == state)
        for label_values, sink in sinks
        for state in get_args(SinkState)
    )
    yield _gauge(
        "sink_state",
        "1 for the sink's current state, 0 for the others.",
        [*labels, "state"],
        states,
    )


def _membership(membership: MembershipView) -> Iterator[Metric]:
    help_text = "Unix time at which this node's certificate expires."
    yield _gauge("certificate_expiry_timestamp_seconds", help_text, [], [((), membership.expires)])
    help_text = "0 while an invalid certificate or a wrong clock stops cluster traffic."
    yield _gauge("certificate_valid", help_text, [], [((), membership.valid)])
    help_text = "1 while two machines use the identity of this node or of a peer."
    yield _gauge("duplicate_identity", help_text, [], [((), membership.duplicate)])
    help_text = "Rate of this node's link to its peers, measured or read from the interface."
    yield _gauge("link_bits_per_second", help_text, [], [((), membership.link_bps)])

    is_up = {peer.node: True for peer in membership.peers}
    is_up |= {absent.node: False for absent in membership.absent if absent.is_lost}
    help_text = "1 while the peer is connected, and 0 while the site has lost it."
    yield _gauge("peer_up", help_text, ["peer"], (((node,), up) for node, up in is_up.items()))
    last_seen = (((one.node,), one.last_seen) for one in membership.absent if one.last_seen)
    help_text = "Unix time at which a peer that is not connected was last seen."
    yield _gauge("peer_last_seen_timestamp_seconds", help_text, ["peer"], last_seen)

    sent = (((peer.node,), peer.sent) for peer in membership.peers)
    yield _counter("offloads_sent", "Frame groups sent to the peer.", ["peer"], sent)
    qualities = (
        ((peer.node,), peer.jpeg_quality) for peer in membership.peers if peer.jpeg_quality
    )
    help_text = "JPEG quality of the last compressed frame group sent to the peer."
    yield _gauge("offload_jpeg_quality", help_text, ["peer"], qualities)
    labels = ["peer", "reason"]
    refused = (
        ((peer.node, reason), count)
        for peer in membership.peers
        for reason, count in peer.refusals.items()
    )
    yield _counter("offloads_refused", "Offers that the peer did not accept.", labels, refused)
    failed = (
        ((peer.node, reason), count)
        for peer in membership.peers
        for reason, count in peer.failures.items()
    )
    help_text = "Frame groups that the peer accepted, but that came back without results."
    yield _counter("offloads_failed", help_text, labels, failed)

    connections = (((client.name,), client.connections) for client in membership.clients)
    help_text = "Open connections of a client of the C library."
    yield _gauge("client_connections", help_text, ["client"], connections)

    requests = (
        ((client.name, outcome), count)
        for client in membership.clients
        for outcome, count in {"ok": client.answered, **client.nothing}.items()
    )
    help_text = "Requests of a client of the C library, by outcome."
    yield _counter("client_requests", help_text, ["client", "outcome"], requests)


def _pool(pool: PoolView) -> Iterator[Metric]:
    help_text = "1 while the detector pool cannot serve detections."
    yield _gauge("pool_blind", help_text, [], [((), bool(pool.blind))])
    yield _gauge(
        "pool_possible",
        "Estimated capacity of the pool, in detections per second.",
        [],
        [((), pool.possible)],
    )
    help_text = (
        "Frigate clients, by model, that have not returned after an outage: restart Frigate."
    )
    yield _gauge("pool_missing_clients", help_text, [], [((), len(pool.missing))])

    online = [box for box in pool.boxes if not box.away]
    used = (
        ((box.name, device.name), device.in_use) for box in online for device in box.device_status
    )
    help_text = "1 while a device serves the pool's requests; edgesdk top shows why it does not."
    yield _gauge("pool_device_in_use", help_text, ["box", "device"], used)
    loads = (((box.name,), box.load) for box in online)
    yield _gauge("pool_box_load", "Load of each online node, from 0 to 1.", ["box"], loads)

    answered = (((client.name,), client.answered) for client in pool.clients)
    yield _counter(
        "pool_answered", "Requests answered with a detection result.", ["client"], answered
    )
    empty_responses = (
        ((client.name, reason), count)
        for client in pool.clients
        for reason, count in client.nothing.items()
    )
    help_text = "Empty responses by reason."
    yield _counter("pool_nothing", help_text, ["client", "reason"], empty_responses)


def _counter(name: str, help_text: str, labels: Sequence[str], rows: Rows) -> Metric:
    return _metric_family(CounterMetricFamily(f"edgesdk_{name}", help_text, labels=labels), rows)


def _gauge(name: str, help_text: str, labels: Sequence[str], rows: Rows) -> Metric:
    return _metric_family(GaugeMetricFamily(f"edgesdk_{name}", help_text, labels=labels), rows)


def _metric_family(family: CounterMetricFamily | GaugeMetricFamily, rows: Rows) -> Metric:
    for labels, value in rows:
        family.add_metric(labels, float(value))
    return family


def _histogram(
    name: str, help_text: str, labels: Sequence[str], views: Mapping[tuple[str, str], HistogramView]
) -> Metric:
    family = HistogramMetricFamily(f"edgesdk_{name}", help_text, labels=labels)
    for label_values, view in views.items():
        bounds = [*map(str, view.bounds), "+Inf"]
        family.add_metric(
            label_values, list(zip(bounds, accumulate(view.counts), strict=True)), view.sum
        )
    return family


def _sum(first: HistogramView, other: HistogramView) -> HistogramView:
    counts = [a + b for a, b in zip(first.counts, other.counts, strict=True)]
    return HistogramView(bounds=first.bounds, counts=counts, sum=first.sum + other.sum)
