"""Turns a node's counters into time series of the last hour. Pure: time is an argument."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Mapping
from typing import Annotated, NamedTuple

import msgspec

from edgesdk.support.records import ModelShare
from edgesdk.support.snapshot import ClientView, HistogramView, NodeSnapshot, PeerView

STEP_S = 5
SAMPLES = 3600 // STEP_S
_RECENT_SAMPLES = 60 // STEP_S

Series = Annotated[list[float | None], msgspec.Meta(max_length=SAMPLES)]
Counters = dict[tuple[str, Hashable], float]
"""Cumulative counts by quantity and source."""


class CameraActivity(msgspec.Struct, frozen=True, kw_only=True):
    """A camera's state. *reason* explains why it is not streaming. *models* has the use of
    each application's lists of models. *problem* is what a notification would report. One
    that *is_unused* is neither analysed nor recorded."""

    name: str
    title: str = ""
    state: str
    reason: str = ""
    fps: float = 0.0
    models: dict[str, list[ModelShare]] = {}
    place: str = ""
    problem: str = ""
    is_shared: bool = False
    is_unused: bool = False


class NodeActivity(msgspec.Struct, frozen=True, kw_only=True):
    """The last hour of a node.

    Each series has one value per :data:`STEP_S` seconds and ends now, so the nodes' clocks need not
    agree. None means not measured. A request of an NVR or a client counts as a frame.

    Attributes:
        throughput: Frames analysed per second, summed over applications.
        latency_ms: Their mean time from capture to result.
        dropped: Frames per second that were dropped or failed.
        executed: Inference requests per second that ran on this node, its peers' included.
        offloaded: Frame groups per second sent to each peer in the last minute.
        peers: What became of the offers to each peer since the node started.
        clients: The cameras that request inference through the C library.
        problems: What needs the owner on this node, apart from its cameras.
        listed_problems: What each node of its shared cameras cannot do for them.

    ``SiteNode`` describes the other attributes.
    """

    node: str = ""
    throughput: Series = []
    latency_ms: Series = []
    dropped: Series = []
    executed: Series = []
    offloaded: dict[str, float] = {}
    cameras: list[CameraActivity] = []
    peers: list[PeerView] = []
    clients: list[ClientView] = []
    version: str = ""
    device: str = ""
    load: float | None = None
    free_bytes: int | None = None
    problems: list[str] = []
    listed_problems: dict[str, tuple[str, ...]] = {}


class _Sample(NamedTuple):
    throughput: float | None = None
    latency_ms: float | None = None
    dropped: float | None = None
    executed: float | None = None


def counters_of(
    snapshot: NodeSnapshot, sent: Mapping[str, int], pool_latency: HistogramView | None
) -> Counters:
    """Extracts what :class:`ActivityLog` records.

    sent: the frame groups offloaded to each peer.
    pool_latency: the response times of the detector pool, if this node serves it.
    """
    counters: Counters = {("sent", peer): count for peer, count in sent.items()}
    counters["executed", ""] = snapshot.placed.executed
    for app, summary in snapshot.applications.items():
        for camera, camera_frames in summary.cameras.items():
            counters["done", (app, camera)] = camera_frames.frames.ok + camera_frames.frames.late
            counters["dropped", (app, camera)] = (
                camera_frames.frames.dropped + camera_frames.frames.failed
            )
    if snapshot.membership is not None:
        for client in snapshot.membership.clients:
            counters["done", f"client/{client.name}"] = client.answered
            counters["dropped", f"client/{client.name}"] = sum(client.nothing.values())

    latency: dict[Hashable, HistogramView] = dict(snapshot.latency.items())
    if pool_latency is not None and snapshot.pool is not None:
        latency["pool"] = pool_latency
        counters["done", "pool"] = sum(pool_latency.counts)
        counters["dropped", "pool"] = sum(snapshot.pool.nothing.values())
    for source, histogram in latency.items():
        counters["timed", source] = sum(histogram.counts)
        counters["seconds", source] = histogram.sum
    return counters


class ActivityLog:
    """Holds the rates of the last hour in memory. Not thread-safe."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque(maxlen=SAMPLES)
        self._sent: deque[dict[str, float]] = deque(maxlen=_RECENT_SAMPLES)
        self._previous: tuple[float, Counters] | None = None

    def add(self, now_s: float, counters: Counters) -> None:
        """Records the *counters* at the monotonic time *now_s*; call it every :data:`STEP_S`."""
        previous, self._previous = self._previous, (now_s, counters)
        if previous is None:
            return
        previous_s, previous_counters = previous
        if now_s <= previous_s:
            return

        elapsed_s = now_s - previous_s
        totals = dict.fromkeys(("done", "dropped", "executed", "timed", "seconds"), 0.0)
        sent_rates = {}
        for (quantity, source), count in counters.items():
            previous_count = previous_counters.get((quantity, source), 0)
            # A counter that has fallen belongs to a stream that has restarted from 0.
            increase = count - previous_count if count >= previous_count else count
            if quantity == "sent":
                sent_rates[str(source)] = increase / elapsed_s
            else:
                totals[quantity] += increase / elapsed_s

        latency_ms = None
        if totals["timed"]:
            latency_ms = round(1000 * totals["seconds"] / totals["timed"], 1)
        done, dropped, executed = (round(totals[k], 2) for k in ("done", "dropped", "executed"))
        missed_steps = round(elapsed_s / STEP_S) - 1
        self._samples.extend([_Sample()] * min(SAMPLES, missed_steps))
        self._samples.append(_Sample(done, latency_ms, dropped, executed))
        self._sent.append(sent_rates)

    def report(self, snapshot: NodeSnapshot, problems: Mapping[str, str] = {}) -> NodeActivity:
        """Returns the series, with the cameras of *snapshot* and the *problems* of those in use."""
        peers = sorted({peer for sent in self._sent for peer, rate in sent.items() if rate})
        return NodeActivity(
            node=snapshot.name,
            throughput=[sample.throughput for sample in self._samples],
            latency_ms=[sample.latency_ms for sample in self._samples],
            dropped=[sample.dropped for sample in self._samples],
            executed=[sample.executed for sample in self._samples],
            offloaded={
                peer: round(sum(sent.get(peer, 0) for sent in self._sent) / len(self._sent), 2)
                for peer in peers
            },
            cameras=[
                CameraActivity(
                    name=name,
                    title=c.title,
                    state=c.state,
                    reason=c.reason or "",
                    fps=c.fps,
                    models=_models_on(snapshot, name),
                    place=c.place,
                    problem="" if c.state == "standby" else problems.get(name, ""),
                    is_shared=bool(c.nodes),
                    is_unused=name not in problems,
                )
                for name, c in snapshot.cameras.items()
            ],
            peers=[] if snapshot.membership is None else list(snapshot.membership.peers),
            clients=[] if snapshot.membership is None else list(snapshot.membership.clients),
        )


def _models_on(snapshot: NodeSnapshot, camera: str) -> dict[str, list[ModelShare]]:
    return {
        app: summary.cameras[camera].models
        for app, summary in snapshot.applications.items()
        if camera in summary.cameras and summary.cameras[camera].models
    }
