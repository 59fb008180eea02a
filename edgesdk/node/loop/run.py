"""Runs one application on one source, as a loop over frames and their results."""

from __future__ import annotations

import atexit
import inspect
import logging
import os
import threading
import time
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Sized
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.capture.source import parse_source
from edgesdk.capture.status import END_OF_FILE, NEXT_TRY, CameraState, CameraStatus
from edgesdk.core.frames import PixelFormat
from edgesdk.errors import CaptureError, EdgeError, UsageError
from edgesdk.graph import Application
from edgesdk.graph import parameters as check
from edgesdk.node.loop.array_format import ArrayFormat
from edgesdk.node.loop.camera_pace import warn_if_camera
from edgesdk.node.loop.camera_videos import CameraVideos
from edgesdk.node.loop.images import ImageFeeder
from edgesdk.node.loop.live_images import LiveFeeder
from edgesdk.node.loop.private_node import CAMERA, private_config, private_folder, sole_application
from edgesdk.node.loop.progress import ProgressLines
from edgesdk.node.loop.result import RunResult
from edgesdk.node.loop.sources import LoopSource, download_if_finite, resolve_source
from edgesdk.node.loop.tap import FrameTap
from edgesdk.node.loop.video import AnnotatedVideo, check_video_path
from edgesdk.node.loop.video_files import PlayedVideos, at_rate, checked_video, videos_among
from edgesdk.node.running import RunningNode, start_node
from edgesdk.runtime.models.manager import Progress, no_progress
from edgesdk.support.child import OwnerProcess

if TYPE_CHECKING:
    from edgesdk.runtime import Node
    from edgesdk.support.records import RunSummary

log = logging.getLogger(__name__)

_POLL_S = 0.02
_DEFAULT_FPS = 25.0
# A camera that has given no frame by then probably has a wrong address.
_CONNECT_S = 10.0

_Pass = Generator[RunResult, None, None]


def run(
    app: Application[Any] | str,
    source: LoopSource,
    *,
    video: str | os.PathLike[str] | None = None,
    every_frame: bool = False,
    fps: float | None = None,
    progress: bool = True,
    live: bool | None = None,
    pixel_format: str | PixelFormat = "BGR",
    width: int | None = None,
) -> Run:
    """Runs *app* on *source*. Iterating yields a :class:`RunResult` per analysed frame, in order.

    Files and arrays are read as fast as the loop consumes them, and no frame is lost. A live source
    drops the frames that the loop has no time for. Leaving the loop stops everything.

    Args:
        app: An application, or its address (``"people.py:people"``).
        source: A video file or URL; any camera URI; a webcam's number; an image, or a folder, glob
            or list of images, or of one camera's consecutive videos; or uint8 BGR arrays, as one
            array or an iterable. An iterable is read on another thread, a few frames ahead.
        video: An ``.mp4`` file that receives every frame of the source with its results drawn in.
        every_frame: Also yield the frames that sampling or a gate skips.
        fps: The frame rate of images and arrays. By default it is that of the application's slowest
            ``sample()``, which then skips none of them, or else 25. Speeds and stays then have no
            value. With *live*, the rate is measured instead. It also replaces the rate that raw
            H.264 or H.265 files state.
        progress: Print the progress of long files and downloads to standard error.
        live: Whether an iterable of arrays is a camera. If so, each frame gets the time of its
            arrival, the deadline applies, and a generator is closed when the loop ends. By default
            it is read as a file, with a warning if its pace is that of a camera.
        pixel_format: That of arrays: ``BGR``, ``RGB``, ``YUYV`` (``[height, width, 2]``), or
            ``YUV420``, ``I420``, ``NV12`` or ``NV21`` (``[height * 3 / 2, width]``).
        width: The width of the images in YUV arrays whose rows are padded, as picamera2's may be.

    Raises:
        EdgeError: An argument is invalid. Errors of models and of the source's content are raised
            by the loop.

    Examples:
        >>> for result in edge.run(people, "clip.mp4", video="annotated.mp4"):
        ...     boxes = result["tracks"].boxes
    """
    application = sole_application(app, "run")
    frames = resolve_source(source)
    has_fps = fps is not None
    array_format = ArrayFormat.parse(pixel_format, width)
    if array_format != ArrayFormat() and isinstance(source, str | os.PathLike | int):
        raise UsageError("run: pixel_format is for arrays; files and cameras state their own")

    video_path = None if video is None else Path(video)
    check_video: Callable[[Any], Path] | None
    check_video = partial(checked_video, output=video_path, has_fps=has_fps)
    videos = []
    if isinstance(frames, list | tuple):  # their mistakes should not show only after hours
        videos = [check_video(item) for item in videos_among(frames)]
        check_video = check_video if videos else None

    if live:
        _check_can_be_live(videos[0] if videos else source, frames)
    if fps is None:
        fps = _DEFAULT_FPS if isinstance(frames, str) else _slowest_rate(application)
    fps = check.number("run", "fps", fps, low=0.01, high=1000)
    if has_fps and isinstance(frames, str):
        frames = at_rate(frames, fps)
    if video_path is not None:
        check_video_path(video_path, [frames] if isinstance(frames, str) else [])
    return Run(
        _Loop(
            application,
            frames,
            video_path,
            every_frame,
            fps,
            has_fps,
            progress,
            live,
            check_video,
            array_format,
        )
    )


