"""Reports who runs each shared camera, and what needs an administrator."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.node.sharing.coordinator import Coordinator
from edgesdk.node.sharing.owner_log import OwnerLog
from edgesdk.support.snapshot import SharedCameraView
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member

log = logging.getLogger(__name__)

# A node connects before it loads its models, and claims its cameras after that.
_STARTING_NS = 60 * SECOND
_REVOKED = SharedCameraView(problem="this node was removed from the cluster, and does not run it")


class SharingReports:
    """Holds the latest view of the shared cameras of *member*, and logs its changes.

    *state* is the node's state folder. Any thread may read its attributes.
    """

    def __init__(self, member: Member, state: Path) -> None:
        self.owner_log = OwnerLog(state)
        self.cameras: Mapping[str, SharedCameraView] = {}
        self.warnings: tuple[str, ...] = ()
        self._member = member
        self._unclaimed_since_ns: dict[tuple[str, str], int] = {}

    def update(self, coordinator: Coordinator, now_ns: int, *, is_revoked: bool) -> None:
        views = {}
        for camera in coordinator.cameras:
            views[camera] = _REVOKED if is_revoked else coordinator.view(camera, now_ns)
        self._note_owners(coordinator, views, now_ns)

        problems = {camera: view.problem for camera, view in views.items() if view.problem}
        problems |= coordinator.others_without_owner(now_ns)
        warnings = [f"camera {camera}: {problem}" for camera, problem in problems.items()]
        warnings += self._unclaimed_warnings(coordinator, now_ns)
        for warning in warnings:
            if warning not in self.warnings:
                log.warning("%s", warning)
        self.cameras = views
        self.warnings = tuple(warnings)

    def _note_owners(
        self, coordinator: Coordinator, views: Mapping[str, SharedCameraView], now_ns: int
    ) -> None:
        while coordinator.duplicates:
            camera, winner, since_ns = coordinator.duplicates.pop()
            self.owner_log.note_duplicate(camera, winner, now_ns - since_ns)

        nobody = SharedCameraView()
        for camera in views.keys() | self.cameras.keys():
            owner = views.get(camera, nobody).owner
            if owner == self.cameras.get(camera, nobody).owner:
                continue
            claim = coordinator.claims_on(camera, now_ns).get(owner)
            if claim is None:
                self.owner_log.note_owner(camera, "", 0)
            else:
                self.owner_log.note_owner(camera, owner, now_ns - claim.since_ns)
            if owner:
                log.info("camera %s runs on %s", camera, owner)

    def _unclaimed_warnings(self, coordinator: Coordinator, now_ns: int) -> list[str]:
        """Warns of listed nodes that are connected, but have claimed nothing for long."""
        connected = {peer.node_id for peer in self._member.peers()}
        since_ns = {}
        cameras_by_node: dict[str, list[str]] = {}
        for camera, nodes in coordinator.cameras.items():
            silent_nodes = (
                connected.intersection(nodes) - coordinator.claims_on(camera, now_ns).keys()
            )
            for node in sorted(silent_nodes):
                since_ns[camera, node] = self._unclaimed_since_ns.get((camera, node), now_ns)
                if now_ns - since_ns[camera, node] > _STARTING_NS:
                    cameras_by_node.setdefault(node, []).append(camera)
        self._unclaimed_since_ns = since_ns

        return [
            f"node {node} is listed for {', '.join(cameras)}, but does not take part: it cannot "
            "take over, and doubles the results if it runs a camera without nodes. See its log, "
            "and upgrade it if it runs edgesdk 0.4 or earlier"
            for node, cameras in cameras_by_node.items()
        ]
