"""Feeds arrays, image files and video files to a ``pipe:`` source."""

from __future__ import annotations

import contextlib
import fcntl
import json
import logging
import os
import select
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.readers.pipe import HEADER, JOURNAL_SUFFIX
from edgesdk.errors import CaptureError, UsageError
from edgesdk.node.loop.array_format import ArrayFormat
from edgesdk.node.loop.sources import is_image, is_video
from edgesdk.node.loop.video_files import PlayedVideos, refusing_rewrites
from edgesdk.support.images.files import read_image

log = logging.getLogger(__name__)

MAX_PIXELS = 64_000_000  # as for any source
_PIPE_BYTES = 1 << 20
_POLL_MS = 100
_LISTING_S = 1.0
STOP_S = 1.0


class _LoadedItem(NamedTuple):
    """Holds an *item* of the source, with its file's *image* or the *problem* of reading that."""

    item: Any
    image: NDArray[np.uint8] | None = None
    problem: str = ""


class ImageFeeder:
    """Writes *images* (arrays or paths) to a new FIFO at *pipe*, on a thread of its own.

    The pipe is short, so *images* is read only a few frames ahead of the analysis. An unreadable
    file is skipped with a warning. Any other error ends the stream.

    With *check_video*, which returns a video's path, they may be videos instead. They are played
    if no image is among the leading items. A *video_fps* other than 0 replaces their frame rates.

    Attributes:
        uri: The source that reads the frames.
        error: What ended the stream early, or None.
        paths: The files of the frames that were written, by frame index. The consumer pops them.
        unreadable: The files that were skipped.
        videos: The videos that were written.
    """

    def __init__(
        self,
        images: Iterable[Any],
        pipe: Path,
        fps: float,
        check_video: Callable[[Any], Path] | None = None,
        video_fps: float = 0.0,
        array_format: ArrayFormat | None = None,
    ) -> None:
        self.uri = f"pipe:{quote(str(pipe))}?fps={fps:f}"
        self.error: BaseException | None = None
        self.paths: dict[int, Path] = {}
        self.unreadable: list[Path] = []
        self.videos = PlayedVideos(Path(f"{pipe}{JOURNAL_SUFFIX}"), self.unreadable)
        self._check_video = check_video
        self._video_fps = video_fps
        self._images = images
        self._array_format = array_format or ArrayFormat()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="images", daemon=True)
        os.mkfifo(pipe, 0o600)
        # Also for reading, so that it opens before the worker does, and outlives it.
        self._pipe = os.open(pipe, os.O_RDWR | os.O_NONBLOCK)
        with contextlib.suppress(OSError):  # only slower without it
            fcntl.fcntl(self._pipe, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        self._writable = select.poll()
        self._writable.register(self._pipe, select.POLLOUT)
        self._thread.start()

    def close(self) -> None:
        """Stops reading images. An iterator that is blocked is left to finish its call."""
        self._stopping.set()
        self._thread.join(STOP_S)

    def _run(self) -> None:
        count = 0
        try:
            for loaded in self._loaded_items():
                if self._send(loaded, count):
                    count += 1
                if self._stopping.is_set():
                    break
            if not count:
                problem = "has no readable image or video" if self.unreadable else "is empty"
                raise CaptureError(f"the source {problem}; expected at least one frame")
        except BaseException as error:
            self.error = error
        self._write(HEADER.pack(count, 0, 0))
        self._stopping.wait()  # closing the pipe would discard what is unread
        os.close(self._pipe)

    def _loaded_items(self) -> Iterator[_LoadedItem]:
        """Decides whether videos are played, and returns all items.

        It reads ahead up to the first image, or until the source proves to be no ready listing.
        Each file is read at once, because a temporary one is gone when its generator continues.
        """
        items = iter(self._images)
        checked_items = map(_load, refusing_rewrites(items))
        leading_items = []
        has_image = False
        deadline_s = time.monotonic() + _LISTING_S
        for loaded in checked_items:
            leading_items.append(loaded)
            has_image = is_image(loaded.item) or loaded.image is not None
            if has_image or time.monotonic() > deadline_s:
                break

        if not has_image and any(is_video(loaded.item) for loaded in leading_items):
            return chain(leading_items, checked_items)
        self._check_video = None
        return chain(leading_items, map(_load, items))

    def _send(self, loaded: _LoadedItem, index: int) -> bool:
        """Writes an image, or a video's path. Returns False if the item is skipped."""
        item = loaded.item
        videos = self.videos.paths
        if self._check_video is not None and is_video(item):
            videos.append(self._check_video(item))
            entry = json.dumps([str(videos[-1].absolute()), self._video_fps]).encode()
            self._write(HEADER.pack(index, len(entry), 0) + entry)
            return True

        if loaded.problem:
            log.warning("%s; it is skipped", loaded.problem)
            self.unreadable.append(Path(item))
            return False

        if loaded.image is None:
            frame = self._array_format.to_bgr(item, f"frame {index}")
        else:
            frame = loaded.image
            self.paths[index] = Path(item)
        if videos:
            raise UsageError(f"the source gives an image after {videos[-1]}; yield only videos")
        self._write(HEADER.pack(index, frame.shape[1], frame.shape[0]))
        self._write(frame.reshape(-1).data)
        return True

    def _write(self, data: bytes | memoryview) -> None:
        remaining = memoryview(data)
        while len(remaining) and not self._stopping.is_set():
            if self._writable.poll(_POLL_MS):
                remaining = remaining[os.write(self._pipe, remaining) :]


def _load(item: Any) -> _LoadedItem:
    if not isinstance(item, str | os.PathLike):
        return _LoadedItem(item)
    path = Path(item)
    if is_video(path):
        problem = f"{path} is a video among images, and needs a run of its own"
        return _LoadedItem(item, problem=problem)
    try:
        return _LoadedItem(item, read_image(path, MAX_PIXELS))
    except CaptureError as error:
        return _LoadedItem(item, problem=str(error))
