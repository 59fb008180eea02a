"""A simulated site: the coordinators that ship, with a network, cameras and failures."""

import heapq
import itertools
import random

from msgspec.structs import replace

from edgesdk.site.sharing.announcer import Announcer
from edgesdk.site.sharing.claims import Announcement, ClaimState
from edgesdk.site.sharing.coordinator import STEP_NS, Coordinator, MeasuredCosts
from edgesdk.site.sharing.fitness import Fault, Fitness
from edgesdk.support.time_units import MILLISECOND, SECOND

MEASURE_NS = 8 * SECOND
DETECTION_NS = 8 * SECOND


class SimulatedNode:
    def __init__(self, name, cameras, spares, now_ns):
        self.name = name
        self.coordinator = Coordinator(name, now_ns)
        self.coordinator.spares = spares
        self.coordinator.configure(cameras, (), now_ns)
        self.streams_from_ns = {}
        self.failing_from_ns = {}
        self.frozen_until_ns = 0
        self.announcer = Announcer(self.coordinator)
        self.sequences = itertools.count()
        self.neighbours = {node for c in cameras for node in (*cameras[c], *spares.get(c, ()))} - {
            name
        }


class SimulatedSite:
    """*cameras* has the nodes of each camera. Messages take up to *max_delay_s*, in any order.

    Attributes:
        cut_off: The nodes on the other side of a partition.
        unreachable: The pairs of a node and a camera that it cannot open.
        refused: Those of them for which the reason is the password.
        failing: Those whose frames fail. *known_faults* has each node's other faults.
        slow: The nodes that analyse too few frames.
        costs, slowness: The cost of each camera, and the factor by which a node multiplies it.
    """

    def __init__(self, cameras, seed=0, max_delay_s=0.05):
        self.cameras = cameras
        self.spares = {}
        self.random = random.Random(seed)
        self.max_delay_s = max_delay_s
        self.now_ns = 1000 * SECOND
        self.nodes = {}
        self.cut_off = set()
        self.unreachable = set()
        self.refused = set()
        self.failing = set()
        self.known_faults = {}
        self.slow = set()
        self.costs = {}
        self.slowness = {}
        self.handovers = 0
        self._in_transit = []
        self._numbers = itertools.count()

    def start(self, *names):
        for name in names:
            self.kill(name)
            own = {c: nodes for c, nodes in self.cameras.items() if name in self.holders(c)}
            self.nodes[name] = SimulatedNode(name, own, self.spares, self.now_ns)
            for node in self.nodes.values():
                node.announcer.start_over(name)

    def holders(self, camera):
        return *self.cameras[camera], *self.spares.get(camera, ())

    def kill(self, name, *, is_noticed=True):
        """Ends a node. Unless it *is_noticed*, as after a power cut, its claims have to expire."""
        self.nodes.pop(name, None)
        self._in_transit = [message for message in self._in_transit if message[2] != name]
        heapq.heapify(self._in_transit)
        for node in self.nodes.values():
            if is_noticed and self._is_linked(name, node.name):
                node.coordinator.forget(name)

    def freeze(self, name, seconds):
        self.nodes[name].frozen_until_ns = self.now_ns + int(seconds * SECOND)

    def owners(self, camera):
        """Returns the nodes that report results of *camera*."""
        nodes = (self.nodes.get(name) for name in self.holders(camera))
        return [
            node.name
            for node in nodes
            if node and node.coordinator.runs(camera) and camera in self._streaming(node)
        ]

    def loads(self):
        return {name: sum(self._costs(node).values()) for name, node in self.nodes.items()}

    def run(self, seconds, camera=None):
        """Advances the time. Returns the longest gap in the results of *camera*, in seconds."""
        reported_ns = self.now_ns
        longest_ns = 0
        for _ in range(int(seconds * SECOND / STEP_NS)):
            self.now_ns += STEP_NS
            self._deliver()
            for node in list(self.nodes.values()):
                if self.now_ns >= node.frozen_until_ns:
                    self._step(node)
            longest_ns = max(longest_ns, self.now_ns - reported_ns)
            if camera is not None and self.owners(camera):
                reported_ns = self.now_ns
        return longest_ns / SECOND

    def _is_linked(self, sender, receiver):
        return (sender in self.cut_off) == (receiver in self.cut_off)

    def _streaming(self, node):
        if self.now_ns < node.frozen_until_ns:
            return set()
        return {
            camera
            for camera, since_ns in node.streams_from_ns.items()
            if since_ns <= self.now_ns and (node.name, camera) not in self.unreachable
        }

    def _costs(self, node):
        slowness = self.slowness.get(node.name, 1)
        return {camera: self.costs.get(camera, 0) * slowness for camera in node.streams_from_ns}

    def _fitness(self, node):
        streaming = self._streaming(node)
        fitness = {}
        for camera in node.coordinator.cameras:
            is_analysed = camera in streaming and node.coordinator.runs(camera)
            is_failing = is_analysed and (node.name, camera) in self.failing
            since_ns = node.failing_from_ns.pop(camera, self.now_ns)
            if is_failing:
                node.failing_from_ns[camera] = since_ns
            is_noticed = is_failing and self.now_ns - since_ns >= DETECTION_NS
            fitness[camera] = Fitness(
                int(self.known_faults.get(node.name, 0)),
                int(Fault.ANALYSIS) if is_noticed else 0,
                is_working=is_analysed and not is_failing,
                is_slow=is_analysed and node.name in self.slow,
                is_refused=camera in node.streams_from_ns and (node.name, camera) in self.refused,
            )
        return fitness

    def _deliver(self):
        while self._in_transit and self._in_transit[0][0] <= self.now_ns:
            _, _, sender, receiver, announcement = heapq.heappop(self._in_transit)
            if receiver in self.nodes and self._is_linked(sender, receiver):
                self.nodes[receiver].coordinator.receive(sender, announcement, self.now_ns)

    def _step(self, node):
        coordinator = node.coordinator
        costs = self._costs(node)
        is_measured = all(self.now_ns - ns >= MEASURE_NS for ns in node.streams_from_ns.values())
        measured = MeasuredCosts(sum(costs.values()), costs) if is_measured else MeasuredCosts()
        coordinator.step(self._streaming(node), self.now_ns, self._fitness(node))
        coordinator.spread(measured, self.now_ns)
        for camera, successor in coordinator.due_handovers(self.now_ns).items():
            self._hand_over(node, camera, self.nodes.get(successor))

        for camera in node.streams_from_ns.keys() - coordinator.roles.keys():
            del node.streams_from_ns[camera]
        for camera, role in coordinator.roles.items():
            if not role.state.is_open:
                node.streams_from_ns.pop(camera, None)
            elif camera not in node.streams_from_ns:
                opening_ns = self.random.randint(100, 2000) * MILLISECOND
                node.streams_from_ns[camera] = self.now_ns + opening_ns
        self._announce(node, measured)

    def _hand_over(self, node, camera, successor):
        has_succeeded = (
            successor is not None
            and self._is_linked(node.name, successor.name)
            and self.now_ns >= successor.frozen_until_ns
            and successor.coordinator.is_offered_by(camera, node.name, self.now_ns)
        )
        if has_succeeded:
            self.handovers += 1
            successor.coordinator.took_over(
                camera, self.now_ns, rests=not node.coordinator.is_leaving
            )
        node.coordinator.handover_ended(camera, self.now_ns, has_succeeded=has_succeeded)

    def _announce(self, node, measured):
        whole = Announcement(
            load=node.coordinator.load_to_announce(measured, self.now_ns),
            is_leaving=node.coordinator.is_leaving,
            claims=node.coordinator.own_claims(measured, self.now_ns),
        )
        parts = node.announcer.parts(whole, sorted(node.neighbours), self.now_ns, takes_part=True)
        for receiver, part in parts.items():
            announcement = replace(part, sequence=next(node.sequences))
            arrival_ns = self.now_ns + int(self.random.uniform(0, self.max_delay_s) * SECOND)
            message = arrival_ns, next(self._numbers), node.name, receiver, announcement
            heapq.heappush(self._in_transit, message)


def open_on(site, camera):
    """Returns the nodes that have *camera* open, which costs it a connection each."""
    nodes = (site.nodes.get(name) for name in site.cameras[camera])
    return [n.name for n in nodes if n and n.coordinator.roles[camera].state.is_open]


def state_of(site, node, camera) -> ClaimState:
    return site.nodes[node].coordinator.roles[camera].state
