"""Lists the cameras whose newest recording cannot be decoded, whatever the cause."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple, cast

import msgspec

from edgesdk.capture import CameraState
from edgesdk.runtime.service import NodeService
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.child import Child, ChildFailure
from edgesdk.support.problems import NodeProblem, OpenProblems

if TYPE_CHECKING:
    from edgesdk.history.node_history import LiveHistory
    from edgesdk.runtime import Node

log = logging.getLogger(__name__)

_STEP_S = 15.0
_FAILING_INTERVAL_S = 60.0
_INTERVAL_S = 600.0
_TIMEOUT_S = 120.0
_MIN_FAILURES = 2  # a stream with intra refresh begins with incomplete frames


class _Verdict(NamedTuple):
    """Holds how many checks in a row have failed, and the camera's *recorded* frames by then."""

    failures: int = 0
    recorded: int = 0
    due_s: float = 0.0


class RecordingCheck(NodeService):
    """Decodes a few frames of each camera that *node*, which has a history, records. Thread-safe.

    A child process does that, so that the node neither loads FFmpeg nor crashes with it.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._history = cast("LiveHistory", node.inference.history)
        self._verdicts: dict[str, _Verdict] = {}
        self._child: Child | None = None
        self._problems = OpenProblems(log, logging.ERROR)
        self._loop = BackgroundLoop("recording check", self.check, _STEP_S, delay_s=_STEP_S)

    def start(self) -> None:
        self._loop.start()

    def reload(self) -> None:
        """Does nothing: each check reads the present cameras."""

    def close(self) -> None:
        self._loop.stop()
        if child := self._child:
            child.kill()

    def problems(self) -> tuple[NodeProblem, ...]:
        return self._problems.current

    def check(self) -> None:
        """Judges the cameras that are due and have recorded since their last check."""
        recorded = {}
        for camera in self._node.spec.cameras:
            status = self._node.pipeline_manager.status(camera)
            if status.state is CameraState.STREAMING and self._history.record(camera):
                recorded[camera] = status.recorded

        # A camera that has reconnected may send something else, so its verdict lapses.
        verdicts = {camera: self._verdicts.get(camera, _Verdict()) for camera in recorded}
        changed = [name for name, verdict in verdicts.items() if verdict.recorded != recorded[name]]
        if any(verdicts[camera].due_s <= loop_time() for camera in changed):
            for camera, is_decodable in self._decode(changed).items():
                failures = verdicts[camera].failures + 1 if is_decodable is False else 0
                due_s = loop_time() + _pause_s(is_decodable, failures)
                verdicts[camera] = _Verdict(failures, recorded[camera], due_s)

        self._verdicts = verdicts
        failing = [name for name, verdict in verdicts.items() if verdict.failures >= _MIN_FAILURES]
        self._problems.update(map(_problem, failing))

    def _decode(self, cameras: list[str]) -> dict[str, bool | None]:
        request = msgspec.json.encode({camera: self._history.record(camera) for camera in cameras})
        self._child = Child("edgesdk.history.video.integrity:judge_folders")
        with suppress(ChildFailure):  # the monitor of the disks reports one that hangs
            reply = self._child.call(request, _TIMEOUT_S)
            return msgspec.json.decode(reply, type=dict[str, bool | None])
        return dict.fromkeys(cameras)


def _pause_s(is_decodable: bool | None, failures: int) -> float:
    """Returns the time until a camera's next check."""
    if is_decodable:
        return _INTERVAL_S
    return 0.0 if 0 < failures < _MIN_FAILURES else _FAILING_INTERVAL_S


def _problem(camera: str) -> NodeProblem:
    text = (
        f"camera {camera} is recorded, but its newest video cannot be decoded; test its stream "
        "with edgesdk doctor URI, and check the encoder's codec and that no data is lost"
    )
    return NodeProblem("unrecorded", camera, text)
