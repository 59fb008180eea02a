"""Runs one application on one source, as a loop over frames and their results."""

from __future__ import annotations

import atexit
import copy
import logging
import os
import tempfile
import threading
import time
from collections.abc import Generator, Iterable, Iterator, Sized
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.capture.status import NEXT_TRY, CameraState, CameraStatus
from edgesdk.config import Config, NodeConfig
from edgesdk.errors import CaptureError, EdgeError, UsageError
from edgesdk.graph import Application
from edgesdk.graph import parameters as check
from edgesdk.node.loop.images import ImageFeeder
from edgesdk.node.loop.progress import ProgressLines
from edgesdk.node.loop.result import RunResult
from edgesdk.node.loop.sources import LoopSource, download_if_finite, resolve_source
from edgesdk.node.loop.tap import FrameTap
from edgesdk.node.loop.video import AnnotatedVideo, check_video_path
from edgesdk.node.running import RunningNode, start_node
from edgesdk.runtime.loader import load_application
from edgesdk.runtime.models.manager import Progress, no_progress

if TYPE_CHECKING:
    from edgesdk.support.records import RunSummary

log = logging.getLogger(__name__)

_POLL_S = 0.02
_DEFAULT_FPS = 25.0
# A camera that has given no frame by then probably has a wrong address.
_CONNECT_S = 10.0


def run(
    app: Application[Any] | str,
    source: LoopSource,
    *,
    video: str | os.PathLike[str] | None = None,
    every_frame: bool = False,
    fps: float | None = None,
    progress: bool = True,
) -> Run:
    """Runs *app* on *source*. Iterating yields a :class:`RunResult` per analysed frame, in order.

    Files and arrays are read as fast as the loop consumes them, and no frame is lost. A live source
    drops the frames that the loop has no time for. Leaving the loop stops everything.

    Args:
        app: An application, or its address (``"people.py:people"``).
        source: A video file or URL; any camera URI; a webcam's number; an image, or a folder, glob
            or list of images; or uint8 BGR arrays, as one array or an iterable. An iterable is read
            on another thread, a few frames ahead.
        video: An ``.mp4`` file that receives every frame of the source with its results drawn in.
        every_frame: Also yield the frames that sampling or a gate skips.
        fps: The frame rate of images and arrays. By default it is that of the application's slowest
            ``sample()``, which then skips none of them, or else 25.
        progress: Print the progress of long files and downloads to standard error.

    Raises:
        EdgeError: An argument is invalid. Errors of models and of the source's content are raised
            by the loop.

    Examples:
        >>> for result in edge.run(people, "clip.mp4", video="annotated.mp4"):
        ...     boxes = result["tracks"].boxes
    """
    application = load_application(app) if isinstance(app, str) else app
    if not isinstance(application, Application):
        raise UsageError(
            f"run: {app!r:.60} is not an application; write @edge.app above the function, and pass "
            "it before the source"
        )
    application = copy.copy(application)
    application.cameras = None
    frames = resolve_source(source)
    if fps is not None and isinstance(frames, str):
        raise UsageError("run: fps is for images and arrays; for a video, use sample(fps=...)")
    if fps is None:
        fps = _DEFAULT_FPS if isinstance(frames, str) else _slowest_rate(application)
    fps = check.number("run", "fps", fps, low=0.01, high=1000)
    video_path = None if video is None else Path(video)
    if video_path is not None:
        check_video_path(video_path, [frames] if isinstance(frames, str) else [])
    return Run(_Loop(application, frames, video_path, every_frame, fps, progress))


def _slowest_rate(application: Application[Any]) -> float:
    build = next(iter(application.build().outputs.values())).node.build
    return max(0.01, min((rate * build.pace for rate in build.rates), default=_DEFAULT_FPS))


def _has_never_connected(status: CameraStatus) -> bool:
    return not status.frames and status.state is CameraState.RECONNECTING


class Run:
    """The iterable that :func:`run` returns. Each ``for`` loop over it starts from the beginning.

    ``next()`` works too; :meth:`close` or a ``with`` block then stops it.
    """

    def __init__(self, loop: _Loop) -> None:
        # The generator refers to the loop but not to this object. Without a reference cycle, it is
        # closed as soon as the caller drops it.
        self._loop = loop
        self._begun: Generator[RunResult, None, None] | None = None

    def __iter__(self) -> Iterator[RunResult]:
        results, self._begun = self._begun or self._loop.results(), None
        return results

    def __next__(self) -> RunResult:
        self._begun = self._begun or self._loop.results()
        return next(self._begun)

    @property
    def dropped(self) -> int:
        """The frames of a live source that were lost because the analysis or the loop was slow."""
        if self._loop.node is None or self._loop.tap is None:
            return 0
        (application,) = self.summary().applications.values()
        lost = sum(camera.frames.dropped for camera in application.cameras.values())
        at_end = sum(c.dropped_by_reason.get("shutdown", 0) for c in application.cameras.values())
        return lost - at_end + self._loop.tap.dropped

    @property
    def unreadable(self) -> list[Path]:
        """The image files that were skipped because they could not be decoded."""
        return [] if self._loop.feeder is None else self._loop.feeder.unreadable

    def summary(self) -> RunSummary:
        """Returns the node's counters. Raises UsageError before the loop has started."""
        if self._loop.node is None:
            raise UsageError("this run has not started; iterate over it first")
        return self._loop.node.summary()

    def close(self) -> None:
        """Stops the loop and completes its video. Idempotent, and callable from any thread."""
        self._loop.close()

    def __enter__(self) -> Run:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


