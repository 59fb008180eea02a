"""Reads a node's counters, and reports the work that does not get done; see ``outcomes``."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, cast

from edgesdk.capture import CameraState, CameraStatus
from edgesdk.capture.source import Kind
from edgesdk.errors import EdgeError, UsageError
from edgesdk.node.diagnostics.outcomes import STEP_S, Duty, Links, Offloads, Work
from edgesdk.runtime.service import NodeService
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.problems import NodeProblem, OpenProblems
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.history.node_history import LiveHistory
    from edgesdk.runtime import Node
    from edgesdk.runtime.pipeline.camera import CameraFeed

log = logging.getLogger(__name__)

_HANG_S = 30.0
_REDIAL_NS = 120 * SECOND  # a host without a lost handshake for this long is gone
_PROBE_BYTES = 32_000  # several jumbo frames
_CHECK_DISK = "see the log, and check the history's disk"


class OutcomeMonitor(NodeService):
    """Judges the analysis, the recording and the offloading of *node*. It judges from memory, so
    neither a hanging dispatcher nor a hanging disk stops it. Thread-safe."""

    def __init__(self, node: Node, member: Member | None) -> None:
        self._node = node
        self._member = member
        self._duties: Mapping[tuple[str, str], Duty] = {}  # by camera and the duty's name
        self._judged_cameras: frozenset[str] = frozenset()
        self._links = Links()
        self._probes: Counter[str] = Counter()  # that have passed, by peer
        self._probe_loop = BackgroundLoop("link probe", self._probe_links, None, delay_s=None)
        self._problems = OpenProblems(log, logging.ERROR)
        self._loop = BackgroundLoop("outcome monitor", self._check, STEP_S, retry_s=STEP_S)

    def start(self) -> None:
        self._loop.start()

    def reload(self) -> None:
        """Does nothing: each check reads the present configuration."""

    def close(self) -> None:
        self._loop.stop()
        self._probe_loop.stop()

    def problems(self) -> tuple[NodeProblem, ...]:
        return self._problems.current

    def doubtful_cameras(self) -> set[str]:
        """Returns the cameras that may have a problem which it has not had the time to notice."""
        cameras = self._node.spec.cameras.keys() - self._judged_cameras
        return cameras | {camera for (camera, _), duty in self._duties.items() if duty.is_doubtful}

    def _check(self) -> None:
        problems = self._judge_cameras()

        if self._member is not None:
            self._links.update(_offloads(self._member, self._probes))
        failing_peers = self._links.failing()
        if failing_peers:
            self._probe_loop.start()
            self._probe_loop.wake()
        self._node.analysis_rates.blames_network = bool(failing_peers)
        self._problems.update([*problems, *map(_network_problem, failing_peers)])

    def _probe_links(self) -> None:
        """Sends a large request to each failing peer, so that the problem ends without offloads."""
        assert self._member is not None
        failing_peers = self._links.failing()
        for peer in self._member.peers():
            if peer.node_id in failing_peers:
                with suppress(EdgeError):
                    self._member.request(peer, "who", bytes(_PROBE_BYTES), STEP_S / 2)
                    self._probes[peer.node_id] += 1

    def _judge_cameras(self) -> list[NodeProblem]:
        node = self._node
        has_disk_problem = any(problem.kind == "disk" for problem in node.host.problems())
        duties = {}
        problems = []
        judged_cameras = set()
        for camera in node.spec.cameras:
            readings = {}
            with suppress(UsageError, KeyError):  # it is not open, or a reload has just removed it
                readings = self._read(camera, with_history=not has_disk_problem)
                judged_cameras.add(camera)

            # Otherwise its state is the graver problem.
            is_streaming = node.pipeline_manager.status(camera).state is CameraState.STREAMING
            for name, work in readings.items():
                duty = self._duties.get((camera, name))
                if duty is None:
                    duty = Duty(work)
                else:
                    duty.update(work)
                duties[camera, name] = duty
                if duty.is_neglected and is_streaming:
                    problems.append(work.problem)

        self._duties = duties
        self._judged_cameras = frozenset(judged_cameras)
        return problems

    def _read(self, camera: str, *, with_history: bool) -> dict[str, Work]:
        """Returns the counters of each duty of *camera*, by the duty's name."""
        node = self._node
        status = node.supervisor.status(camera)  # the dispatcher's copy would hang with it
        feed = node.feeds.get(camera)
        if feed is not None and (feed.done or feed.pipeline.lossless):
            return {}  # it has ended, or waits for its consumers

        readings = {} if feed is None else dict(self._analyses(feed, status))
        history = cast("LiveHistory | None", node.inference.history)
        if with_history and history is not None and node.spec.cameras[camera].keep:
            analysed = sum(work.done for work in readings.values())
            readings |= dict(self._recordings(camera, history, status, feed, analysed))
        return readings

    def _analyses(self, feed: CameraFeed, status: CameraStatus) -> Iterator[tuple[str, Work]]:
        last_resort = "restart the node"
        if self._node.spec.sources[feed.name].kind is Kind.RING:
            last_resort = (
                f"check that its timestamps are CLOCK_MONOTONIC in nanoseconds, or {last_resort}"
            )
        if feed.pipeline.graph.camera_detector is not None:
            last_resort = f"check that its firmware sends detections, or {last_resort}"
        remedy = f"see the log and the results for the reason, and otherwise {last_resort}"

        pipeline = feed.pipeline
        for app, stream in pipeline.result_streams.items():
            counts = stream.channel.counts
            done = counts.held + counts.ok + counts.late
            if feed.is_idle:  # the worker leaves out the frames without change
                done += counts.skipped_sample
            text = (
                f"camera {feed.name} delivers frames, but application {app} has analysed hardly "
                f"any for minutes; {remedy}"
            )
            problem = NodeProblem("unanalysed", feed.name, text)
            period_s = 1 / pipeline.graph.sampled_fps[app]
            yield f"application {app}", Work(problem, status.frames, done, period_s)

    def _recordings(
        self,
        camera: str,
        history: LiveHistory,
        status: CameraStatus,
        feed: CameraFeed | None,
        analysed: int,
    ) -> Iterator[tuple[str, Work]]:
        source = self._node.spec.sources[camera]
        if source.live:
            remedy = "see the log, and check its main stream and the history's disk"
            if not history.has_room:
                remedy = "other files fill the history's disk, so delete some or lower history.free"
            # Of a raw camera, only the frames that an application has taken are recorded.
            is_selective = feed is not None and source.is_raw(status.codec)
            due = analysed if is_selective else status.frames
            if source.kind is Kind.CLIENT and (inlet := self._node.supervisor.inlets.get(camera)):
                due = inlet.images  # its other frames have only boxes
            is_failing = bool(status.disk_error) or not history.has_room
            problem = _unrecorded(camera, "video", remedy)
            yield "video", Work(problem, due, status.recorded, is_failing=is_failing)

        if feed is not None:
            stored = history.values.stored[camera]
            is_failing = history.values.is_failing(camera, _HANG_S)
            problem = _unrecorded(camera, "model outputs", _CHECK_DISK)
            yield "values", Work(problem, analysed, stored, is_failing=is_failing, may_be_idle=True)

            # The sink is shared, and a failure that concerns one camera is a problem of the disk.
            sink = history.sink.stats()
            streams = feed.pipeline.result_streams.values()
            results = sum(stream.channel.counts.ok for stream in streams)
            problem = _unrecorded(camera, "counts", _CHECK_DISK)
            yield "counts", Work(problem, results, sink.delivered)


