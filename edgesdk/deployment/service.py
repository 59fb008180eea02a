"""A node's part in deployments: it answers administrators, and catches up from its peers."""

from __future__ import annotations

import logging
import math
import random
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from typing import TYPE_CHECKING, Any

from edgesdk.cluster.models.pinned import MAX_UPLOAD_BYTES
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.client import Addressee
from edgesdk.deployment.cameras import NodeCameras
from edgesdk.deployment.documents import NodeInventory, NodeOutcome, TrialRequest
from edgesdk.deployment.installer import ReleaseInstaller
from edgesdk.deployment.peers import PeerExchange
from edgesdk.deployment.records import SignedRecord, converted
from edgesdk.deployment.store import DeploymentStore
from edgesdk.errors import EdgeError, ProgramError, SinkError
from edgesdk.graph.place import DEPLOYED_FOLDER
from edgesdk.models.registry import ModelRegistry
from edgesdk.models.remote import in_daemon_thread
from edgesdk.runtime.node_spec import cache_directory, state_directory
from edgesdk.runtime.programs import UPLOADED_FOLDER, ProgramStore
from edgesdk.runtime.service import NodeService
from edgesdk.runtime.video_probe import VideoProbe
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.runtime.agent import Agent

log = logging.getLogger(__name__)

_PULL_S = 15.0
_RESELECT_S = 30.0
_PRUNE_S = 3600.0
# Peers to ask in each round, and at most how many of those that have just connected.
_FANOUT, _NEW_PEERS = 2, 8
# Peers connect in bursts; a pause lets one round cover them.
_GATHER_S = 0.5
_ANSWER_S = 3.0
_START_S = 60.0


