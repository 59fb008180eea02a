"""Exports the node's counters to Prometheus, from one snapshot for each scrape."""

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

from edgesdk.records import CameraFrames, CameraState, SinkState
from edgesdk.sensors import powers, temperatures
from edgesdk.snapshot import HistogramView, NodeSnapshot, NodeView, PoolView


def make_registry(view: NodeView) -> CollectorRegistry:
    """Creates a registry of its own, without other metrics of the process."""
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
        info = InfoMetricFamily("edgesdk_node", "The node and its version.")
        info.add_metric([], {"node": now.name, "version": now.version})
        yield info
        yield _gauge("ready", "1 once every session is warm.", [], [((), now.ready)])
        yield _gauge("uptime_seconds", "Seconds since the node started.", [], [((), now.seconds)])
        yield from _frames(now)
        yield from _cameras(now)
        yield from _work(now)
        yield from _devices(now)
        yield from _sinks(now)
        if now.pool is not None:
            yield from _pool(now.pool)


def _frames(now: NodeSnapshot) -> Iterator[Metric]:
    labels = ["app", "camera"]
    counts = [((app, n), c) for app, on in now.applications.items() for n, c in on.cameras.items()]

    def rows(**fields: str) -> Rows:
        """Counts of frames, each with one more label."""
        for at, counted in counts:
            for label, name in fields.items():
                yield (*at, label), getattr(counted.frames, name)

    captured = ((at, counted.frames.captured) for at, counted in counts)
    yield _counter("frames_captured", "Frames that reached the application.", labels, captured)
    skipped = rows(sample="skipped_sample", gate="held")
    yield _counter("frames_skipped", "Frames that a selector left out.", [*labels, "by"], skipped)
    passed = ((at, counted.frames.passed) for at, counted in counts)
    yield _counter("frames_passed", "Frames that passed the selectors.", labels, passed)
    what = "Passed frames by how they ended; the rest is in flight."
    ended = rows(ok="ok", late="late", dropped="dropped", failed="failed")
    yield _counter("frames_ended", what, [*labels, "state"], ended)
    dropped = (((*at, r), n) for at, c in counts for r, n in c.dropped_by_reason.items())
    yield _counter("frames_dropped", "Dropped frames by reason.", [*labels, "reason"], dropped)
    accuracy = ((at, counted.accuracy) for at, counted in counts)
    yield _gauge("accuracy", "Share that is found of what the best rung finds.", labels, accuracy)
    numbers = (((*at, *field), n) for at, counted in counts for field, n in _numbers(counted))
    yield _gauge("output", "Numbers in the last outputs.", [*labels, "output", "field"], numbers)
    yield _histogram("latency_seconds", "Seconds from capture to result.", labels, now.latency)


def _numbers(counted: CameraFrames) -> Iterator[tuple[tuple[str, str], float]]:
    for name, value in counted.outputs.items():
        for field, number in value.items() if isinstance(value, dict) else ():
            if isinstance(number, int | float) and not isinstance(number, bool):
                yield (name, field), number


def _cameras(now: NodeSnapshot) -> Iterator[Metric]:
    cameras = now.cameras.items()
    states = (((n, s), c.state == s) for n, c in cameras for s in get_args(CameraState))
    yield _gauge("camera_state", "1 for the state a camera is in.", ["camera", "state"], states)
    fps = (((name,), camera.fps) for name, camera in cameras)
    yield _gauge("camera_fps", "Frames that arrive a second.", ["camera"], fps)
    for metric, field, what in (
        ("frames", "frames", "Frames that arrived."),
        ("restarts", "restarts", "Restarts of the camera's worker."),
        ("incarnations", "incarnations", "Times the stream began anew."),
        ("damaged", "damaged", "Pictures that were damaged or cut off."),
        ("decode_errors", "damaged", "Deprecated: use edgesdk_camera_damaged_total."),
        ("ring_full", "dropped_full", "Frames lost since readers held all slots."),
        ("unrecorded", "unrecorded", "Frames that should have been recorded and were not."),
    ):
        rows = [((name,), getattr(camera, field)) for name, camera in cameras]
        yield _counter(f"camera_{metric}", what, ["camera"], rows)


