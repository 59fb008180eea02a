"""Supplies the web UI's cluster view, from this node and from its peers."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Literal

import msgspec

from edgesdk.cluster.summary import SITE_SUMMARY, SiteSummary
from edgesdk.errors import UsageError
from edgesdk.integrations.problems import camera_problems
from edgesdk.node.diagnostics.activity import STEP_S, ActivityLog, NodeActivity, counters_of
from edgesdk.node.diagnostics.camera_process import CameraDiagnoses, CameraDiagnosis
from edgesdk.node.diagnostics.site_summary import summarise_site
from edgesdk.runtime.service import NodeService
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.node_requests import NodeRequest
from edgesdk.support.problems import Outlet
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.runtime import Node
    from edgesdk.support.snapshot import HistogramView
    from edgesdk.support.web.views import PeerCameraView

# A collected view is reused this long, so the number of open pages does not affect the peers' load.
_REUSE_S = 2.0


class ClusterActivity(msgspec.Struct, frozen=True, kw_only=True):
    """The response of ``/cluster/activity``: this node first, and why others did not answer."""

    schema: Literal[1] = 1
    step_seconds: int = STEP_S
    nodes: list[NodeActivity]
    absent: dict[str, str] = {}
    site: SiteSummary | None = None


class _DiagnosisRequest(msgspec.Struct):
    camera: str
    start: bool = False


_ACTIVITY = NodeRequest[None, NodeActivity]("activity", NodeActivity, timeout_s=3.0, total_s=6.0)
_DIAGNOSIS = NodeRequest[_DiagnosisRequest, CameraDiagnosis](
    "camera.diagnosis",
    CameraDiagnosis,
    timeout_s=3.0,
    body_type=_DiagnosisRequest,
    malformed="malformed message from a peer",
)


class ClusterOverview(NodeService):
    """Implements :class:`~edgesdk.support.web.views.ClusterView` for *node*. Thread-safe.

    *pool_latency* returns the detector pool's response times, if this node serves one.
    *free_bytes* returns the room on the node's disk.
    """

    def __init__(
        self,
        node: Node,
        member: Member | None,
        pool_latency: Callable[[], HistogramView | None],
        free_bytes: Callable[[], int | None] = lambda: None,
    ) -> None:
        self._node = node
        self._member = member
        self._pool_latency = pool_latency
        self.peer_cameras: PeerCameraView | None = None
        self._free_bytes = free_bytes
        self._log = ActivityLog()
        self._diagnoses = CameraDiagnoses()
        self._log_lock = threading.Lock()
        self._collect_lock = threading.Lock()
        self._latest: ClusterActivity | None = None
        self._collected_at = 0.0
        self._loop = BackgroundLoop("activity log", self._record, STEP_S, retry_s=STEP_S)

    def start(self) -> None:
        """Starts to record the node's activity."""
        self._loop.start()

    def reload(self) -> None:
        """Does nothing: it has no settings."""

    def close(self) -> None:
        self._loop.stop()
        self._diagnoses.close()

    def verbs(self) -> dict[str, Verb]:
        """Returns the requests with which the web UIs of peers see this node."""
        return {
            **_ACTIVITY.serve(lambda caller, body: self._own_activity(), for_nodes=True),
            **SITE_SUMMARY.serve(self._site_summary, for_nodes=True),
            **_DIAGNOSIS.serve(
                lambda caller, body: self._own_diagnosis(body.camera, body.start), for_nodes=True
            ),
        }

    def activity(self) -> ClusterActivity:
        with self._collect_lock:
            if self._latest is None or time.monotonic() - self._collected_at > _REUSE_S:
                self._latest = self._collect()
                self._collected_at = time.monotonic()
            return self._latest

    def diagnosis(self, node: str, camera: str, *, start: bool) -> CameraDiagnosis:
        peers = None if self._member is None else self._member.peer_requests
        if node in (self._name, self._node.name):
            return self._own_diagnosis(camera, start)
        if peers is None:
            raise UsageError(f"there is no node {node[:80]!r}; this node is {self._name}")
        return peers.ask(node, _DIAGNOSIS, _DiagnosisRequest(camera, start))

    @property
    def _name(self) -> str:
        """Returns the name under which peers know this node."""
        return self._node.name if self._member is None else self._member.credentials.node_id

    def _site_summary(self, caller: str, body: None) -> SiteSummary:
        if self._member and self._member.credentials.is_restricted and caller != self._name:
            raise UsageError(f"{self._name} was invited with --no-cameras; ask another node")
        site = self.activity().site
        assert site is not None
        return site

    def _record(self) -> None:
        groups_sent = {} if self._member is None else self._member.groups_sent()
        counters = counters_of(self._node.snapshot(), groups_sent, self._pool_latency())
        with self._log_lock:
            self._log.add(time.monotonic(), counters)

    def _own_activity(self) -> NodeActivity:
        node = self._node
        snapshot = node.snapshot()
        spec = node.spec
        recorded = [
            name for name, camera in spec.cameras.items() if camera.keep and spec.config.history
        ]
        failures = node.result_store.failing_streams.failures()
        problems = camera_problems(snapshot, spec.pairs, recorded, failures)
        for name, camera in snapshot.cameras.items():
            if name in problems and camera.state == "streaming":
                problems[name] = problems[name] or camera.reason or ""  # such as a failed recording
        with self._log_lock:
            activity = self._log.report(snapshot, problems)

        box = node.inference.box()
        listed = node.host.listed_nodes()
        shown = snapshot.problems(Outlet.CLUSTER_PAGE)
        return msgspec.structs.replace(
            activity,
            node=self._name,
            version=snapshot.version,
            device=", ".join(box.devices) + " (emulated)" * box.emulated,
            load=round(box.load, 2),
            free_bytes=self._free_bytes(),
            problems=[problem.text for problem in shown if problem.scope in ("node", "pool")],
            listed_problems={name: view.problems for name, view in listed.items() if view.problems},
        )

    def _collect(self) -> ClusterActivity:
        nodes = [self._own_activity()]
        if self._member is None:
            return ClusterActivity(nodes=nodes, site=summarise_site(nodes, (), {}))

        if self._member.credentials.is_restricted:
            from edgesdk.cluster.pki.restriction import REFUSAL

            own = summarise_site(nodes, (), {})
            site = msgspec.structs.replace(own, headline=f"{own.headline}; {REFUSAL}")
            return ClusterActivity(nodes=nodes, site=site)

        answers, absent = self._member.peer_requests.ask_all(_ACTIVITY, None)
        versions = {peer.node_id: peer.version for peer in self._member.peers()}
        for name, activity in answers.items():
            version = activity.version or versions.get(name, "")
            nodes.append(msgspec.structs.replace(activity, node=name, version=version))
        site = summarise_site(nodes, self._node.host.absent_nodes(absent), absent)
        return ClusterActivity(nodes=nodes, absent=absent, site=site)

    def _own_diagnosis(self, camera: str, start: bool) -> CameraDiagnosis:
        node = self._node
        camera_config = node.spec.cameras.get(camera)
        view = node.snapshot().cameras.get(camera)
        if camera_config is None or view is None:
            raise UsageError(f"node {self._name} has no camera {camera[:80]!r}")
        if start:
            if view.state == "streaming":  # many cameras allow only one or two connections
                raise UsageError(f"camera {camera} is streaming, so it is not tested")
            if view.state == "standby":
                raise UsageError(f"camera {camera} runs on another node, so it is not tested")
            self._diagnoses.start(camera, camera_config.uri)
        return self._diagnoses.state(camera, camera_config.uri)