class DeploymentService(NodeService):
    """Runs the deployments of the node with *credentials* on *agent*. Thread-safe.

    *peers* returns the nodes that it is connected to.
    """

    def __init__(
        self,
        agent: Agent,
        credentials: Credentials,
        peers: Callable[[], Sequence[Addressee]],
        probe: VideoProbe,
    ) -> None:
        self._agent = agent
        state = state_directory(agent.own_config.node)
        self._started, self._stopping, self._wake = (threading.Event() for _ in range(3))
        self._store = store = DeploymentStore(state, credentials)
        self._programs = programs = ProgramStore(state / DEPLOYED_FOLDER, store.versions)
        self._uploaded = ProgramStore(state / UPLOADED_FOLDER)
        registry = ModelRegistry(cache_directory(agent.own_config.node))
        has_runtime = agent.node.model_manager.has_runtime
        self._exchange = exchange = PeerExchange(
            credentials, peers, store, programs, registry, has_runtime, self._stopping
        )
        name = credentials.node_id
        self._cameras = NodeCameras(name, agent, probe, exchange)
        self._installer = ReleaseInstaller(
            name, agent, store, programs, self._cameras, exchange.fetch, self._stopping
        )
        self._lock = threading.Lock()
        self._joined: dict[str, Addressee] = {}
        self._trials: dict[SignedRecord, Future[NodeOutcome]] = {}
        self._reselect_at = self._prune_at = -math.inf

    def verbs(self) -> dict[str, Verb]:
        return {
            "deploy.status": Verb(self._status),
            "deploy.put": Verb(self._put),
            "deploy.model": Verb(self._put_model, max_bytes=MAX_UPLOAD_BYTES),
            "deploy.try": Verb(self._try),
            "deploy.publish": Verb(self._publish),
            **self._exchange.verbs(),
            **self._cameras.verbs(),
        }

    def start(self) -> None:
        """Restores the deployments on the running node, and begins to follow its peers."""
        if self._store.problem:
            log.error("deployed applications cannot run: %s", self._store.problem)
        self._installer.restore()
        self._reselect_at = time.monotonic() + _PULL_S  # when the peers' cameras are known
        self._started.set()
        self._wake.set()
        threading.Thread(target=self._follow, name="deployment", daemon=True).start()

    def peer_joined(self, peer: Addressee) -> None:
        """Schedules asking *peer* for its records. Never blocks."""
        with self._lock:
            if len(self._joined) < _NEW_PEERS:
                self._joined[peer.node_id] = peer
        self._wake.set()

    def reload(self) -> None:
        """Schedules evaluating the queries again, because the cameras may have changed."""
        self._reselect_at = -math.inf
        self._wake.set()

    def close(self) -> None:
        """Aborts a change in progress. Does not wait."""
        self._stopping.set()
        self._wake.set()

    def _follow(self) -> None:
        for warning in self._secret_warnings():
            log.warning("%s", warning)
        while True:
            self._wake.wait(_PULL_S)
            if self._stopping.wait(_GATHER_S):
                return
            self._wake.clear()
            try:
                self._round()
            except Exception:
                if not self._stopping.is_set():
                    log.exception("catching up with the cluster's deployments failed")

    def _round(self) -> None:
        with self._lock:
            joined, self._joined = self._joined, {}
        peers = self._exchange.peers()
        sample = random.sample(peers, min(_FANOUT, len(peers)))
        if not self._store.problem:
            self._exchange.pull([*({peer.node_id: peer for peer in sample} | joined).values()])
        if reselect := time.monotonic() >= self._reselect_at:
            self._reselect_at = time.monotonic() + _RESELECT_S
        for app in self._store.entries:
            try:
                self._installer.reconcile(app, reselect=reselect)
            except EdgeError as error:  # noqa: PERF203
                if not self._stopping.is_set():
                    log.error("the deployed application %s was not removed: %s", app, error)
        if not self._store.problem and time.monotonic() >= self._prune_at:
            self._prune_at = time.monotonic() + _PRUNE_S
            models = (model for release in self._store.releases() for model in release.models)
            deployed = {pin for model in models for pin in model.cards}
            self._exchange.models.prune(deployed | self._agent.assigned_models())

    def _status(self, body: Any) -> NodeInventory:
        self._wait_for_start()
        return NodeInventory(
            programs=self._agent.own_config.node.programs,
            applications=self._installer.statuses(),
            records=[entry.signed for entry in self._store.entries.values()],
            exposed=self._secret_warnings(),
            pins_models=True,
            takes_params=True,
        )

    def _secret_warnings(self) -> list[str]:
        """Returns a warning for each stored program that contains secrets."""
        return [
            f"the program in {folder} contains a private key or other credentials, in "
            f"{', '.join(map(repr, names[:10]))}. This node does not pass it on, but other nodes "
            "may have read it. To replace them, see 'Keys that deploy uploaded' in "
            "docs/operation/upgrade.md"
            for folder, names in (self._programs.exposed() | self._uploaded.exposed()).items()
        ]

    def _put(self, body: Any) -> int:
        self._agent.check_accepts_programs()
        return self._programs.put(body)

    def _put_model(self, body: Any) -> int:
        self._agent.check_accepts_programs()
        return self._exchange.models.put(body)

    def _try(self, body: Any) -> NodeOutcome | None:
        """Starts a trial or waits for it. Returns None while it runs, so that the caller repeats
        the request and notices a node that has died, however long the trial takes."""
        request = converted(body, TrialRequest)
        self._wait_for_start()
        if self._store.problem:
            raise SinkError(self._store.problem)
        with self._lock:
            trial = self._trials.get(request.record)
            if trial is None:
                self._trials = {
                    key: trial for key, trial in self._trials.items() if not trial.done()
                }
                trial = self._trials[request.record] = in_daemon_thread(
                    lambda: self._installer.try_record(request.record, request.watch_s), "trial"
                )
        return trial.result() if wait([trial], _ANSWER_S).done else None

    def _publish(self, body: Any) -> None:
        signed = converted(body, SignedRecord)
        self._wait_for_start()
        record = signed.record()
        is_news = self._store.offer(signed, direct=True)
        if not is_news and self._store.entries[record.name].signed.order() != signed.order():
            raise ProgramError(f"a later command has changed {record.name} on this node")
        if record.removed and not record.pins:
            self._installer.reconcile(record.name)
        self._wake.set()

    def _wait_for_start(self) -> None:
        if not self._started.wait(_START_S):
            raise ProgramError("this node is still starting")