def _unrecorded(camera: str, missing_data: str, remedy: str) -> NodeProblem:
    text = (
        f"camera {camera} is to be recorded, but the history lacks its recent {missing_data}; "
        f"{remedy}"
    )
    return NodeProblem("unrecorded", camera, text)


def _offloads(member: Member, probes: Counter[str]) -> dict[str, Offloads]:
    """Returns the counters of each peer by name, and of each host that cannot become one."""
    counts = member.offload_client.counts
    peers = member.peers()
    readings = {}
    for peer in peers:
        lost = counts.lost[peer.number]
        failures = sum(counts.failures.get(peer.number, {}).copy().values())
        answered = counts.answered[peer.number] + probes[peer.node_id]
        readings[peer.node_id] = Offloads(answered, lost, failures - lost)

    # A TLS handshake has large packets too. A host that only dials this node may be a stranger.
    dials = member.transport.failures()
    hosts = {
        dial.address[0] for dial in dials if dial.dialled and dial.error.cause != "not listening"
    }
    for host in hosts - {peer.address[0] for peer in peers}:
        losses = [dial for dial in dials if dial.address[0] == host and dial.lost_handshakes]
        if any(time.monotonic_ns() - dial.at_ns < _REDIAL_NS for dial in losses):
            readings[host] = Offloads(lost_handshakes=sum(dial.lost_handshakes for dial in losses))
    return readings


def _network_problem(peer: str) -> NodeProblem:
    text = (
        f"offloading to {peer} fails because of the network, although it answers small requests; "
        "check that the MTU of both machines suits every switch and VPN between them, that its "
        "firewall admits connections to its cluster port, and that the link loses no packets"
    )
    return NodeProblem("network", peer, text, site_cause=f"network {peer}")
