"""Judges how well a node can run a shared camera, and whether a peer would do better. Pure.

Some faults are known beforehand, such as a missing ``[history]``. Others show only while the camera
runs, such as failing frames. A node remembers those after it has handed the camera over, which
keeps a fault of the camera or its application from passing the camera round.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntFlag
from typing import NamedTuple

from edgesdk.site.sharing.claims import ClaimState
from edgesdk.site.sharing.failover import CameraRole, PeerClaim, owners_among, rank
from edgesdk.support.time_units import HOUR, SECOND

# An owner that works for this long shows that its predecessor's fault did not follow the camera.
_PROOF_NS = 20 * SECOND
# While the owner fails, a node that failed in the same way is tried again after this long.
RETRY_NS = HOUR // 2
# A node that has failed takes no camera for balance for this long. Each attempt loses some counts.
_PROBATION_NS = 6 * HOUR
# Nodes notice a broker's or a service's outage, and its end, up to 30 s apart.
_MINOR_FAULT_NS = 40 * SECOND
_UNREACHABLE_PAUSE_NS = 30 * SECOND  # each attempt may repeat a rejected password


class Fault(IntFlag):
    """What a node cannot do for a camera. Each fault is graver than all lower ones together."""

    HOME_ASSISTANT = 1
    NOTIFICATIONS = 2
    TIME_ZONE = 4
    OUTDATED = 8
    CLOCK = 16
    HISTORY = 32
    MODEL_FILES = 64
    RECORDING = 128
    ANALYSIS = 256


class Fitness(NamedTuple):
    """Holds a node's faults for one camera, as flags of :class:`Fault`.

    Attributes:
        known: Those that it can tell without running the camera.
        observed: Those that it has found by running it.
        is_working: Its latest frames were analysed.
        notifying_peers: While it cannot reach a notification service, the only peers that can.
        is_slow: It analyses the camera at well under its rate.
        is_refused: The camera refuses its credentials, which is no fault of the node.
    """

    known: int = 0
    observed: int = 0
    is_working: bool = True
    notifying_peers: frozenset[str] | None = None
    is_slow: bool = False
    is_refused: bool = False


@dataclass(slots=True)
class CameraFaults:
    """Follows one node's faults for one camera.

    Attributes:
        present: Its faults now, which it has had since *present_ns*.
        past: Those that it observed when it last ran the camera, at *past_ns*.
        has_worked: It runs the camera, and did so without an observed fault for a while.
        failing_owner: The later owner that has had a *past* fault too.
        notifying_peers: As in :class:`Fitness`.
        is_refused: As in :class:`Fitness`.
    """

    present: int = 0
    present_ns: int = 0
    past: int = 0
    past_ns: int = 0
    has_worked: bool = False
    failing_owner: str = ""
    is_refused: bool = False
    notifying_peers: frozenset[str] | None = None

    def update(
        self, fitness: Fitness, role: CameraRole, claims: Mapping[str, PeerClaim], now_ns: int
    ) -> None:
        self.notifying_peers = fitness.notifying_peers
        self.is_refused = fitness.is_refused
        present = fitness.known
        if role.state is ClaimState.RUNNING:
            present |= fitness.observed
            self._update_owner(fitness, now_ns - role.since_ns, now_ns)
        else:
            self._update_standby(owners_among(claims))

        self.past &= ~fitness.known  # the cause is found, and its end will be noticed
        if present != self.present:
            self.present = present
            self.present_ns = now_ns

    def _update_owner(self, fitness: Fitness, running_ns: int, now_ns: int) -> None:
        self.failing_owner = ""
        if fitness.observed:
            self.past = fitness.observed
            self.past_ns = now_ns
        elif fitness.is_working:
            self.past = 0
            self.has_worked |= running_ns > _PROOF_NS

    def _update_standby(self, owners: Mapping[str, PeerClaim]) -> None:
        self.has_worked = False
        for node, claim in owners.items():
            if claim.faults & self.past:
                self.failing_owner = node
            elif node == self.failing_owner:  # the fault was the camera's, and has ended
                self.past = 0

    def is_fitter_than(self, faults: int, now_ns: int, retry_ns: int) -> bool:
        """Returns whether this node would do better than an owner with *faults*. Its own past
        failure in the same respect counts for *retry_ns*."""
        if faults < Fault.RECORDING and now_ns - self.present_ns < _MINOR_FAULT_NS:
            return False  # an outage may have ended, which the owner has yet to notice

        past = self.past
        if now_ns - self.past_ns > retry_ns:
            past &= ~faults
        return self.present | past < faults

    def is_on_probation(self, now_ns: int) -> bool:
        return bool(self.past) and now_ns - self.past_ns < _PROBATION_NS


def fitter_node(
    camera: str, own: CameraFaults, claims: Mapping[str, PeerClaim], now_ns: int
) -> str | None:
    """Returns the peer to which an owner with the faults *own* should hand *camera*, if any."""
    if own.present < Fault.RECORDING and now_ns - own.present_ns < _MINOR_FAULT_NS:
        return None

    options = []
    for node, claim in claims.items():
        age_ns = now_ns - claim.since_ns
        is_pausing = claim.state is ClaimState.BACKOFF and age_ns < _UNREACHABLE_PAUSE_NS
        if claim.state.is_open or claim.is_leaving or is_pausing:
            continue

        past = claim.past_faults
        if own.has_worked or age_ns > RETRY_NS:
            past &= ~own.present  # it may have been repaired, and cannot do worse in that respect
        faults = claim.faults | past
        if own.notifying_peers is not None and node not in own.notifying_peers:
            faults |= Fault.NOTIFICATIONS  # a standby sends nothing, so it misses an outage
        if faults < own.present:
            options.append((faults, claim.past_faults, claim.state, rank(camera, node), node))
    return min(options)[-1] if options else None
