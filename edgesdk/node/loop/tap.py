"""Takes completed frames out of a node, in capture order and with their results."""

from __future__ import annotations

import copy
import threading
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.yuv import YuvImage
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.reporting.event_count import events_of, is_event_count
from edgesdk.node.loop.result import RunResult, State
from edgesdk.runtime.pipeline.preview import shapes_on
from edgesdk.support.images.preview import PreviewShape

if TYPE_CHECKING:
    from edgesdk.runtime import Node
    from edgesdk.runtime.delivery.results import FrameResult

# Files wait, and live frames are dropped, once this many frames or BGR bytes are unread.
_MAX_FRAMES = 32
_MAX_BYTES = 96 << 20
_MIN_FRAMES = 2  # however large they are
_STATES: tuple[State, ...] = ("failed", "dropped", "late", "ok")  # the worst first

Position = tuple[int, int]  # incarnation and sequence


@dataclass
class _CameraState:
    """*completed* holds frames that wait for older ones. *latest* has each output's last value."""

    shapes: Sequence[PreviewShape]
    completed: dict[Position, tuple[RunResult, Sequence[FrameResult]]] = field(default_factory=dict)
    latest: dict[str, Any] = field(default_factory=dict)
    first_ns: int | None = None


class FrameTap:
    """Copies the completed frames of a node for one consumer, which calls :meth:`take`.

    Memory is bounded: lossless sources wait for the consumer, and live ones lose their oldest
    unread frame, which :attr:`dropped` counts. With *every_frame*, frames without results are
    included. With *newest_only*, a live frame is dropped as soon as two newer ones are unread.
    """

    def __init__(self, *, every_frame: bool, newest_only: bool = False) -> None:
        self.dropped = 0
        self._every_frame = every_frame
        self._newest_only = newest_only
        self._node: Node | None = None
        self._cameras: dict[str, _CameraState] = {}
        self._unread: deque[tuple[str, RunResult]] = deque()
        self._changed = threading.Condition()
        self._buffered_frames = 0  # frames that are unread, or wait for older ones
        self._limit = _MAX_FRAMES
        self._has_paused = False

    def attach(self, node: Node) -> None:
        """Connects to *node*, which has not started yet."""
        self._node = node
        node.observe(self._observe, every_frame=self._every_frame)
        node.result_store.is_backed_up = self._is_backed_up

    def take(self, timeout: float) -> tuple[str, RunResult] | None:
        """Returns the next frame with its camera's name, or None after *timeout* seconds."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._unread, timeout):
                return None
            self._buffered_frames -= 1
            if self._has_paused and self._buffered_frames <= self._limit // 2:
                self._has_paused = False
                assert self._node is not None
                self._node.dispatcher.post([self._resume])
            return self._unread.popleft()

    def flush(self) -> None:
        """Releases frames that still wait for older ones. Call it once the node has ended."""
        with self._changed:
            for camera in self._cameras:
                self._release(camera, None)

    def discard(self) -> None:
        """Frees the unread frames of a node that has stopped."""
        with self._changed:
            self._cameras.clear()
            self._unread.clear()

    def _is_backed_up(self) -> bool:
        self._has_paused = self._has_paused or self._buffered_frames >= self._limit
        return self._buffered_frames >= self._limit

    def _resume(self) -> None:
        assert self._node is not None
        for feed in self._node.feeds.values():
            feed.pipeline.touched = True

    def _observe(
        self, camera: str, info: FrameInfo, view: FrameView, results: Sequence[FrameResult]
    ) -> None:
        node = self._node
        assert node is not None
        if not results and not self._every_frame:  # another observer has asked for it
            return
        # Many dropped frames may wait behind one slow call, so they get pixels only if needed.
        result = result_of(info, np.empty(0, np.uint8), results)
        if self._every_frame or result.state != "dropped":
            result._pixels = _copy_pixels(view)
        pipeline = node.feeds[camera].pipeline

        with self._changed:
            if camera not in self._cameras:
                self._cameras[camera] = _CameraState(shapes_of(node, camera))
            frames_that_fit = _MAX_BYTES // (3 * info.width * info.height or 1)
            self._limit = max(_MIN_FRAMES, min(_MAX_FRAMES, frames_that_fit))
            self._cameras[camera].completed[info.incarnation, info.sequence] = result, results
            self._buffered_frames += 1
            self._release(camera, pipeline.oldest)
            if not pipeline.lossless:
                self._drop_oldest(camera)

    def _release(self, camera: str, in_flight: FrameInfo | None) -> None:
        """Makes completed frames readable, up to the oldest one that is still *in_flight*."""
        state = self._cameras[camera]
        for position in sorted(state.completed):
            if in_flight is not None and position > (in_flight.incarnation, in_flight.sequence):
                break
            result, app_results = state.completed.pop(position)
            state.latest = note_latest(state.latest, app_results)
            if result.state == "dropped" and not self._every_frame:
                self._buffered_frames -= 1  # the ledger counts it
                continue

            if state.first_ns is None:
                state.first_ns = result.info.capture_mono_ns
            result.seconds = (result.info.capture_mono_ns - state.first_ns) / 1e9
            result._latest = state.latest
            result._shapes = state.shapes
            self._unread.append((camera, result))
            self._changed.notify()

    def _drop_oldest(self, camera: str) -> None:
        unread = [entry for entry in self._unread if entry[0] == camera]
        keep_count = _MIN_FRAMES if self._newest_only else self._limit
        for entry in unread[:-keep_count]:
            self._unread.remove(entry)
            self._buffered_frames -= 1
            self.dropped += 1


def shapes_of(node: Node, camera: str) -> list[PreviewShape]:
    """Returns the zones and lines of all applications on *camera*."""
    assert node.plan is not None
    by_application = shapes_on(node.plan, camera).values()
    return [shape for shapes in by_application for shape in shapes]


def result_of(
    info: FrameInfo, pixels: NDArray[np.uint8] | YuvImage, results: Sequence[FrameResult]
) -> RunResult:
    """Combines the applications' *results* for one frame. The result owns *pixels*."""
    outputs: dict[str, Any] = {}
    models: dict[str, None] = {}
    for result in results:
        for name, value in (result.values or {}).items():
            outputs[name] = events_of(value) if is_event_count(value) else value
        for entry in result.record.provenance:
            if entry.card and entry.backend != "python":
                models[entry.card.partition("+")[0]] = None  # without the camera's update

    reasons = {str(result.record.state): result.record.reason for result in results}
    state: State = next((state for state in _STATES if state in reasons), "skipped")
    return RunResult(info, state, reasons.get(state), 0.0, pixels, outputs, models=tuple(models))


def note_latest(earlier: Mapping[str, Any], results: Sequence[FrameResult]) -> dict[str, Any]:
    """Returns each output's last value after *results*, by ``application.output``."""
    latest = dict(earlier)
    for result in results:
        prefix = f"{result.record.app}."
        if result.record.state == "failed":
            for name in [name for name in latest if name.startswith(prefix)]:
                del latest[name]
        for name, value in (result.values or {}).items():
            latest[prefix + name] = value
    return latest


def _copy_pixels(view: FrameView) -> NDArray[np.uint8] | YuvImage:
    """Copies a frame out of the ring. YUV is converted only if the consumer reads the frame."""
    source = view.source
    if isinstance(source, YuvImage):
        return copy.deepcopy(source)
    if view.colour == "GRAY":
        return np.repeat(source[..., None], 3, axis=2)
    return np.array(source[..., ::-1] if view.colour == "RGB" else source, order="C")
