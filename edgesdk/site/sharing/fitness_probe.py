"""Finds out what a running node cannot do for each of its shared cameras."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, NamedTuple, cast

from edgesdk.capture.status import WRONG_LOGIN
from edgesdk.site.sharing.fitness import Fault, Fitness
from edgesdk.support.background import loop_time

if TYPE_CHECKING:
    from edgesdk.history.node_history import LiveHistory
    from edgesdk.runtime import Node
    from edgesdk.runtime.delivery.results import FrameResult

# How long no frame may be analysed. A still scene has a frame every 10 s, and a worker that is
# starting drops its first ones.
_FAILING_S = 8.0
_DROPPING_S = 15.0


class _Run(NamedTuple):
    """Holds when a stream's latest frames without outputs began, and whether that is too long."""

    start_s: float
    is_too_long: bool


class FitnessProbe:
    """Judges *node*. Create it before the node starts. For one thread besides the dispatcher.

    *entry_faults* returns the flags of :class:`Fault` that follow from each camera's entry, and
    *unsent_rules* the notification rules that cannot be delivered now, with the peers that can.
    """

    def __init__(
        self,
        node: Node,
        entry_faults: Callable[[], Mapping[str, int]],
        unsent_rules: Callable[[], Mapping[str, frozenset[str] | None]],
    ) -> None:
        self._node = node
        self._entry_faults = entry_faults
        self._unsent_rules = unsent_rules
        self._runs: dict[tuple[str, str], _Run | None] = {}  # None after a frame with outputs
        node.result_store.listeners.append(self._on_result)

    def measure(self) -> dict[str, Fitness]:
        """Returns the fitness for each shared camera. Never waits."""
        node = self._node
        pipelines = node.pipeline_manager
        streams = set(node.spec.pairs)
        runs: dict[str, list[_Run | None]] = {}
        for (app, camera), run in self._runs.copy().items():
            if camera in pipelines.feeds and (app, camera) in streams:
                runs.setdefault(camera, []).append(run)
            else:
                del self._runs[app, camera]

        known = self._known_faults()
        unsent_rules = self._unsent_rules()
        slow_cameras = {camera for _, camera in node.analysis_rates.problems}
        fitness = {}
        for camera in known:
            camera_runs = runs.get(camera, [])
            observed = 0
            if any(run and run.is_too_long for run in camera_runs):
                observed |= Fault.ANALYSIS
            status = pipelines.status(camera)
            if status.disk_error:
                observed |= Fault.RECORDING
            has_results = bool(camera_runs) or camera not in pipelines.feeds
            is_working = has_results and not any(camera_runs)
            measured = Fitness(
                int(known[camera]),
                int(observed),
                is_working,
                is_slow=camera in slow_cameras,
                is_refused=WRONG_LOGIN in (status.reason or ""),
            )
            fitness[camera] = self._with_notifications(measured, camera, unsent_rules)
        return fitness

    def _with_notifications(
        self, fitness: Fitness, camera: str, unsent_rules: Mapping[str, frozenset[str] | None]
    ) -> Fitness:
        rules = self._node.spec.config.notifications
        for name, peers in unsent_rules.items():
            if name not in rules or not rules[name].covers(camera):
                continue
            fitness = fitness._replace(known=int(fitness.known | Fault.NOTIFICATIONS))
            if peers is not None:
                fitness = fitness._replace(
                    notifying_peers=peers.union(fitness.notifying_peers or ())
                )
        return fitness

    def _known_faults(self) -> dict[str, int]:
        node = self._node
        spec = node.spec
        entry_faults = self._entry_faults()
        is_unpublished = bool(node.host.publish_error())

        known = {}
        for camera in node.pipeline_manager.shared.keys() & spec.cameras.keys():
            faults = entry_faults.get(camera, 0)
            faults |= self._storage_faults(camera, is_recorded=bool(spec.cameras[camera].keep))
            if is_unpublished:
                faults |= Fault.HOME_ASSISTANT
            known[camera] = faults

        awaited = {card.digest for card in node.model_manager.awaited_cards()}
        unbuilt = {card.digest for card in node.model_manager.interim_cards()}
        for operator in node.plan.operators if (awaited or unbuilt) and node.plan else ():
            # A build is no reason to give a camera up, but one not to take it from a ready node.
            missing = awaited if operator.camera in node.feeds else awaited | unbuilt
            if operator.card_digest in missing and operator.camera in known:
                known[operator.camera] |= Fault.MODEL_FILES

        health = node.health() if known else {}
        for app, camera in spec.pairs:
            if camera in known and app in health and health[app].state == "quarantined":
                known[camera] |= Fault.ANALYSIS
        return known

    def _storage_faults(self, camera: str, *, is_recorded: bool) -> int:
        history = cast("LiveHistory | None", self._node.inference.history)
        if history is None:
            return Fault.RECORDING if is_recorded else 0
        if is_recorded and not (
            history.is_writable and history.has_room and history.record(camera)
        ):
            return Fault.RECORDING
        return 0 if history.is_writable else Fault.HISTORY

    def _on_result(self, result: FrameResult) -> None:
        record = result.record
        stream = record.app, record.camera
        if result.origin is not None:
            self._runs[stream] = None
            return

        now_s = loop_time()
        run = self._runs.get(stream) or _Run(now_s, is_too_long=False)
        limit_s = _FAILING_S if record.state == "failed" else _DROPPING_S
        self._runs[stream] = _Run(run.start_s, run.is_too_long or now_s - run.start_s >= limit_s)
