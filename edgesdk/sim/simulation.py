"""Simulates frame groups, nodes and links in virtual time, independently of the routing policy."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

from edgesdk.sim.accelerator import SimulatedAccelerator
from edgesdk.sim.events import EventQueue
from edgesdk.sim.network import Network, Transfer
from edgesdk.sim.workload import Crash, GroupArrival, Workload
from edgesdk.support.time_units import SECOND

OPEN, OK, LATE, DROPPED, LOST, CAMERA_AWAY = range(6)


class GroupLedger:
    """Records how each group ended, by the group's index.

    ``LOST`` groups were on an executor that crashed. With ``CAMERA_AWAY`` the camera itself had
    crashed, so the frames do not count towards goodput.
    """

    def __init__(self, workload: Workload) -> None:
        self._arrivals = workload.arrivals
        self._deadline_ns = round(workload.parameters.deadline_ms * 1e6)
        self.ends = bytearray(len(workload.arrivals))
        """Each group's outcome. ``OPEN`` is 0, so a true value means that the group has ended."""
        self.latency_ns: list[int] = [0] * len(workload.arrivals)
        self.accuracy: list[float] = [1.0] * len(workload.arrivals)
        """The accuracy of each group's configuration, relative to the best."""
        self.duplicates = 0
        self.reasons: Counter[str] = Counter()
        """Groups dropped, by reason."""
        self.joined: dict[int, Sequence[int]] = {}
        """For a group that a node has joined with later ones: those, which end with it."""

    def deadline_ns(self, group: int) -> int:
        return self._arrivals[group].captured_ns + self._deadline_ns

    def result(self, group: int, now: int) -> None:
        """Records that the values of *group* are at its origin."""
        if self.ends[group]:
            self.duplicates += 1
            return
        latency_ns = now - self._arrivals[group].captured_ns
        self.latency_ns[group] = latency_ns
        self.ends[group] = OK if latency_ns <= self._deadline_ns else LATE
        for joined_group in self.joined.get(group, ()):
            self.result(joined_group, now)

    def drop(self, group: int, reason: str) -> None:
        if not self.ends[group]:
            self.ends[group] = DROPPED
            self.reasons[reason] += 1
            for joined_group in self.joined.get(group, ()):
                self.drop(joined_group, reason)

    def leave(self, group: int) -> None:
        """Records that the camera of *group* is down."""
        if not self.ends[group]:
            self.ends[group] = CAMERA_AWAY

    def close(self) -> int:
        """Marks all open groups as lost and returns their number."""
        lost = self.ends.count(OPEN)
        self.ends = bytearray(end or LOST for end in self.ends)
        return lost


MESSAGE_OVERHEAD = 76
"""Bytes around a control message: length 2, TLS record 22, TCP with timestamps and IP 52."""
_ACK_BYTES = 52
_ACK_DELAY_NS = 40_000_000
"""TCP's delayed acknowledgement timeout."""
RESULT_BYTES = 600
"""The size of a group's results."""
# The ping intervals for a silent peer, and for one without messages for _IDLE_NS. The transport's
# depend on the number of peers; see its timeout_factor.
_PING_NS = 5 * SECOND
_IDLE_PING_NS = 60 * SECOND
_IDLE_NS = 30 * SECOND


class ControlTraffic:
    """Counts the bytes of control messages as the connections between nodes carry them: with the
    headers of TLS, TCP and IP, acknowledgements, and the pings of quiet connections."""

    def __init__(self, nodes: int, since_ns: int) -> None:
        self.sent = [0] * nodes
        """Bytes sent per node since *since_ns*."""
        self.received = [0] * nodes
        self._since_ns = since_ns
        # (receiver, sender) -> when the receiver acknowledges alone, if it sends nothing before.
        self._ack_due_ns: dict[tuple[int, int], int] = {}
        # (receiver, sender) -> when the receiver last heard the sender.
        self._last_received_ns: dict[tuple[int, int], int] = {}
        # (lower node, higher node) -> when their connection last carried a message.
        self._last_message_ns: dict[tuple[int, int], int] = {}

    def connect(self, first: int, other: int, now: int) -> None:
        """Notes a connection; from now on it is pinged while it is quiet."""
        self._last_received_ns[first, other] = now
        self._last_received_ns[other, first] = now
        self._last_message_ns[min(first, other), max(first, other)] = now

    def add(self, source: int, target: int, size: int, now: int) -> None:
        """Counts a message of *size* bytes."""
        pair = min(source, target), max(source, target)
        if pair in self._last_message_ns:
            self._ping(pair, now)
            self._last_message_ns[pair] = now
            self._last_received_ns[target, source] = now

        self._count(source, target, size + MESSAGE_OVERHEAD, now)
        if self._ack_due_ns.pop((source, target), 0) > now:
            self._count(source, target, -_ACK_BYTES, now)  # the pending ACK is piggybacked
        if self._ack_due_ns.get((target, source), 0) <= now:
            self._ack_due_ns[target, source] = now + _ACK_DELAY_NS
            self._count(target, source, _ACK_BYTES, now)

    def finish(self, now: int) -> None:
        """Counts the pings up to the end of the simulation."""
        for pair in self._last_message_ns:
            self._ping(pair, now)

    def _ping(self, pair: tuple[int, int], now: int) -> None:
        """Counts the pings that the connection of *pair* has carried before *now*."""
        first, other = pair
        idle_from_ns = self._last_message_ns[pair] + _IDLE_NS
        while True:
            # The end that has heard nothing for longer sends the ping.
            if self._last_received_ns[first, other] <= self._last_received_ns[other, first]:
                sender, receiver = pair
            else:
                receiver, sender = pair
            last_received_ns = self._last_received_ns[sender, receiver]
            is_idle = last_received_ns + _PING_NS > idle_from_ns
            time_ns = last_received_ns + (_IDLE_PING_NS if is_idle else _PING_NS)
            if time_ns >= now:
                return

            self._count(sender, receiver, 1 + MESSAGE_OVERHEAD + _ACK_BYTES, time_ns)
            self._count(receiver, sender, 1 + MESSAGE_OVERHEAD, time_ns)
            self._last_received_ns[first, other] = time_ns
            self._last_received_ns[other, first] = time_ns

    def _count(self, source: int, target: int, size: int, time_ns: int) -> None:
        if time_ns >= self._since_ns:
            self.sent[source] += size
            self.received[target] += size