@dataclass(eq=False)
class _Loop:
    """Holds the arguments of a run, and the parts of its latest pass over the source."""

    application: Application[Any]
    source: str | Iterable[Any]
    video: Path | None
    every_frame: bool
    fps: float
    shows_progress: bool
    node: RunningNode | None = None
    tap: FrameTap | None = None
    feeder: ImageFeeder | None = None
    _parts: ExitStack = field(default_factory=ExitStack)
    _lock: threading.RLock = field(default_factory=threading.RLock)  # guards closing and the video

    def close(self) -> None:
        with self._lock:
            parts, self._parts = self._parts, ExitStack()
            parts.close()

    def results(self) -> Generator[RunResult, None, None]:
        self.close()
        progress = ProgressLines() if self.shows_progress else no_progress
        with self._parts as parts:
            # At exit, a suspended generator is closed only after the node's threads are frozen.
            atexit.register(parts.close)
            parts.callback(atexit.unregister, parts.close)
            video = None if self.video is None else AnnotatedVideo(self.video)
            if video is not None:
                parts.callback(video.close)
            node, tap = self._start(parts, progress)
            for result in self._take_all(parts, node, tap, progress):
                with self._lock:
                    if parts is not self._parts:
                        return
                    if video is not None:
                        video.add(result)
                if self.every_frame or result.state not in ("skipped", "dropped"):
                    yield result
            self._check_end(node)

    def _start(self, parts: ExitStack, progress: Progress) -> tuple[RunningNode, FrameTap]:
        folder = Path(parts.enter_context(tempfile.TemporaryDirectory(prefix="edgesdk-")))
        if isinstance(self.source, str):
            uri = download_if_finite(self.source, folder, progress)
        else:
            self.feeder = ImageFeeder(self.source, folder / "frames", self.fps)
            parts.callback(self.feeder.close)
            uri = self.feeder.uri
        has_video = self.video is not None
        self.tap = FrameTap(every_frame=self.every_frame or has_video, newest_only=not has_video)
        self.node = start_node(
            Config(node=NodeConfig(state=str(folder))),
            [self.application],
            {"camera": uri},
            standing=False,
            buffer_results=False,
            progress=progress,
            before_start=self.tap.attach,
        )
        parts.callback(self.node.close)
        return self.node, self.tap

    def _take_all(
        self, parts: ExitStack, node: RunningNode, tap: FrameTap, progress: Progress
    ) -> Iterator[RunResult]:
        feed, has_ended = node.node.feeds["camera"], False
        name = Path(node.node.spec.sources["camera"].redacted.rpartition("?")[0]).name or "images"
        images = self.source if self.feeder is not None else ()
        image_count = len(images) if isinstance(images, Sized) else 0
        give_up_at = time.monotonic() + _CONNECT_S
        while parts is self._parts:
            entry = tap.take(0 if has_ended else _POLL_S)
            total = image_count or feed.status.length
            progress(name, feed.frames / total if total else None)
            if entry is not None:
                _, result = entry
                if self.feeder is not None:
                    result.path = self.feeder.paths.pop(result.index, None)
                yield result
            elif has_ended:
                return
            elif node.wait(0):
                has_ended = True
                tap.flush()
            elif time.monotonic() > give_up_at and _has_never_connected(feed.status):
                problem = (feed.status.reason or "").partition(NEXT_TRY)[0]
                raise CaptureError(f"the source gave no frame: {problem}")

    def _check_end(self, node: RunningNode) -> None:
        """Raises the error that ended the source early, and logs lesser problems."""
        if node.node.close_errors:
            raise EdgeError("\n".join(node.node.close_errors))
        status = node.node.feeds["camera"].status
        if status.failed:
            raise CaptureError(status.reason)
        if self.feeder is not None and self.feeder.error is not None:
            raise self.feeder.error
        if status.state is CameraState.ENDED and status.reason != "end of file":
            log.warning("%s", status.reason)
