"""Lists and selects a node's cameras for deployments and for cluster-wide queries."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from edgesdk.deployment.documents import LIST_CAMERAS, SELECT_CAMERAS, CameraQuestion
from edgesdk.deployment.peers import PeerExchange
from edgesdk.deployment.records import Release
from edgesdk.errors import UsageError
from edgesdk.history.sql.criteria import camera_rows, needs_video, select_cameras
from edgesdk.history.sql.query import CameraRow, lacks_results
from edgesdk.runtime.video_probe import VideoProbe
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.runtime.agent import Agent

_QUESTION_BYTES = 8 << 20  # tens of thousands of cameras


def matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


class NodeCameras:
    """Answers for the configured cameras of the node *name*, which *agent* runs. Thread-safe."""

    def __init__(self, name: str, agent: Agent, probe: VideoProbe, peers: PeerExchange) -> None:
        self._name = name
        self._agent = agent
        self._probe = probe
        self._peers = peers

    def verbs(self) -> dict[str, Verb]:
        return {
            **LIST_CAMERAS.serve(self._list, for_nodes=True),
            **SELECT_CAMERAS.serve(self._answer_select, max_bytes=_QUESTION_BYTES),
        }

    def selected_by(self, release: Release) -> tuple[str, ...]:
        """Returns the cameras that the query of *release* selects now, if it has one. Raises
        UsageError."""
        if not release.where:
            return ()
        video = needs_video(release.where)
        try:
            selected = self._select(release.where, lambda: self._peers.cameras(video=video))
        except UsageError as error:
            if lacks_results(str(error)):
                return ()
            raise UsageError(f"where: {error}") from None
        return tuple(name for name in selected if matches(name, release.patterns))

    def _rows(self, video: bool) -> list[CameraRow]:
        return camera_rows(self._agent.own_config, self._name, self._probe if video else None)

    def _select(self, where: str, other_cameras: Callable[[], Sequence[CameraRow]]) -> list[str]:
        """Returns the names of this node's cameras that *where* selects. *other_cameras* returns
        those of the other nodes, which the query may refer to."""
        own_cameras = self._rows(needs_video(where))
        selected = select_cameras(self._agent.own_config, where, own_cameras, other_cameras)
        return [row.name for row in own_cameras if row.name in selected]

    def _list(self, caller: str, question: CameraQuestion) -> list[CameraRow]:
        if question.deployable and not self._agent.own_config.node.programs:
            return []
        return self._rows(question.video)

    def _answer_select(self, caller: str, question: CameraQuestion) -> list[str]:
        return self._select(
            question.where, lambda: [row for row in question.cameras if row.node != self._name]
        )
