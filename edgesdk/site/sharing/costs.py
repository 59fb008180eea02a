"""Measures the CPU time that each camera of a node costs: its decoding and its operators.

The machine's load would not do: it includes other programs, and hides what is offloaded.
"""

from __future__ import annotations

import os
from collections import defaultdict, deque
from collections.abc import Hashable
from typing import TYPE_CHECKING

from edgesdk.capture import CameraState
from edgesdk.inference.host import cores, cpu_seconds, helpers
from edgesdk.site.sharing.coordinator import MeasuredCosts
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.runtime import Node

_SAMPLE_NS = 2 * SECOND
_MIN_SAMPLES = 4
_MAX_SAMPLES = 60


class CostMeter:
    """Averages the costs of the cameras of *node* over up to two minutes. Not thread-safe."""

    def __init__(self, node: Node) -> None:
        self.measured = MeasuredCosts()
        self._node = node
        self._cores = cores()
        self._sampled_ns = 0
        self._counters: dict[Hashable, float] = {}
        self._previous_counters: dict[Hashable, float] = {}
        # By camera: the CPU seconds and the duration of each sample.
        self._samples: dict[str, deque[tuple[float, float]]] = {}

    def poll(self, now_ns: int) -> None:
        """Updates :attr:`measured`. A camera that has just opened makes the load unknown."""
        manager = self._node.pipeline_manager
        open_cameras = manager.open_cameras
        for camera in self._samples.keys() - open_cameras:
            del self._samples[camera]
        statuses = {camera: manager.status(camera) for camera in open_cameras}
        workers = {
            camera: status.pid
            for camera, status in statuses.items()
            if status.state is CameraState.STREAMING
        }
        if now_ns - self._sampled_ns >= _SAMPLE_NS:
            self._sample(workers, (now_ns - self._sampled_ns) / SECOND)
            self._sampled_ns = now_ns

        costs = {}
        for camera in workers:
            samples = self._samples.get(camera, ())
            if len(samples) >= _MIN_SAMPLES:
                used_s = sum(cpu_s for cpu_s, _ in samples)
                costs[camera] = used_s / sum(seconds for _, seconds in samples) / self._cores
        load = sum(costs.values()) if len(costs) == len(workers) else None
        self.measured = MeasuredCosts(load, costs, self._cores)

    def _sample(self, workers: dict[str, int], seconds: float) -> None:
        self._previous_counters = self._counters
        self._counters = {}
        operator_ns: defaultdict[str, float] = defaultdict(float)
        for (camera, operator), clock in self._node.clocks.items():
            operator_ns[camera] += self._increase((camera, operator), clock.latency.total_ns)
        cpu_per_operator_ns = self._cpu_per_operator_time(sum(operator_ns.values())) / SECOND

        for camera, pid in workers.items():
            worker_s = self._increase(pid, cpu_seconds(pid))
            if camera not in self._samples:  # this interval began before the camera opened
                self._samples[camera] = deque(maxlen=_MAX_SAMPLES)
                continue
            used_s = worker_s + operator_ns[camera] * cpu_per_operator_ns
            self._samples[camera].append((used_s, seconds))

    def _cpu_per_operator_time(self, operator_ns: float) -> float:
        """Returns the CPU time per unit of the operators' elapsed time.

        That is above 1 for a model on several threads, and below 1 for one on an accelerator. The
        agent's CPU time is corrected to what it would be without offloading in either direction.
        """
        agent_s = sum(self._increase(pid, cpu_seconds(pid)) for pid in (os.getpid(), *helpers))
        placed = self._node.snapshot().placed
        executed = self._increase("executed", placed.executed)
        received = self._increase("received", placed.received)
        offloaded = self._increase("offloaded", placed.offloaded)
        if executed:
            agent_s *= max(0.0, executed - received + offloaded) / executed
        return min(self._cores, agent_s * SECOND / operator_ns) if operator_ns else 0.0

    def _increase(self, key: Hashable, value: float) -> float:
        """Returns by how much the counter *key* has grown since the last sample; 0 if it is new."""
        self._counters[key] = value
        return max(0.0, value - self._previous_counters.get(key, value))
