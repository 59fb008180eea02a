"""A node's part in deployments: it answers administrators, and catches up from its peers."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from typing import TYPE_CHECKING, Any

from edgesdk.cluster.models.pinned import MAX_UPLOAD_BYTES
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.client import Addressee
from edgesdk.config import state_directory
from edgesdk.deployment.cameras import NodeCameras
from edgesdk.deployment.documents import (
    INVENTORY,
    PUBLISH,
    TRIAL,
    NodeInventory,
    NodeOutcome,
    TrialProgress,
    TrialRequest,
)
from edgesdk.deployment.installer import ReleaseInstaller
from edgesdk.deployment.peers import PeerExchange
from edgesdk.deployment.records import SignedRecord
from edgesdk.deployment.store import DeploymentStore
from edgesdk.errors import EdgeError, ProgramError, SinkError
from edgesdk.graph.place import DEPLOYED_FOLDER
from edgesdk.models.registry import ModelRegistry
from edgesdk.models.remote import in_daemon_thread
from edgesdk.runtime.node_spec import cache_directory
from edgesdk.runtime.programs import ProgramStore
from edgesdk.runtime.service import NodeService
from edgesdk.runtime.video_probe import VideoProbe
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.node_requests import OLD_TOOL, Send, gossip_partners
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.runtime.agent import Agent

log = logging.getLogger(__name__)

_PULL_INTERVAL_S = 15.0  # of asking peers for their records
_RESELECT_INTERVAL_S = 30.0  # of evaluating the releases' camera queries
_PRUNE_INTERVAL_S = 3600.0  # of deleting unused models
_PROBATION_INTERVAL_S = 1.0  # of judging unverified releases
# A node with more peers than this has heard enough to wait for its next round.
_FEW_PEERS = 2
# Peers connect in bursts; a pause lets one round cover them.
_GATHER_S = 0.5
_TRIAL_WAIT_S = 3.0  # per request
_START_TIMEOUT_S = 60.0


class DeploymentService(NodeService):
    """Runs the deployments of the node with *credentials* on *agent*. Thread-safe.

    *peers* returns the nodes that it is connected to, and *send* reaches them.
    """

    def __init__(
        self,
        agent: Agent,
        credentials: Credentials,
        peers: Callable[[], Sequence[Addressee]],
        send: Send[Addressee],
        probe: VideoProbe,
    ) -> None:
        self._agent = agent
        self._started = threading.Event()
        self._stopping = threading.Event()
        self._loop = BackgroundLoop(
            "deployments", self._round, _PULL_INTERVAL_S, gather_s=_GATHER_S
        )

        state = state_directory(agent.own_config.node)
        self._store = DeploymentStore(state, credentials)
        self._programs = ProgramStore(state / DEPLOYED_FOLDER, self._store.versions)
        registry = ModelRegistry(cache_directory(agent.own_config.node))

        has_runtime = agent.node.model_manager.has_runtime
        self._exchange = PeerExchange(
            credentials,
            peers,
            send,
            self._store,
            self._programs,
            registry,
            has_runtime,
            self._stopping,
        )
        self._cameras = NodeCameras(credentials.node_id, agent, probe, self._exchange)
        self._installer = ReleaseInstaller(
            credentials.node_id,
            agent,
            self._store,
            self._programs,
            self._cameras,
            self._exchange.fetch,
            self._stopping,
        )

        self._probation_loop = BackgroundLoop(
            "probation", self._installer.judge_probations, _PROBATION_INTERVAL_S
        )

        self._lock = threading.Lock()
        self._trials: dict[SignedRecord, Future[NodeOutcome]] = {}
        self._reselect_at = -math.inf
        self._prune_at = -math.inf

    def verbs(self) -> dict[str, Verb]:
        return {
            **INVENTORY.serve(self._status),
            "deploy.put": Verb(self._put),
            "deploy.model": Verb(self._put_model, max_bytes=MAX_UPLOAD_BYTES),
            **TRIAL.serve(self._try),
            **PUBLISH.serve(self._publish),
            **self._exchange.verbs(),
            **self._cameras.verbs(),
        }

    def start(self) -> None:
        """Restores the deployments on the running node, and begins to follow its peers."""
        if self._store.problem:
            log.error("deployed applications cannot run: %s", self._store.problem)
        self._installer.restore()
        # By then, the peers' cameras are known.
        self._reselect_at = loop_time() + _PULL_INTERVAL_S
        self._started.set()
        self._loop.wake()
        self._loop.start()
        self._probation_loop.start()

    def peer_joined(self, peer: Addressee) -> None:
        """Schedules asking for records, if *peer* is one of the first. Never blocks."""
        if len(self._exchange.peers()) <= _FEW_PEERS:
            self._loop.wake()

    def reload(self) -> None:
        """Schedules evaluating the queries again, because the cameras may have changed."""
        self._reselect_at = -math.inf
        self._loop.wake()

    def close(self) -> None:
        """Aborts a change in progress. Does not wait."""
        self._loop.stop()
        self._probation_loop.stop()
        self._stopping.set()

    def _round(self) -> None:
        self._pull_records()
        self._reconcile_applications()
        if not self._store.problem and loop_time() >= self._prune_at:
            self._prune_at = loop_time() + _PRUNE_INTERVAL_S
            self._prune_models()

    def _pull_records(self) -> None:
        """Asks its gossip partners for later records, and the peers that are ahead."""
        peers = {peer.node_id: peer for peer in self._exchange.peers()}
        names = set(gossip_partners(peers))
        while self._exchange.peers_ahead:
            names.add(self._exchange.peers_ahead.pop())

        if not self._store.problem:
            self._exchange.pull([peers[name] for name in names & peers.keys()])

    def _reconcile_applications(self) -> None:
        should_reselect = loop_time() >= self._reselect_at
        if should_reselect:
            self._reselect_at = loop_time() + _RESELECT_INTERVAL_S
        for app in self._store.entries:
            try:
                self._installer.reconcile(app, reselect=should_reselect)
            except EdgeError as error:  # noqa: PERF203
                if not self._stopping.is_set():
                    log.error("the deployed application %s was not removed: %s", app, error)

    def _prune_models(self) -> None:
        deployed_pins: set[str] = set()
        for release in self._store.releases():
            for model in release.models:
                deployed_pins.update(model.cards)
        self._exchange.models.prune(deployed_pins | self._agent.assigned_models())

    def _status(self, caller: str, body: None) -> NodeInventory:
        self._wait_for_start()
        cameras = self._agent.own_config.cameras.items()
        return NodeInventory(
            programs=self._agent.own_config.node.programs,
            applications=self._installer.statuses(),
            records=[entry.signed for entry in self._store.entries.values()],
            camera_nodes={name: list(camera.nodes) for name, camera in cameras if camera.nodes},
        )

    def _put(self, body: Any) -> int:
        self._agent.check_accepts_programs()
        return self._programs.put(body)

    def _put_model(self, body: Any) -> int:
        self._agent.check_accepts_programs()
        return self._exchange.models.put(body)

    def _try(self, caller: str, request: TrialRequest) -> NodeOutcome | TrialProgress | None:
        """Starts a trial or waits for it. Returns no outcome while it runs, so that the caller
        repeats the request and notices a node that has died, however long the trial takes."""
        if not request.shows_builds:
            raise ProgramError(OLD_TOOL)
        self._wait_for_start()
        if self._store.problem:
            raise SinkError(self._store.problem)

        with self._lock:
            trial = self._trials.get(request.record)
            if trial is None:
                self._trials = {
                    record: future for record, future in self._trials.items() if not future.done()
                }
                trial = in_daemon_thread(
                    lambda: self._installer.try_record(request.record, request.watch_s), "trial"
                )
                self._trials[request.record] = trial
        if wait([trial], _TRIAL_WAIT_S).done:
            return trial.result()

        build = self._installer.awaited_build(request.record.record().name)
        return TrialProgress(build) if build else None

    def _publish(self, caller: str, signed: SignedRecord) -> None:
        self._wait_for_start()
        record = signed.record()
        is_news = self._store.offer(signed, direct=True)
        if not is_news and self._store.entries[record.name].signed.order() != signed.order():
            raise ProgramError(f"a later command has changed {record.name} on this node")
        if record.removed and not record.pins:
            self._installer.reconcile(record.name)
        self._loop.wake()

    def _wait_for_start(self) -> None:
        if not self._started.wait(_START_TIMEOUT_S):
            raise ProgramError("this node is still starting")
