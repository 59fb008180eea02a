"""Finds the listed nodes that could not take over a camera, or run it only in part. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum

from edgesdk.site.sharing.coordinator import Coordinator
from edgesdk.site.sharing.failover import PeerClaim
from edgesdk.site.sharing.fitness import Fault
from edgesdk.support.snapshot import ListedNodeView, SharedCameraView
from edgesdk.support.time_units import SECOND

STANDBY_RESTART_NS = 70 * SECOND  # a restart of a minute, and the loading of models after it
_LOADING_NS = 900 * SECOND  # a large model over a slow link
_OWNER_NS = 10 * SECOND


class Absence(Enum):
    """Why a listed node has no claim. Each value continues a sentence about the node."""

    OFF = "is off or cannot be reached, so it cannot take over {}; start it, or replace it"
    UNKNOWN = "has never connected, so it cannot take over {}; check its name in nodes"
    REMOVED = "was removed from the cluster, so it cannot take over {}; take it out of nodes"
    LOADING = "is still starting, or loading what it needs for {}; see its log"
    UNABLE = "is listed for {}, but does not take part, so it cannot take over; see its log"
    TOO_OLD = (
        "is refused because of its release, so {} may run twice until that node is upgraded or "
        "stopped"
    )


_FAULTS = {
    Fault.ANALYSIS: "cannot analyse {}; see its log",
    Fault.RECORDING: "cannot record {}; it needs a [history] table, and a disk with free space",
    Fault.MODEL_FILES: (
        "needs a peer for {}, since it lacks a model's files or is still building a model; "
        "copy them there, or wait for the build"
    ),
    Fault.HISTORY: "cannot store the counts of {}; it needs a [history] table, and a writable disk",
    Fault.CLOCK: "would date {} wrongly, since its clock differs; run timedatectl set-ntp true",
    Fault.OUTDATED: "has not applied the latest edit of the applications of {}; see its log",
    Fault.TIME_ZONE: "has another time zone for {}; give all nodes the same [node] time_zone",
    Fault.NOTIFICATIONS: "cannot send all notifications of {}; see its log",
    Fault.HOME_ASSISTANT: "cannot publish {} to Home Assistant; see its log",
}
_PAST_FAULT = "failed when it last ran {}; see its log, repair it, and then reload or restart it"


class NodeProblems:
    """Reports a node's problem once it has lasted."""

    def __init__(self) -> None:
        self._since_ns: dict[tuple[str, str], int] = {}  # by camera and node

    def update(
        self,
        coordinator: Coordinator,
        cameras: Mapping[str, SharedCameraView],
        absence: Callable[[str], Absence],
        now_ns: int,
    ) -> dict[str, ListedNodeView]:
        """Returns the view of each node that one of the *cameras* lists, by name.

        *absence* explains a node without a claim.
        """
        since_ns = {}
        listings: dict[str, list[str]] = {}
        lasting: dict[str, dict[str, list[str]]] = {}  # cameras, by node and sentence
        for camera, nodes in sorted(coordinator.cameras.items()):
            claims = coordinator.all_claims_on(camera, now_ns)
            for node in nodes:
                listings.setdefault(node, []).append(camera)
                sentences, patience_ns = _problems(node, claims, cameras[camera].owner, absence)
                if not sentences:
                    continue
                since_ns[camera, node] = self._since_ns.get((camera, node), now_ns)
                if now_ns - since_ns[camera, node] > patience_ns:
                    for sentence in sentences:
                        lasting.setdefault(node, {}).setdefault(sentence, []).append(camera)
        self._since_ns = since_ns

        views = {}
        for node, listed in listings.items():
            problems = lasting.get(node, {}).items()
            is_fit = all((camera, node) not in since_ns for camera in listed)
            views[node] = ListedNodeView(
                cameras=tuple(listed),
                problems=tuple(
                    f"node {node} {sentence.format(', '.join(names))}"
                    for sentence, names in problems
                ),
                is_fit=is_fit,
                is_off=not is_fit and absence(node) is Absence.OFF,
                is_reporter=cameras[listed[0]].is_reporter,
            )
        return views


def _problems(
    node: str, claims: Mapping[str, PeerClaim], owner: str, absence: Callable[[str], Absence]
) -> tuple[list[str], int]:
    """Returns the sentences for *node* and one camera, and how long they must have applied."""
    claim = claims.get(node)
    if claim is None:
        reason = absence(node)
        return [reason.value], _LOADING_NS if reason is Absence.LOADING else STANDBY_RESTART_NS

    if not claim.faults and not claim.past_faults:
        return [], 0

    # An owner whose analysis fails is a problem of the camera, and is reported as that.
    faults = claim.faults & ~int(Fault.ANALYSIS) if node == owner else claim.faults
    sentences = [sentence for fault, sentence in _FAULTS.items() if faults & int(fault)]
    if node == owner:
        return sentences, _OWNER_NS

    if claim.past_faults & ~(claims[owner].faults if owner in claims else 0):
        sentences.append(_PAST_FAULT)
    return sentences, STANDBY_RESTART_NS
