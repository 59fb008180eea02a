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
from edgesdk.support.records import CameraFrames, CameraState, SinkState
from edgesdk.support.snapshot import (
    ApplicationState,
    HistogramView,
    MembershipView,
    NodeSnapshot,
    NodeView,
    PoolView,
)


def make_registry(view: NodeView) -> CollectorRegistry:
    """Creates a private registry, so that other metrics in the process are not exported."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_NodeCollector(view))
    ProcessCollector(registry=registry)
    return registry


Rows = Iterable[tuple[Sequence[str], float]]
"""Values of a metric, each with its labels."""


class _NodeCollector(Collector):
    def __init__(self, view: NodeView) -> None:
        self._view = view

    def collect(self) -> Iterator[Metric]:
        now = self._view.snapshot()
        info = InfoMetricFamily("edgesdk_node", "Node name and edgesdk version.")
        info.add_metric([], {"node": now.name, "version": now.version})
        yield info
        yield _gauge("ready", "1 once all models are loaded and warmed up.", [], [((), now.ready)])
        yield _gauge("uptime_seconds", "Seconds since the node started.", [], [((), now.seconds)])
        yield from _frames(now)
        yield from _applications(now)
        yield from _cameras(now)
        yield from _work(now)
        yield from _devices(now)
        yield from _sinks(now)
        help_text = "The number of model requirements that use a fallback model."
        yield _gauge("fallback_models", help_text, [], [((), len(now.fallbacks))])
        if now.membership is not None:
            yield from _membership(now.membership)
        if now.pool is not None:
            yield from _pool(now.pool)


def _frames(now: NodeSnapshot) -> Iterator[Metric]:
    labels = ["app", "camera"]
    counts = [
        ((app, n), c)
        for app, app_summary in now.applications.items()
        for n, c in app_summary.cameras.items()
    ]

    def rows(**fields: str) -> Rows:
        """Yields the frame counts in *fields*, using each key as an additional label value."""
        for label_values, counted in counts:
            for label, name in fields.items():
                yield (*label_values, label), getattr(counted.frames, name)

    captured = ((label_values, counted.frames.captured) for label_values, counted in counts)
    yield _counter("frames_captured", "Frames received by the application.", labels, captured)
    skipped = rows(sample="skipped_sample", gate="held")
    yield _counter(
        "frames_skipped",
        "Frames skipped by a selector (sampling or gate).",
        [*labels, "by"],
        skipped,
    )
    passed = ((label_values, counted.frames.passed) for label_values, counted in counts)
    yield _counter("frames_passed", "Frames that passed the selectors.", labels, passed)
    help_text = "Passed frames by final state. The remainder is in flight."
    ended = rows(ok="ok", late="late", dropped="dropped", failed="failed")
    yield _counter("frames_ended", help_text, [*labels, "state"], ended)
    dropped = (
        ((*label_values, r), n)
        for label_values, c in counts
        for r, n in c.dropped_by_reason.items()
    )
    yield _counter("frames_dropped", "Dropped frames by reason.", [*labels, "reason"], dropped)
    accuracy = ((label_values, counted.accuracy) for label_values, counted in counts)
    yield _gauge(
        "accuracy",
        "Accuracy at the current degradation level, relative to the best level.",
        labels,
        accuracy,
    )
    help_text = "1 while too few frames are analysed for the application's counting operators."
    unreliable = (
        (label_values, bool(counted.counts_unreliable)) for label_values, counted in counts
    )
    yield _gauge("counts_unreliable", help_text, labels, unreliable)
    help_text = "1 while a camera is analysed at well under its configured rate."
    slow = (
        ((*label_values, counted.slow.cause, counted.slow.remedy), 1)
        for label_values, counted in counts
        if counted.slow is not None
    )
    yield _gauge("analysis_slow", help_text, [*labels, "cause", "remedy"], slow)
    numbers = (
        ((*label_values, *field), n)
        for label_values, counted in counts
        for field, n in _numbers(counted)
    )
    yield _gauge(
        "output", "Numeric fields of the latest outputs.", [*labels, "output", "field"], numbers
    )
    yield _histogram(
        "latency_seconds", "Latency from capture to result, in seconds.", labels, now.latency
    )


def _numbers(counted: CameraFrames) -> Iterator[tuple[tuple[str, str], float]]:
    for name, value in counted.outputs.items():
        for field, number in value.items() if isinstance(value, dict) else ():
            if isinstance(number, int | float) and not isinstance(number, bool):
                yield (name, field), number


def _applications(now: NodeSnapshot) -> Iterator[Metric]:
    health = now.health.items()
    states = (((app, s), h.state == s) for app, h in health for s in get_args(ApplicationState))
    help_text = "1 for the current state of the application's own code, 0 for the others."
    yield _gauge("application_state", help_text, ["app", "state"], states)
    problems = (((app, h.operator, h.state), 1) for app, h in health if h.state != "running")
    help_text = "1 for the operator that keeps an application from running normally."
    yield _gauge("application_problem", help_text, ["app", "operator", "state"], problems)
    restarts = (((app,), h.restarts) for app, h in health)
    help_text = "Restarts of the application's worker process after a failure."
    yield _counter("application_restarts", help_text, ["app"], restarts)


def _cameras(now: NodeSnapshot) -> Iterator[Metric]:
    cameras = now.cameras.items()
    states = (((n, s), c.state == s) for n, c in cameras for s in get_args(CameraState))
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
        ("decode_errors", "damaged", "Deprecated: use edgesdk_camera_damaged_total."),
        ("ring_full", "dropped_full", "Frames dropped because readers held all ring buffer slots."),
        ("unrecorded", "unrecorded", "Frames that could not be recorded."),
    ):
        rows = [((name,), getattr(camera, field)) for name, camera in cameras]
        yield _counter(f"camera_{metric}", help_text, ["camera"], rows)


def _work(now: NodeSnapshot) -> Iterator[Metric]:
    merged: dict[tuple[str, str], HistogramView] = {}
    for operator in now.operators:  # one operator on several cameras is one series
        key = (operator.kind, operator.id[:16])
        before = merged.get(key)
        merged[key] = operator.seconds if before is None else _sum(before, operator.seconds)
    yield _histogram(
        "operator_seconds", "Duration of one operator call, in seconds.", ["operator", "id"], merged
    )
    inferences = (((model,), count) for model, count in now.inferences.items())
    yield _counter("inferences", "Frames and crops processed by the model.", ["model"], inferences)
    placed = now.placed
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
    waiting = (((queue,), count) for queue, count in now.queues.items())
    yield _gauge("queue_depth", "Entries waiting in the queue.", ["queue"], waiting)


def _devices(now: NodeSnapshot) -> Iterator[Metric]:
    devices = now.devices.items()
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


def _sinks(now: NodeSnapshot) -> Iterator[Metric]:
    labels = ["sink", "kind"]
    sinks = [((name, sink.kind), sink) for name, sink in now.sinks.items()]
    outcomes = ("delivered", "discarded")
    records = (
        ((*label_values, o), getattr(sink, o)) for label_values, sink in sinks for o in outcomes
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
        ((*label_values, s), sink.state == s)
        for label_values, sink in sinks
        for s in get_args(SinkState)
    )
    yield _gauge(
        "sink_state",
        "1 for the sink's current state, 0 for the others.",
        [*labels, "state"],
        states,
    )


def _membership(now: MembershipView) -> Iterator[Metric]:
    help_text = "Unix time at which this node's certificate expires."
    yield _gauge("certificate_expiry_timestamp_seconds", help_text, [], [((), now.expires)])
    help_text = "0 while an invalid certificate or a wrong clock stops cluster traffic."
    yield _gauge("certificate_valid", help_text, [], [((), now.valid)])
    help_text = "1 while two machines use the identity of this node or of a peer."
    yield _gauge("duplicate_identity", help_text, [], [((), now.duplicate)])
    help_text = "Rate of this node's link to its peers, measured or read from the interface."
    yield _gauge("link_bits_per_second", help_text, [], [((), now.link_bps)])
    sent = (((peer.node,), peer.sent) for peer in now.peers)
    yield _counter("offloads_sent", "Frame groups sent to the peer.", ["peer"], sent)
    labels = ["peer", "reason"]
    refused = (((p.node, reason), n) for p in now.peers for reason, n in p.refusals.items())
    yield _counter("offloads_refused", "Offers that the peer did not accept.", labels, refused)
    failed = (((p.node, reason), n) for p in now.peers for reason, n in p.failures.items())
    help_text = "Frame groups that the peer accepted, but that came back without results."
    yield _counter("offloads_failed", help_text, labels, failed)
    connections = (((client.name,), client.connections) for client in now.clients)
    help_text = "Open connections of a client of the C library."
    yield _gauge("client_connections", help_text, ["client"], connections)
    requests = (
        ((client.name, outcome), count)
        for client in now.clients
        for outcome, count in {"ok": client.answered, **client.nothing}.items()
    )
    help_text = "Requests of a client of the C library, by outcome."
    yield _counter("client_requests", help_text, ["client", "outcome"], requests)


def _pool(now: PoolView) -> Iterator[Metric]:
    help_text = "1 while the detector pool cannot serve detections."
    yield _gauge("pool_blind", help_text, [], [((), bool(now.blind))])
    yield _gauge(
        "pool_possible",
        "Estimated capacity of the pool, in detections per second.",
        [],
        [((), now.possible)],
    )
    help_text = (
        "Frigate clients, by model, that have not returned after an outage: restart Frigate."
    )
    yield _gauge("pool_missing_clients", help_text, [], [((), len(now.missing))])
    online = [box for box in now.boxes if not box.away]
    used = (
        ((box.name, device.name), device.in_use) for box in online for device in box.device_status
    )
    help_text = "1 while a device serves the pool's requests; edgesdk top shows why it does not."
    yield _gauge("pool_device_in_use", help_text, ["box", "device"], used)
    loads = (((box.name,), box.load) for box in online)
    yield _gauge("pool_box_load", "Load of each online node, from 0 to 1.", ["box"], loads)
    answered = (((client.name,), client.answered) for client in now.clients)
    yield _counter(
        "pool_answered", "Requests answered with a detection result.", ["client"], answered
    )
    empty_responses = (
        ((client.name, r), n) for client in now.clients for r, n in client.nothing.items()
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