def _check_can_be_live(source: LoopSource, frames: str | Iterable[Any]) -> None:
    is_camera = isinstance(frames, str) and not parse_source(frames).lossless
    if isinstance(source, str | os.PathLike) and not is_camera:
        raise UsageError(
            "run: live=True is for an iterable of a camera's frames; to play a video like a "
            'camera, pass "file:PATH?pace=real"'
        )


def _slowest_rate(application: Application[Any]) -> float:
    build = next(iter(application.build().outputs.values())).node.build
    return max(0.01, min((rate * build.pace for rate in build.rates), default=_DEFAULT_FPS))


def _has_never_connected(status: CameraStatus) -> bool:
    return not status.frames and status.state is CameraState.RECONNECTING


class Run:
    """The iterable that :func:`run` returns. Each ``for`` loop over it starts from the beginning.

    ``next()``, and a loop inside another, continue the pass that is under way. A pass that
    ``next()`` has started is stopped by :meth:`close` or a ``with`` block.
    """

    def __init__(self, loop: _Loop) -> None:
        # A pass refers to the loop but not to this object. Without a reference cycle, it is closed
        # as soon as the caller drops it.
        self._loop = loop
        self._held_for_next: _Pass | None = None
        self._latest: weakref.ref[_Pass] | None = None

    def __iter__(self) -> Iterator[RunResult]:
        results = self._held_for_next
        if results is not None:
            self._held_for_next = None  # leaving the loop then stops it
            return results

        results = self._unfinished_pass()
        if results is None or self._was_closed(results):
            return self._new_pass()
        return results

    def __next__(self) -> RunResult:
        results = self._held_for_next or self._unfinished_pass()
        if results is None:
            if self._loop.was_left_early:
                log.warning(
                    "next() starts from the first frame again, because leaving the loop has "
                    "stopped the run. To continue instead, loop over frames = iter(run), and call "
                    "next(frames)"
                )
            results = self._new_pass()
            self._held_for_next = results
        return next(results)

    def _new_pass(self) -> _Pass:
        results = self._loop.results()
        self._latest = weakref.ref(results)
        return results

    def _was_closed(self, results: _Pass) -> bool:
        has_begun = inspect.getgeneratorstate(results) != inspect.GEN_CREATED
        return has_begun and not self._loop.is_running

    def _unfinished_pass(self) -> _Pass | None:
        """Returns the latest pass, if a caller still holds it and has not seen its end."""
        results = None if self._latest is None else self._latest()
        if results is None or inspect.getgeneratorstate(results) == inspect.GEN_CLOSED:
            return None
        return results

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
        """The image and video files that were skipped because they could not be decoded."""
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
    """Holds the arguments of a run, and the resources of its latest pass over the source.

    Each pass has its own ExitStack. Closing the loop replaces the stack, so a pass whose stack is
    no longer the current one has been closed.
    """

    application: Application[Any]
    source: str | Iterable[Any]
    video: Path | None
    every_frame: bool
    fps: float
    is_fps_given: bool
    shows_progress: bool
    is_live: bool | None
    check_video: Callable[[Any], Path] | None
    array_format: ArrayFormat
    node: RunningNode | None = None
    tap: FrameTap | None = None
    feeder: ImageFeeder | None = None
    was_left_early: bool = False
    _resources: ExitStack = field(default_factory=ExitStack)
    _lock: threading.RLock = field(default_factory=threading.RLock)  # guards closing and the video
    _owner: OwnerProcess | None = None  # of the pass that is under way
    _has_video_failed: bool = False

    @property
    def is_running(self) -> bool:
        return self._owner is not None

    def close(self) -> None:
        owner = self._owner
        if owner is not None and not owner.is_current:
            return
        with self._lock:
            resources = self._resources
            self._resources = ExitStack()
            self._owner = None
            resources.close()

    def results(self) -> _Pass:
        if (previous_owner := self._owner) is not None:
            previous_owner.require()
        self.close()
        owner = OwnerProcess("this loop")
        self._owner = owner
        self.was_left_early = True
        resources = self._resources

        # At exit, a suspended generator is closed only after the node's threads are frozen.
        atexit.register(self.close)
        resources.callback(atexit.unregister, self.close)
        try:
            for result in self._results(resources):
                yield result
                owner.require()
            self.was_left_early = False
        finally:
            owner.call_if_current(partial(self._end_pass, resources))

    def _end_pass(self, resources: ExitStack) -> None:
        with self._lock:
            if resources is self._resources:
                self.close()
            resources.close()  # what has started since another thread called close()

    def _results(self, resources: ExitStack) -> Iterator[RunResult]:
        progress = ProgressLines() if self.shows_progress else no_progress
        folder = private_folder(resources)
        live_feeder = None
        if self.is_live and not isinstance(self.source, str):
            live_feeder = LiveFeeder(self.source, self.array_format)
            resources.callback(live_feeder.close)
            uri = live_feeder.uri
        else:
            uri = self._open_source(resources, folder, progress)

        # A live camera does not wait for the loop, so its video is written on another thread.
        video = None
        live_video = None
        if self.video is not None and parse_source(uri).lossless:
            video = AnnotatedVideo(self.video)
            resources.callback(video.close)
        elif self.video is not None:
            self._has_video_failed = False
            live_video = CameraVideos(self.video, self._note_video_failure)
            resources.callback(live_video.close)

        tap = FrameTap(every_frame=self.every_frame or video is not None, newest_only=True)
        resources.callback(tap.discard)
        node = self._start_node(folder, uri, tap, live_video, progress)
        resources.callback(node.close)
        if live_feeder is not None:
            live_feeder.start(node.node)

        for result in self._take_all(resources, node, tap, progress):
            with self._lock:
                if resources is not self._resources:
                    return
                if video is not None:
                    video.add(result)
            if self.every_frame or result.state not in ("skipped", "dropped"):
                yield result
        if resources is self._resources:
            self._check_end(node, live_feeder or self.feeder)

    def _open_source(self, resources: ExitStack, folder: Path, progress: Progress) -> str:
        """Returns the URI from which the node reads the frames."""
        if isinstance(self.source, str):
            return download_if_finite(self.source, folder, progress)
        images = self.source
        if self.is_live is None and not isinstance(images, Sized):
            images = warn_if_camera(images, self.fps)
        video_fps = self.fps if self.is_fps_given else 0.0
        self.feeder = ImageFeeder(
            images, folder / "frames", self.fps, self.check_video, video_fps, self.array_format
        )
        resources.callback(self.feeder.close)
        return self.feeder.uri if self.is_fps_given else f"{self.feeder.uri}&assumed=1"

    def _start_node(
        self,
        folder: Path,
        uri: str,
        tap: FrameTap,
        live_video: CameraVideos | None,
        progress: Progress,
    ) -> RunningNode:
        def attach(node: Node) -> None:
            tap.attach(node)
            if live_video is not None:
                live_video.attach(node)

        self.tap = tap
        self.node = start_node(
            private_config(folder),
            [self.application],
            {CAMERA: uri},
            standing=False,
            buffer_results=False,
            progress=progress,
            before_start=attach,
        )
        return self.node

    def _note_video_failure(self) -> None:
        self._has_video_failed = True  # closing the video then raises its error

    def _take_all(
        self, resources: ExitStack, node: RunningNode, tap: FrameTap, progress: Progress
    ) -> Iterator[RunResult]:
        feed = node.node.feeds[CAMERA]
        has_ended = False
        name = Path(node.node.spec.sources[CAMERA].redacted.rpartition("?")[0]).name or "images"
        images = self.source if self.feeder is not None else ()
        image_count = len(images) if isinstance(images, Sized) else 0
        give_up_at = time.monotonic() + _CONNECT_S

        while resources is self._resources and not self._has_video_failed:
            entry = tap.take(0 if has_ended else _POLL_S)
            total = image_count or feed.status.length
            videos = self._played_videos()
            if videos is None:
                progress(name, feed.frames / total if total else None)
            else:
                progress("videos", videos.position_of(feed.frames) / total if total else None)

            if entry is not None:
                _, result = entry
                if videos is not None:
                    result.path = videos.paths[videos.position_of(result.index)]
                elif self.feeder is not None:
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

    def _played_videos(self) -> PlayedVideos | None:
        """Returns the current state of a source that is a list of videos."""
        feeder = self.feeder
        if feeder is None or not feeder.videos.paths:
            return None
        if isinstance(feeder.error, UsageError):  # before the annotated video overwrites a source
            raise feeder.error
        feeder.videos.update()
        return feeder.videos

    def _check_end(self, node: RunningNode, feeder: ImageFeeder | LiveFeeder | None) -> None:
        """Raises the error that ended the source early, and logs lesser problems."""
        if node.node.close_errors:
            raise EdgeError("\n".join(node.node.close_errors))
        status = node.node.feeds[CAMERA].status
        if status.failed:
            raise CaptureError(status.reason)
        if feeder is not None and feeder.error is not None:
            raise feeder.error
        if not status.frames and (videos := self._played_videos()):
            raise CaptureError(
                f"the source has no readable video; check that {videos.paths[0]} plays"
            )
        if status.state is CameraState.ENDED and status.reason != END_OF_FILE:
            log.warning("%s", status.reason)