class Simulation:
    """The state that a policy acts on. Times are virtual nanoseconds, and nodes are indices."""

    def __init__(self, workload: Workload, policy: Callable[[Simulation], DispatchPolicy]) -> None:
        parameters = workload.parameters
        self.workload = workload
        self.parameters = parameters
        self.arrivals = workload.arrivals
        self.nodes = workload.nodes
        self.engine = EventQueue()
        self.network = Network(self.engine, parameters, [node.region for node in workload.nodes])
        self.ledger = GroupLedger(workload)
        self.alive = [True] * len(self.nodes)
        self.control = ControlTraffic(len(self.nodes), round(parameters.warm_up_s * SECOND))
        self.data_bytes = 0
        self.executed = 0
        self.loads: list[int] = []
        """When loads of models began, from the start on."""
        self.offloaded = 0
        """Groups whose values came from another node than their camera's."""
        self._open_groups: list[set[int]] = [set() for _ in self.nodes]
        self.accelerators = [self._accelerator(node) for node in range(len(self.nodes))]
        self.policy = policy(self)

    def run(self, progress: Callable[[float], None] = lambda part: None) -> None:
        """Runs until every group has had time to end, and reports its *progress*."""
        parameters = self.parameters
        for crash in self.workload.crashes:
            self.engine.call_at(crash.at_ns, self._crash, crash)
        self.policy.start()
        if self.arrivals:
            self.engine.call_at(self.arrivals[0].at_ns, self._arrive, 0)

        end_ns = round((parameters.duration_s + parameters.deadline_ms / 1e3 + 1) * SECOND)
        for percent in range(1, 101):
            self.engine.run(end_ns * percent // 100)
            progress(percent / 100)

        self.executed += sum(accelerator.executed for accelerator in self.accelerators)
        self.control.finish(self.engine.now)
        self.ledger.close()

    def send(
        self, source: int, target: int, size: int, arrived: Callable[..., None], *arguments: object
    ) -> Transfer:
        """Sends frames over the data plane; they arrive even if the sender crashes meanwhile."""
        self.data_bytes += size
        return self.network.send(source, target, size, arrived, *arguments)

    def returned(self, group: int) -> None:
        """Records that the values of *group* are back at its camera from another node."""
        if not self.ledger.ends[group]:
            self.offloaded += 1 + len(self.ledger.joined.get(group, ()))
        self.ledger.result(group, self.engine.now)

    def _accelerator(self, node: int) -> SimulatedAccelerator:
        spec = self.nodes[node]
        costs = self.workload.service.costs[spec.kind]
        return SimulatedAccelerator(
            self.engine, costs, spec.residents, partial(self._on_job_ended, node)
        )

    def _arrive(self, index: int) -> None:
        if index + 1 < len(self.arrivals):
            self.engine.call_at(self.arrivals[index + 1].at_ns, self._arrive, index + 1)
        arrival = self.arrivals[index]
        if not self.alive[arrival.node]:
            self.ledger.leave(index)
            return
        if self.workload.crashes:
            self._open_groups[arrival.node].add(index)
        self.policy.arrive(index, arrival)

    def _on_job_ended(self, node: int, job: int, has_run: bool) -> None:
        self.policy.ended(node, job, has_run)

    def _crash(self, crash: Crash) -> None:
        node = crash.node
        if not self.alive[node]:
            return
        self.alive[node] = False
        self.accelerators[node].dead = True
        for group in self._open_groups[node]:
            self.ledger.leave(group)
        self._open_groups[node].clear()
        self.policy.crashed(node)
        if crash.back_ns:
            self.engine.call_at(crash.back_ns, self._restart, node)

    def _restart(self, node: int) -> None:
        self.executed += self.accelerators[node].executed
        self.alive[node] = True
        self.accelerators[node] = self._accelerator(node)
        self.policy.restarted(node)


class DispatchPolicy(ABC):
    """Decides where groups run. A group that it does not end in the ledger counts as lost."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation

    def start(self) -> None:
        """Is called once, at time 0."""
        return

    @abstractmethod
    def arrive(self, group: int, arrival: GroupArrival) -> None:
        """Dispatches *group*, which is complete at its camera. The camera is alive."""

    def ended(self, node: int, job: int, has_run: bool) -> None:
        """Is called when a job on the accelerator of *node* has run or was dropped.

        By default *job* is the group's index, and its results are sent back to its camera.
        """
        simulation = self.simulation
        origin = simulation.arrivals[job].node
        if not has_run:
            simulation.ledger.drop(job, "deadline")
        elif origin == node:
            simulation.ledger.result(job, simulation.engine.now)
        else:
            simulation.network.message(node, origin, RESULT_BYTES, simulation.returned, job)

    def crashed(self, node: int) -> None:
        """Notifies the policy that *node* has crashed and lost its state."""
        return

    def restarted(self, node: int) -> None:
        """Notifies the policy that *node* has restarted with only its initial models."""
        return