def _work(now: NodeSnapshot) -> Iterator[Metric]:
    merged: dict[tuple[str, str], HistogramView] = {}
    for operator in now.operators:  # one operator on several cameras is one series
        key = (operator.kind, operator.id[:16])
        before = merged.get(key)
        merged[key] = operator.seconds if before is None else _sum(before, operator.seconds)
    yield _histogram("operator_seconds", "One run of an operator.", ["operator", "id"], merged)
    inferences = (((model,), count) for model, count in now.inferences.items())
    yield _counter("inferences", "Frames and crops that a model ran on.", ["model"], inferences)
    placed = now.placed
    requests: Rows = [
        (["here"], placed.executed - placed.received),
        (["here_for_others"], placed.received),
        (["elsewhere"], placed.offloaded),
        (["twice"], placed.duplicates),
    ]
    what = (
        "Inference requests by where they were done: here, here for another node, elsewhere; and "
        "second results of what was done twice."
    )
    yield _counter("requests", what, ["where"], requests)
    waiting = (((queue,), count) for queue, count in now.queues.items())
    yield _gauge("queue_depth", "Entries that wait in a queue.", ["queue"], waiting)


def _devices(now: NodeSnapshot) -> Iterator[Metric]:
    devices = now.devices.items()
    executed = (((name,), device.executed) for name, device in devices)
    yield _counter("device_requests", "Inference requests that a device did.", ["device"], executed)
    lost = (((name,), bool(device.lost)) for name, device in devices)
    what = "1 while a device gets no work, since it is lost."
    yield _gauge("device_lost", what, ["device"], lost)
    degrees = (((zone,), celsius) for zone, celsius in temperatures().items())
    yield _gauge("temperature_celsius", "Of the board's thermal zones.", ["zone"], degrees)
    watts = (((rail,), power) for rail, power in powers().items())
    yield _gauge("power_watts", "What the board draws, by supply rail.", ["rail"], watts)


def _sinks(now: NodeSnapshot) -> Iterator[Metric]:
    labels = ["sink", "kind"]
    sinks = [((name, sink.kind), sink) for name, sink in now.sinks.items()]
    outcomes = ("delivered", "discarded")
    records = (((*at, o), getattr(sink, o)) for at, sink in sinks for o in outcomes)
    what = "Records by what became of them."
    yield _counter("sink_records", what, [*labels, "outcome"], records)
    pending = ((at, sink.pending) for at, sink in sinks)
    yield _gauge("sink_pending", "Records that wait for the receiver.", labels, pending)
    undurable = ((at, sink.undurable) for at, sink in sinks)
    yield _gauge("sink_undurable", "Of these, those in memory only.", labels, undurable)
    retries = ((at, sink.retries) for at, sink in sinks)
    yield _counter("sink_retries", "Deliveries that are tried again.", labels, retries)
    states = (((*at, s), sink.state == s) for at, sink in sinks for s in get_args(SinkState))
    yield _gauge("sink_state", "1 for the state a sink is in.", [*labels, "state"], states)


def _pool(now: PoolView) -> Iterator[Metric]:
    what = "1 while nothing can be detected for other programs."
    yield _gauge("pool_blind", what, [], [((), bool(now.blind))])
    yield _gauge("pool_possible", "Detections a second at most.", [], [((), now.possible)])
    loads = (((box.name,), box.load) for box in now.boxes if not box.away)
    yield _gauge("pool_box_load", "How busy a box is, 0 to 1, while it is there.", ["box"], loads)
    answered = (((client.name,), client.answered) for client in now.clients)
    yield _counter("pool_answered", "Requests that got an answer.", ["client"], answered)
    nothing = (((client.name, r), n) for client in now.clients for r, n in client.nothing.items())
    what = "Requests answered with nothing."
    yield _counter("pool_nothing", what, ["client", "reason"], nothing)


def _counter(name: str, what: str, labels: Sequence[str], rows: Rows) -> Metric:
    return _filled(CounterMetricFamily(f"edgesdk_{name}", what, labels=labels), rows)


def _gauge(name: str, what: str, labels: Sequence[str], rows: Rows) -> Metric:
    return _filled(GaugeMetricFamily(f"edgesdk_{name}", what, labels=labels), rows)


def _filled(family: CounterMetricFamily | GaugeMetricFamily, rows: Rows) -> Metric:
    for labels, value in rows:
        family.add_metric(labels, float(value))
    return family


def _histogram(
    name: str, what: str, labels: Sequence[str], views: Mapping[tuple[str, str], HistogramView]
) -> Metric:
    family = HistogramMetricFamily(f"edgesdk_{name}", what, labels=labels)
    for at, view in views.items():
        bounds = [*map(str, view.bounds), "+Inf"]
        family.add_metric(at, list(zip(bounds, accumulate(view.counts), strict=True)), view.sum)
    return family


def _sum(one: HistogramView, other: HistogramView) -> HistogramView:
    counts = [a + b for a, b in zip(one.counts, other.counts, strict=True)]
    return HistogramView(bounds=one.bounds, counts=counts, sum=one.sum + other.sum)
