"""Builds a whole node: its agent, its cluster member, and the list of its services.

A service that a node lacks is not imported.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from edgesdk.config import Config, state_directory
from edgesdk.errors import DamagedBundle, EdgeError
from edgesdk.integrations.signals import SignalService
from edgesdk.node.cluster_view import ClusterOverview
from edgesdk.node.config_source import ConfigRefresher, ConfigSource
from edgesdk.node.config_warnings import ConfigWarnings
from edgesdk.node.diagnostics.disk_monitor import DiskMonitor
from edgesdk.node.diagnostics.idle_accelerators import IdleAccelerators
from edgesdk.node.diagnostics.outcome_monitor import OutcomeMonitor
from edgesdk.node.history import history_of
from edgesdk.node.integration_services import HomeAssistantService, NotificationService, PoolService
from edgesdk.node.member import member_of
from edgesdk.node.memory_releaser import MemoryReleaser
from edgesdk.node.paths.line_monitor import LineMonitor
from edgesdk.node.paths.previews import PathPreviews
from edgesdk.node.result_buffer import ResultBuffer
from edgesdk.node.search_service import SearchService
from edgesdk.node.watch_editor import WatchEditor
from edgesdk.node.web_listeners import WebListeners
from edgesdk.runtime.accounting.problem_log import ProblemLog
from edgesdk.runtime.agent import Agent
from edgesdk.runtime.models.manager import Progress
from edgesdk.runtime.service import NodeHost, NodeService
from edgesdk.site.places.service import PlaceService
from edgesdk.support.problems import NodeProblem, texts_of
from edgesdk.support.snapshot import (
    AbsentNode,
    ListedNodeView,
    MembershipView,
    OwnerPeriod,
    PoolView,
    SharedCameraView,
)

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.history.counts.exchange import CountExchange
    from edgesdk.runtime import Node
    from edgesdk.sinks import Sink
    from edgesdk.site.presence.service import SitePresence
    from edgesdk.site.sharing.service import CameraSharing

log = logging.getLogger(__name__)


class NodeServices(NodeHost):
    """Owns the node that *config* describes, and all that runs beside it. Thread-safe.

    *on_swept* is called for each :meth:`NodeHost.swept`. *folder* and *options* are passed to
    :class:`~edgesdk.runtime.agent.Agent`; *folder* defaults to that of the configuration file. On
    failure it raises EdgeError and leaves nothing open.

    Attributes:
        buffer: With *buffer_results*, holds the records for the program that started the node.
    """

    def __init__(
        self,
        config: str | Path | Config,
        on_swept: Callable[[], None],
        *,
        buffer_results: bool,
        folder: Path | None,
        **options: Any,
    ) -> None:
        self._running_node: Node | None = None
        self.source = ConfigSource(config, lambda: self._running_node)
        self._on_swept = on_swept
        self._buffers_results = buffer_results
        self.buffer: ResultBuffer | None = None
        self._member: Member | None = None
        self._sharing: CameraSharing | None = None
        self._presence: SitePresence | None = None
        self._places: PlaceService | None = None
        self._count_exchange: CountExchange | None = None
        self._without_cluster = ""  # why a node with [cluster] is no member
        self._started: list[NodeService] = []
        self._lock = threading.RLock()  # for starting, reloading and closing the services

        with self.source.starting(), ExitStack() as closing:  # closes the node
            self.agent: Agent = Agent(
                self.source,
                folder=folder or self.source.folder,
                member=partial(self._create_member, closing),
                history=partial(history_of, plan=lambda: self.agent.node.plan),
                assembled=True,
                host=self,
                **options,
            )
            closing.callback(self.agent.stop)
            closing.callback(self.source.probe.close)
            self._services = self._create_services()
            self._closing_node = closing.pop_all()

    def _create_services(self) -> list[NodeService]:
        """Returns the services in the order in which they start. They close in reverse."""
        agent = self.agent
        node = self.agent.node
        member = self._member
        self._pool = PoolService(node, member)
        self._home_assistant = HomeAssistantService(agent, self.source.site_id)
        self._problems = ProblemLog(state_directory(node.config.node))
        self._notifications = NotificationService(agent, self._problems, member)
        self._disks = DiskMonitor(node)
        self._search = SearchService(node, member)
        self._outcomes = OutcomeMonitor(node, member)
        overview = ClusterOverview(node, member, self._pool.latency, lambda: self._disks.free_bytes)
        lines = LineMonitor(node)
        paths = PathPreviews(node, member, lines.advice_on)
        editor = WatchEditor(agent, self.source, member, paths.preview, lambda: self._places)
        self.web = WebListeners(node, overview, editor)

        services: list[NodeService] = [self._pool]  # first, because an NVR is waiting
        services.append(SignalService(node))
        if member is not None:
            from edgesdk.deployment.service import DeploymentService
            from edgesdk.integrations.clients.server import ClientServer
            from edgesdk.node.peer_cameras import PeerCameras

            peer_cameras = PeerCameras(node, member)
            overview.peer_cameras = peer_cameras
            services += [
                peer_cameras,
                ClientServer(node, member),
                DeploymentService(
                    agent,
                    member.credentials,
                    member.unrestricted_peers,
                    member.request,
                    self.source.probe,
                ),
            ]
        if member is not None and node.config.history is not None:
            services += self._create_count_services(member)
        if node.config.history is not None:
            from edgesdk.history.counts.line_versions import LineVersionRecorder
            from edgesdk.history.video.recording_check import RecordingCheck

            state = state_directory(node.config.node)
            services += [RecordingCheck(node), LineVersionRecorder(node, state)]
        services += [
            self._disks,
            self._outcomes,
            self._home_assistant,  # after the deployments, or it would remove their entities
            self._notifications,
            overview,
            editor,
            lines,
            paths,
            self.web,
            self._search,
            ConfigRefresher(agent, self.source),
            MemoryReleaser(),
            IdleAccelerators(node),
        ]
        notifier = self._notifications.notifier
        if member is not None:
            from edgesdk.site.presence.service import SitePresence

            self._presence = SitePresence(agent, member, notifier, self._problems)
            services.append(self._presence)
        if agent.standing:  # a trial run may use only a part of the file
            self._places = PlaceService(node, member, self._presence, notifier)
            services += [ConfigWarnings(node), self._places]
        if member is not None:
            services += self._create_sharing(member)  # last, so that it hands over first
        return services

    def _create_count_services(self, member: Member) -> list[NodeService]:
        from edgesdk.history.counts.exchange import CountExchange
        from edgesdk.history.node_history import LiveHistory
        from edgesdk.site.sharing.silence_recorder import SilenceRecorder

        node = self.agent.node
        assert isinstance(node.inference.history, LiveHistory)
        self._count_exchange = CountExchange(node, member, node.inference.history)
        return [SilenceRecorder(node), self._count_exchange]

    def _create_sharing(self, member: Member) -> list[NodeService]:
        from edgesdk.site.edits.edits import SharedEdits
        from edgesdk.site.edits.entry_store import EntryStore
        from edgesdk.site.sharing.fitness_probe import FitnessProbe
        from edgesdk.site.sharing.head_exchange import HeadExchange
        from edgesdk.site.sharing.service import CameraSharing

        source = self.source
        node = self.agent.node
        if source.entries is None:  # the member has just replaced a damaged bundle
            source.entries = EntryStore(state_directory(node.config.node), member.credentials)
        edits = SharedEdits(self.agent, member, source.entries)
        entries = source.entries
        probe = FitnessProbe(node, lambda: entries.faults, self._notifications.unsent_rules)
        self._sharing = CameraSharing(node, member, edits, probe.measure, self._problems)
        return [edits, self._sharing, HeadExchange(node, member, entries)]

    def start(self, progress: Progress, cancel: threading.Event | None) -> None:
        """Starts the node, and then its services. Raises EdgeError; call :meth:`close` then."""
        with self.source.starting():
            self.agent.start(progress, cancel)
        self._running_node = self.agent.node
        with self._lock:
            for service in self._services:
                service.start()
                self._started.append(service)

    def work_changed(self) -> None:
        for service in list(self._started):
            service.work_changed()

    def reloaded(self) -> None:
        with self._lock:
            for service in self._started:
                try:
                    service.reload()
                except EdgeError as error:  # noqa: PERF203
                    log.error("%s", error)

    def close(self) -> None:
        """Closes the services and stops the node, even if one of them raises. Idempotent."""
        with self._lock, ExitStack() as closing:
            services, self._services = self._services, []
            self._started = []
            # The stack unwinds in reverse: ordinary services, the node, those that outlive it.
            for service in services:
                if service.outlives_node:
                    closing.callback(service.close)
            closing.enter_context(self._closing_node)
            for service in services:
                if not service.outlives_node:
                    closing.callback(service.close)

    def sinks(self, config: Config) -> Sequence[Sink]:
        self.buffer = ResultBuffer(config.outbox) if self._buffers_results else None
        return () if self.buffer is None else (self.buffer,)

    def swept(self) -> None:
        self._on_swept()

    def served_pool(self) -> PoolView | None:
        return self._pool.served_view()

    def pool(self) -> PoolView | None:
        view = self._pool.view()
        if view is not None and self.agent.node.analysis_rates.blames_network:
            return replace(view, one_more={})  # another node would be out of reach too
        return view

    def membership(self) -> MembershipView | None:
        if self._member is not None:
            view = self._member.view()
            absent = tuple(self.absent_nodes(self._member.peer_requests.offline()))
            of_sharing = () if self._sharing is None else texts_of(self._sharing.problems())
            warnings = (*view.warnings, *of_sharing, *self._restriction_warnings(self._member))
            return replace(view, warnings=warnings, absent=absent)
        return MembershipView(warnings=(self._without_cluster,)) if self._without_cluster else None

    def _restriction_warnings(self, member: Member) -> list[str]:
        return [
            f"{peer.node_id} is in a camera's nodes, but was invited with --no-cameras and cannot "
            "run it; take it off the list, or remove it from the cluster and invite it again"
            for peer in member.peers()
            if peer.is_restricted and peer.node_id in self.listed_nodes()
        ]

    def shared_cameras(self) -> Mapping[str, SharedCameraView]:
        return {} if self._sharing is None else self._sharing.reports.cameras

    def listed_nodes(self) -> Mapping[str, ListedNodeView]:
        return {} if self._sharing is None else self._sharing.reports.nodes

    def absent_nodes(self, names: Iterable[str]) -> list[AbsentNode]:
        return [] if self._presence is None else self._presence.absent_nodes(names)

    def owner_periods(self) -> Sequence[OwnerPeriod]:
        return () if self._sharing is None else self._sharing.reports.owner_log.periods()

    def count_exchange(self) -> CountExchange | None:
        return self._count_exchange

    def places(self) -> PlaceService | None:
        return self._places

    def search_events(self, query: Mapping[str, Any]) -> object:
        return self._search.search(query)

    def problems(self) -> list[NodeProblem]:
        problems: list[NodeProblem] = []
        if self._member is not None:
            problems += self._member.certificates.problems
        elif self._without_cluster:
            problems.append(NodeProblem("cluster", "", self._without_cluster))
        for service in self._services:
            problems += service.problems()
        return problems

    def doubtful_cameras(self) -> set[str]:
        return self._outcomes.doubtful_cameras()

    def publish_error(self) -> str:
        return self._home_assistant.problem()

    def _create_member(self, closing: ExitStack, agent: Agent, config: Config) -> Member | None:
        try:
            self._member = member_of(agent, config, closing, lambda: self._services)
        except DamagedBundle as error:
            if not config.cameras and config.serve is None:
                raise  # without the cluster, it would have nothing to do
            self._without_cluster = f"running without the cluster until the next start: {error}"
            log.warning("%s", self._without_cluster)
        return self._member
