"""Notes when clients' cameras are connected but silent, so that their counts read as zero."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, cast

from edgesdk.capture import CameraState
from edgesdk.config import state_directory
from edgesdk.history.counts.node_counts import planned_counters
from edgesdk.history.counts.silences import CHECK_US, SilenceStore
from edgesdk.runtime.service import NodeService
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.time_units import MICROSECOND, SECOND

if TYPE_CHECKING:
    from edgesdk.history.node_history import LiveHistory
    from edgesdk.runtime import Node

_CHECK_S = CHECK_US * MICROSECOND / SECOND


class SilenceRecorder(NodeService):
    """Checks the ``client:`` cameras of *node*, which has a history, on a thread of its own."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._store = SilenceStore(state_directory(node.config.node))
        self._frames: dict[str, int] = {}  # of the cameras that were connected at the last check
        self._checked_us = 0
        self._loop = BackgroundLoop(
            "silence log",
            lambda: self.check(time.time_ns() // MICROSECOND),
            _CHECK_S,
            delay_s=_CHECK_S,
            retry_s=_CHECK_S,
        )

    def start(self) -> None:
        self._loop.start()

    def reload(self) -> None:
        """Does nothing: each check reads the current cameras."""

    def close(self) -> None:
        self._loop.stop()

    def check(self, now_us: int) -> None:
        """Records the cameras that have sent nothing since the last check. Raises EdgeError."""
        frames_before = self._frames
        self._frames = self._connected_cameras()
        previous_us = self._checked_us
        self._checked_us = now_us
        if not 0 < now_us - previous_us < 2 * CHECK_US:
            return  # the node was frozen, or its clock was set

        silent = {}
        for camera, counters in planned_counters(self._node.plan).items():
            if camera in self._frames and self._frames[camera] == frames_before.get(camera):
                silent[camera] = list(counters)
        history = cast("LiveHistory | None", self._node.inference.history)
        if silent and history is not None:
            self._store.add(silent, (previous_us, now_us), history.oldest_result_ns // MICROSECOND)

    def _connected_cameras(self) -> dict[str, int]:
        """Returns the number of frames so far of each camera whose client is connected."""
        frames = {}
        for camera, feed in self._node.feeds.items():
            is_leased = time.monotonic_ns() < feed.lease.until_ns
            is_streaming = feed.status.state is CameraState.STREAMING
            if camera in self._node.supervisor.inlets and is_leased and is_streaming:
                frames[camera] = feed.status.frames
        return frames
