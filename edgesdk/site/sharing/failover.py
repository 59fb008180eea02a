"""Camera failover: decides what a node does with a shared camera, given its peers' claims. Pure.

Nodes that hear each other converge on one owner. Nodes that do not may both run the camera: a
duplicate for a while is better than a gap.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from edgesdk.site.sharing.claims import ClaimState
from edgesdk.support.time_units import SECOND

UNREACHABLE_NS = 8 * SECOND
"""After this long without frames, another node tries the camera."""

_BACKOFF_NS = 300 * SECOND
_MAX_TRYING = 2
# While one node is refused, those with a file of their own try once each: it may have the right
# password.
_REFUSED_TURN_NS = 60 * SECOND
_ACCEPT_NS = 3 * SECOND
_HANDOVER_NS = 15 * SECOND
# In transit, a claim appears younger than it is, so two owners of similar age may both feel older.
_SIMILAR_AGE_NS = 6 * SECOND
_TIE_NS = 3 * SECOND


@dataclass(frozen=True, slots=True)
class CameraRole:
    """Holds a node's own *state* for a camera, which it has had since *since_ns*.

    Attributes:
        successor: The node to which it has offered the camera, at *offered_ns*.
        streamed_ns: When an owner last saw the camera streaming.
        contested_ns: Since when an owner has known of another one.
    """

    state: ClaimState
    since_ns: int
    successor: str = ""
    offered_ns: int = 0
    streamed_ns: int | None = None
    contested_ns: int | None = None


class PeerClaim(NamedTuple):
    """Holds a peer's claim, with its times on this node's clock."""

    state: ClaimState
    since_ns: int
    heard_ns: int
    successor: str = ""
    is_leaving: bool = False
    faults: int = 0
    past_faults: int = 0
    is_refused: bool = False


class Situation(NamedTuple):
    """Holds what *node* knows about *camera* at *now_ns*.

    Attributes:
        claims: The unexpired claims of the other listed nodes, by name.
        is_listening: The node may not have heard of all claims yet.
        giver: If set, the only peer whose offers it accepts, unless another one is leaving.
        is_refused: The camera refuses the node's credentials.
        has_editor: All nodes get the camera's settings from one file, and so have one password.
    """

    node: str
    camera: str
    now_ns: int
    claims: Mapping[str, PeerClaim]
    is_streaming: bool = False
    is_listening: bool = False
    is_leaving: bool = False
    giver: str = ""
    is_refused: bool = False
    has_editor: bool = False


def rank(camera: str, node: str) -> bytes:
    """Returns a key that orders the nodes differently for each camera, and alike on every node."""
    return hashlib.sha256(f"{camera} {node}".encode()).digest()


def owners_among(claims: Mapping[str, PeerClaim]) -> dict[str, PeerClaim]:
    """Returns the claims of the nodes that run the camera and have not just handed it over."""
    running = {node: claim for node, claim in claims.items() if claim.state is ClaimState.RUNNING}
    return {node: claim for node, claim in running.items() if claim.successor not in running}


def next_role(role: CameraRole, situation: Situation) -> CameraRole:
    """Returns the role that follows *role*."""
    if role.state is ClaimState.RUNNING:
        state = _state_after_running(role, situation)
    elif role.state.is_open:
        state = _state_after_opening(role, situation)
    else:
        state = _state_after_closed(role, situation)

    if state is not role.state:
        return CameraRole(state, situation.now_ns)
    return _updated_owner(role, situation) if state is ClaimState.RUNNING else role


def _state_after_running(role: CameraRole, situation: Situation) -> ClaimState:
    now_ns = situation.now_ns
    successor = situation.claims.get(role.successor)
    if successor is not None and successor.state is ClaimState.RUNNING:
        return ClaimState.STANDBY

    is_tied = role.contested_ns is not None and now_ns - role.contested_ns > _TIE_NS
    for node, rival in _rivals(situation).items():
        younger_by_ns = rival.since_ns - role.since_ns
        loses_by_name = is_tied and younger_by_ns < _SIMILAR_AGE_NS and node < situation.node
        if younger_by_ns < 0 or loses_by_name:
            return ClaimState.STANDBY

    streamed_ns = role.since_ns if role.streamed_ns is None else role.streamed_ns
    if not situation.is_streaming and now_ns - streamed_ns > UNREACHABLE_NS:
        return ClaimState.UNREACHABLE
    return ClaimState.RUNNING


def _updated_owner(role: CameraRole, situation: Situation) -> CameraRole:
    contested_ns = None
    if _rivals(situation):
        contested_ns = situation.now_ns if role.contested_ns is None else role.contested_ns
    return replace(
        role,
        successor=role.successor if _offer_stands(role, situation) else "",
        streamed_ns=situation.now_ns if situation.is_streaming else role.streamed_ns,
        contested_ns=contested_ns,
    )


def _rivals(situation: Situation) -> dict[str, PeerClaim]:
    """Returns the other owners, except one from which this node has taken over."""
    owners = owners_among(situation.claims)
    return {node: claim for node, claim in owners.items() if claim.successor != situation.node}


def _offer_stands(role: CameraRole, situation: Situation) -> bool:
    successor = situation.claims.get(role.successor)
    if successor is None or successor.is_leaving or successor.state is ClaimState.UNREACHABLE:
        return False
    limit_ns = _HANDOVER_NS if successor.state.is_open else _ACCEPT_NS
    return situation.now_ns - role.offered_ns < limit_ns


def _state_after_opening(role: CameraRole, situation: Situation) -> ClaimState:
    is_unreachable = role.state is ClaimState.UNREACHABLE
    owners = owners_among(situation.claims)
    is_offered = any(claim.successor == situation.node for claim in owners.values())
    if situation.is_leaving or (owners and not is_offered):
        return ClaimState.BACKOFF if is_unreachable else ClaimState.STANDBY
    if role.state is ClaimState.OPENING and not is_offered and _is_outranked(situation):
        return ClaimState.STANDBY
    if situation.is_streaming:
        return ClaimState.READY if is_offered else ClaimState.RUNNING

    if situation.is_refused and _leaves_logins_to_peer(role, situation):
        return ClaimState.BACKOFF
    if not is_unreachable:
        has_timed_out = situation.now_ns - role.since_ns > UNREACHABLE_NS
        return ClaimState.UNREACHABLE if has_timed_out else role.state
    if situation.is_refused:
        return role.state  # opening it anew would shorten the pauses between its logins again
    later_attempts = sum(
        claim.state.is_open and claim.since_ns > role.since_ns
        for claim in situation.claims.values()
    )
    return ClaimState.BACKOFF if later_attempts >= _MAX_TRYING else ClaimState.UNREACHABLE


def _refused_nodes(situation: Situation) -> dict[str, PeerClaim]:
    """Returns the peers that keep trying a password which the camera refuses."""
    claims = situation.claims.items()
    return {n: one for n, one in claims if one.is_refused and one.state is ClaimState.UNREACHABLE}


def _leaves_logins_to_peer(role: CameraRole, situation: Situation) -> bool:
    """Returns whether a refused node must stop, since repeated logins can lock the account."""
    own_rank = rank(situation.camera, situation.node)
    return any(
        role.state is not ClaimState.UNREACHABLE or rank(situation.camera, node) > own_rank
        for node in _refused_nodes(situation)
    )


def _is_outranked(situation: Situation) -> bool:
    """Returns whether a peer that is opening the camera too has priority."""
    own_rank = rank(situation.camera, situation.node)
    for node, claim in situation.claims.items():
        if claim.state is ClaimState.READY:
            return True
        if claim.state is ClaimState.OPENING and rank(situation.camera, node) > own_rank:
            return True
    return False


def _state_after_closed(role: CameraRole, situation: Situation) -> ClaimState:
    if situation.is_leaving:
        return role.state
    for node, claim in owners_among(situation.claims).items():
        is_welcome = claim.is_leaving or situation.giver in ("", node)
        if claim.successor == situation.node and is_welcome:
            return ClaimState.OPENING

    is_rested = situation.now_ns - role.since_ns > _BACKOFF_NS and not _refused_nodes(situation)
    if role.state is ClaimState.BACKOFF and is_rested:
        return ClaimState.STANDBY
    if situation.is_listening or _must_spare_account(role, situation):
        return role.state
    if _next_to_try(role.state, situation) == situation.node:
        return ClaimState.OPENING
    return role.state


def _must_spare_account(role: CameraRole, situation: Situation) -> bool:
    """Returns whether a peer is refused, and it is not this node's turn to try its password."""
    if not _refused_nodes(situation):
        return False
    if situation.has_editor or role.state is ClaimState.BACKOFF:
        return True
    return any(
        claim.state is not ClaimState.STANDBY
        and situation.now_ns - claim.since_ns < _REFUSED_TURN_NS
        for claim in situation.claims.values()
    )


def _next_to_try(own_state: ClaimState, situation: Situation) -> str | None:
    """Returns the node that should open the camera now, if any."""
    nodes: dict[ClaimState, list[str]] = {state: [] for state in ClaimState}
    nodes[own_state].append(situation.node)
    for node, claim in situation.claims.items():
        if claim.state.is_open or not claim.is_leaving:
            nodes[claim.state].append(node)

    if nodes[ClaimState.RUNNING] or nodes[ClaimState.READY] or nodes[ClaimState.OPENING]:
        return None
    candidates = nodes[ClaimState.STANDBY]
    if not candidates and len(nodes[ClaimState.UNREACHABLE]) < _MAX_TRYING:
        candidates = nodes[ClaimState.BACKOFF]
    return max(candidates, key=lambda node: rank(situation.camera, node), default=None)
