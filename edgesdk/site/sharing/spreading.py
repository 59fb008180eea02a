"""Chooses the cameras that a node hands over, so that loads become similar. Pure.

A load or a cost is a share of one node's CPU capacity, so a camera costs more on a slower node.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from edgesdk.support.time_units import SECOND

_MAX_MOVES = 3
_IMBALANCE = 1.2
_MIN_DIFFERENCE = 0.005  # below this, differences are noise in the measurement
# The receiver must stay this share of the camera's cost below the giver's present load. Otherwise
# noise would move an odd camera back and forth.
_MARGIN = 0.5
# A camera's cost follows its scene, so only measurements this close in time compare two nodes.
_COMPARABLE_NS = 120 * SECOND
_MIN_RATIO = 0.1
_MAX_RATIO = 10.0


class MovableCamera(NamedTuple):
    """Holds a camera's *cost* on this node, and the peers that could take it."""

    cost: float
    takers: Sequence[str]


class PeerLoad(NamedTuple):
    """Holds a peer's *load*, and the *ratio* of a camera's cost there to its cost here, which is
    only a guess unless it *is_measured*."""

    load: float
    ratio: float = 1.0
    is_measured: bool = False


def choose_moves(
    load: float, cameras: Mapping[str, MovableCamera], peers: Mapping[str, PeerLoad]
) -> dict[str, str]:
    """Returns the peer for each of the few *cameras* that a node with *load* should hand over."""
    moves: dict[str, str] = {}
    remaining = dict(cameras)
    takers = dict(peers)
    while len(moves) < _MAX_MOVES and (move := _best_move(load, remaining, takers)):
        camera, node = move
        moves[camera] = node
        cost = remaining.pop(camera).cost
        load -= cost

        peer = takers.pop(node)
        if peer.is_measured:  # otherwise, this first camera shows how fast it is
            takers[node] = peer._replace(load=peer.load + cost * peer.ratio)
    return moves


def _best_move(
    load: float, cameras: Mapping[str, MovableCamera], peers: Mapping[str, PeerLoad]
) -> tuple[str, str] | None:
    """Returns the camera and peer of the move that minimises the higher of the two loads."""
    options = []
    for name, camera in cameras.items():
        for node in camera.takers:
            peer = peers.get(node)
            if peer is None or not camera.cost:
                continue
            if load <= max(_IMBALANCE * peer.load, peer.load + _MIN_DIFFERENCE):
                continue

            cost_there = camera.cost * peer.ratio
            load_there = peer.load + cost_there
            if load_there < load - _MARGIN * min(camera.cost, cost_there):
                options.append((max(load - camera.cost, load_there), load_there, name, node))
    if not options:
        return None
    *_, name, node = min(options)
    return name, node


class _CostSample(NamedTuple):
    node: str | None  # None for this node
    cost: float
    measured_ns: int


class CostRatios:
    """Learns how much more cameras cost on each peer than here, from those that have moved."""

    def __init__(self) -> None:
        # By camera: its latest sample, and the last one from its previous owner.
        self._latest: dict[str, _CostSample] = {}
        self._previous: dict[str, _CostSample] = {}
        # By peer and camera: the cost here and there.
        self._pairs: dict[str, dict[str, tuple[float, float]]] = {}

    def note(self, camera: str, node: str | None, cost: float, now_ns: int) -> None:
        """Records that *camera* has the positive *cost* on *node*; None is this node."""
        latest = self._latest.get(camera)
        if latest is not None and latest.node != node:
            self._previous[camera] = latest
        self._latest[camera] = _CostSample(node, cost, now_ns)
        if camera not in self._previous:
            return

        previous_node, previous_cost, previous_ns = self._previous[camera]
        if now_ns - previous_ns > _COMPARABLE_NS:
            return
        if previous_node is None and node is not None:
            self._pairs.setdefault(node, {})[camera] = previous_cost, cost
        elif previous_node is not None and node is None:
            self._pairs.setdefault(previous_node, {})[camera] = cost, previous_cost

    def of(self, node: str) -> float | None:
        """Returns the ratio of costs on *node* to those here; None if no camera has moved."""
        pairs = self._pairs.get(node)
        if not pairs:
            return None
        here = sum(cost for cost, _ in pairs.values())
        there = sum(cost for _, cost in pairs.values())
        return min(_MAX_RATIO, max(_MIN_RATIO, there / here))
