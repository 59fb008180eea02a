"""Decides which cameras of a history folder a node lists, and to whom it sends their frames."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from edgesdk.config import state_directory
from edgesdk.errors import HistoryError, UsageError
from edgesdk.history.counts.copies import read_sharing
from edgesdk.history.counts.line_versions import CameraLines, read_line_versions
from edgesdk.history.counts.logs import TimeSpan
from edgesdk.history.counts.silences import CounterName, read_silences
from edgesdk.history.store.location import check_mounted, is_study
from edgesdk.history.store.marks import FolderMark, read_mark
from edgesdk.history.store.ownership import read_owner_id
from edgesdk.runtime.node_spec import node_name
from edgesdk.support.speeds import SpeedUnit

if TYPE_CHECKING:
    from edgesdk.config import CameraConfig, Config
    from edgesdk.runtime import Node


class FolderCounts(NamedTuple):
    """Says how the counts in the folder of *camera* relate to those of other nodes.

    Attributes:
        has_copies: They include those of the nodes with which it is or was shared.
        is_active: This node runs the camera, or stands by for it.
        former_names: The camera's names before its folder was renamed.
    """

    camera: str
    is_shared: bool = False
    has_copies: bool = False
    is_active: bool = False
    former_names: tuple[str, ...] = ()


class CameraAccess:
    """Applies the current configuration of *node* to the folders under *root*. Thread-safe.

    A *caller* is the name in a peer's certificate, empty for an administrator's, and None for the
    node's own UI. ``node`` is the name by which its peers know it, and ``owner`` the id in its
    marks. A command has no *node*, and gives its *config* instead.
    """

    def __init__(self, root: Path, node: Node | None, config: Config | None = None) -> None:
        self._root = root
        self._node = node
        self._config = config if node is None else node.config
        self._member: Any = None if node is None else node.inference.member
        self.owner = "" if node is None else read_owner_id(state_directory(node.config.node))
        self.is_study = node is None and is_study(root)

        self.node: str = "" if self._config is None else node_name(self._config.node)
        if credentials := getattr(self._member, "credentials", None):
            self.node = credentials.node_id

    @property
    def speed_unit(self) -> SpeedUnit:
        config = self._config if self._node is None else self._node.config
        return "km/h" if config is None else config.node.speed_unit

    def owns(self, folder: str) -> bool:
        """Returns whether the node has marked a camera's *folder* as its own. A study has no
        node, and whoever opens it owns it."""
        mark = self._mark(folder)
        return self.is_study if mark is None else mark.belongs_to(self.owner, folder)

    def may_save_cache(self, folder: str, file: str) -> bool:
        """Returns whether the cache *file* in a camera's *folder* may be written.

        A command only renews its user's existing caches, so that it adds nothing to a history, and
        leaves no file that the node cannot replace.
        """
        if self._node is not None or self.is_study:
            return self.owns(folder)
        with suppress(OSError):
            return os.lstat(file).st_uid == os.geteuid()
        return False

    def may_have_expired(self, folder: str, utc_ns: int) -> bool:
        """Returns whether the results of that time are older than the retention of *folder*."""
        mark = self._mark(folder)
        return mark is not None and utc_ns + mark.results_ns < time.time_ns()

    def is_configured(self, folder: str) -> bool:
        """Returns whether *folder* is that of the node's camera with the same name."""
        return self._camera(folder) is not None and self._camera_name(folder) == folder

    def titles(self, folders: Iterable[str], caller: str | None) -> dict[str, str]:
        """Returns the titles of those *folders* that the node answers for.

        Nodes may share a history folder, and each event must be listed by one of them only.
        """
        peer_names = self._sites().keys()
        titles = {}
        for folder in folders:
            mark = self._mark(folder)
            # The UI also shows the folders of a node that is not connected, and cannot list them.
            if (
                mark
                and mark.owner != self.owner
                and (caller is not None or mark.node in peer_names)
            ):
                continue
            camera = self._camera(folder)
            titles[folder] = camera.title if camera else ""
        return titles

    def place(self, folder: str) -> str:
        """Returns the place of the camera in *folder*; empty if it is not configured any more."""
        camera = self._camera(folder)
        return camera.place if camera else ""

    def is_searched(self, folder: str) -> bool:
        """Returns whether *folder* is of a camera with ``search``. One that has been removed is
        not, because its owner may have excluded it."""
        camera = self._camera(folder)
        config = self._config if self._node is None else self._node.config
        is_own = self._node is None or self.owns(folder)
        return camera is not None and config is not None and config.is_searched(camera) and is_own

    def refusal(self, folder: str, caller: str | None) -> str:
        """Returns why *caller* may not have images or video from *folder*; empty if it may."""
        if caller is None:
            return ""

        camera = self._camera(folder)
        node = self._node
        remedy = f"Open the web UI of {self.node} to see them"
        if camera is None or node is None or not node.config.cluster:
            return (
                f"{folder} is not a camera of {self.node} now, so its frames stay there. {remedy}"
            )

        # The site is the one in the caller's handshake, as for offloading.
        if node.privacy.allows(self._camera_name(folder), self._sites().get(caller)):
            return ""
        rule = f'stay on their {camera.frames} (frames = "{camera.frames}")'
        return f"The frames of {camera.title or folder} {rule}. {remedy}"

    def disk_notes(self) -> list[str]:
        """Returns why the node's history may look empty. A command checks this when it starts."""
        if self._node is not None:
            try:
                check_mounted(self._node.config, self._root)
            except (UsageError, HistoryError) as error:
                return [str(error)]
        return []

    def shared_cameras(self) -> list[str]:
        return [] if self._node is None else list(self._node.pipeline_manager.shared)

    def sharing(self, folder: str) -> FolderCounts:
        """Raises HistoryError for a newer format."""
        marked = read_sharing(self._root / folder)
        former_names = () if marked is None else marked.former_names
        configured = self._camera(folder)
        camera = folder if marked is None else marked.camera
        if configured is not None and camera not in (folder, self._camera_name(folder)):
            former_names += (camera,)  # the folder was renamed, and its mark is not updated yet
            camera = folder

        nodes = () if self._node is None else self._node.pipeline_manager.shared.get(camera, ())
        is_own = configured is not None and not nodes
        has_copies = bool(nodes) or marked is not None
        return FolderCounts(
            camera,
            is_shared=has_copies and not is_own,
            has_copies=has_copies,
            is_active=is_own or self.node in nodes,
            former_names=former_names,
        )

    def catching_up(self, timeout_s: float) -> set[str]:
        """Returns the cameras whose copies are still being fetched after *timeout_s*."""
        exchange = None if self._node is None else self._node.host.count_exchange()
        return set() if exchange is None else exchange.catching_up(timeout_s)

    def silences(self, folder: str, period: TimeSpan) -> dict[CounterName, list[TimeSpan]]:
        """Returns when the camera of *folder* was silent in *period*. Raises EdgeError."""
        if self._config is None:
            return {}
        camera = folder if self._node is None else self._camera_name(folder)
        return read_silences(state_directory(self._config.node), camera, period)

    def line_versions(self) -> dict[str, CameraLines]:
        """Returns the present and former lines by camera, as far as they are known."""
        with suppress(UsageError):  # the node logs that the file has a newer format
            if self._config is not None and not self.is_study:
                return read_line_versions(state_directory(self._config.node)) or {}
        return {}

    def recipients(self, folder: Path) -> list[tuple[str, str, int]]:
        """Returns name, host and port of the peers that may have the video in a camera's *folder*;
        none unless it is in this node's history."""
        with suppress(OSError):
            if self.owns(folder.name) and folder.samefile(self._root / folder.name):
                peers = [] if self._member.credentials.is_restricted else self._member.peers()
                return [
                    (peer.node_id, *peer.address)
                    for peer in peers
                    if not self.refusal(folder.name, peer.node_id)
                ]
        return []

    def non_recipients(self, folder: Path) -> dict[str, str]:
        """Returns why each other member is not among the :meth:`recipients`, by name."""
        allowed = {name for name, _, _ in self.recipients(folder)}
        camera = self._camera(folder.name)
        reasons: dict[str, str] = self._member.peer_requests.offline()
        for name in self._sites().keys() - allowed:
            if self._member.credentials.is_restricted:
                reasons[name] = f"{self.node} was invited with --no-cameras"
            elif camera is not None and self.refusal(folder.name, name):
                reasons[name] = f'camera {folder.name} has frames = "{camera.frames}"'
            else:
                reasons[name] = f"{folder} does not belong to a current camera of {self.node}"
        return reasons

    def _sites(self) -> dict[str, str]:
        """Returns the site of each connected peer, by name."""
        if not hasattr(self._member, "peers"):  # not in a cluster
            return {}
        return {peer.node_id: peer.site for peer in self._member.peers()}

    def _camera(self, folder: str) -> CameraConfig | None:
        if self._node is not None:
            return self._node.spec.cameras.get(self._camera_name(folder))
        return None if self._config is None else self._config.cameras.get(folder)

    def _camera_name(self, folder: str) -> str:
        """Returns the camera that is recorded in *folder*; empty if that is another node's."""
        mark = self._mark(folder)
        if mark is None:
            return folder
        return mark.camera if mark.belongs_to(self.owner, folder) else ""

    def _mark(self, folder: str) -> FolderMark | None:
        with suppress(HistoryError, OSError):
            return read_mark(self._root / folder)
        return None
