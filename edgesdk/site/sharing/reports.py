"""Reports who runs each shared camera, and what needs an administrator."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from edgesdk.capture.status import WRONG_LOGIN
from edgesdk.config import CameraConfig
from edgesdk.runtime.node_views import login_remedy
from edgesdk.site.sharing.coordinator import ANNOUNCE_NS, Coordinator
from edgesdk.site.sharing.node_problems import Absence, NodeProblems
from edgesdk.site.sharing.owner_log import OwnerLog
from edgesdk.site.sharing.split_site import SplitSite
from edgesdk.support.problems import NodeProblem, OpenProblems
from edgesdk.support.snapshot import ListedNodeView, SharedCameraView

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member

log = logging.getLogger(__name__)

_REVOKED = SharedCameraView(problem="this node was removed from the cluster, and does not run it")


class SharingReports:
    """Holds the latest view of the shared cameras of *member*, and logs its changes.

    *state* is the node's state folder. Any thread may read its attributes.
    """

    def __init__(self, member: Member, state: Path) -> None:
        self.owner_log = OwnerLog(state)
        self.cameras: Mapping[str, SharedCameraView] = {}
        self.nodes: Mapping[str, ListedNodeView] = {}
        self.problems = OpenProblems(log)
        self._member = member
        self._judged_ns = 0
        self._node_problems = NodeProblems()
        self._split_site = SplitSite(member, state)

    def update(
        self,
        coordinator: Coordinator,
        now_ns: int,
        entries: Mapping[str, CameraConfig],
        editor: str,
        *,
        is_revoked: bool,
    ) -> None:
        """*entries* are this node's cameras, and *editor* is the node that passes edits on."""

        def with_remedy(camera: str, problem: str) -> str:
            if WRONG_LOGIN not in problem:
                return problem
            return f"{problem}; {login_remedy(camera, entries.get(camera), editor)}"

        views = {}
        for camera in coordinator.cameras:
            view = _REVOKED if is_revoked else coordinator.view(camera, now_ns)
            views[camera] = replace(
                view,
                problem=with_remedy(camera, view.problem),
                spares=coordinator.spares.get(camera, ()),
                editor=editor,
            )
        self._note_owners(coordinator, views, now_ns)
        if views and views == self.cameras and now_ns - self._judged_ns < ANNOUNCE_NS:
            return  # the problems of nodes must last much longer than this
        self._judged_ns = now_ns

        problems = []
        for camera, view in views.items():
            if view.problem:
                problems.append(NodeProblem("no_owner", camera, f"camera {camera}: {view.problem}"))
        for camera, reason in coordinator.others_without_owner(now_ns).items():
            text = f"camera {camera}: {with_remedy(camera, reason)}"
            problems.append(NodeProblem("sharing", camera, text))

        absence = partial(self._absence, coordinator)
        nodes = (
            {} if is_revoked else self._node_problems.update(coordinator, views, absence, now_ns)
        )
        for name, problem in self._split_site.warnings(nodes).items():
            cameras = nodes[name].cameras if name in nodes else tuple(sorted(views))
            is_reporter = bool(cameras) and views[cameras[0]].is_reporter
            nodes[name] = ListedNodeView(
                cameras=cameras, problems=(problem,), is_fit=False, is_reporter=is_reporter
            )
        self.nodes = nodes

        for name, node in self.nodes.items():
            problems += [NodeProblem("listed_node", name, text) for text in node.problems]
        self.cameras = views
        self.problems.update(problems)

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

    def _absence(self, coordinator: Coordinator, node: str) -> Absence:
        """Explains why the listed *node* has no claim."""
        member = self._member
        if any(peer.node_id == node for peer in member.peers()):
            announcement = coordinator.last_announcement(node)
            return (
                Absence.LOADING if not announcement or announcement.is_loading else Absence.UNABLE
            )
        if member.is_removed(node):
            return Absence.REMOVED
        if any(old_node.node == node for old_node in member.transport.old_nodes()):
            return Absence.TOO_OLD
        return Absence.UNKNOWN if member.last_address(node) is None else Absence.OFF
