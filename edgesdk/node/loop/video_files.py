"""Checks the video files of a run, and follows the worker's way through them."""

from __future__ import annotations

import bisect
import json
import logging
import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from edgesdk.capture.source import Kind, has_raw_suffix, parse_source
from edgesdk.errors import CaptureError, UsageError
from edgesdk.node.loop.sources import is_image, is_video
from edgesdk.support.redaction import redact_url

log = logging.getLogger(__name__)

_FPS_OF_VIDEO = (
    "run: fps is for images and arrays, and for local files such as .h264 and .h265; for {}, use "
    "sample(fps=...)"
)


def videos_among(items: Collection[Any]) -> list[Any]:
    """Returns the videos in *items*; none if it has an image, since they are skipped then."""
    return [] if any(map(is_image, items)) else list(filter(is_video, items))


def refusing_rewrites(items: Iterable[Any]) -> Iterator[Any]:
    """Yields *items*. Raises UsageError if a video comes again with other content, because its
    earlier content may not have been played."""
    fingerprints: dict[Path, tuple[int, int]] = {}
    for item in items:
        if is_video(item) and os.path.isfile(item):
            status = os.stat(item)
            fingerprint = status.st_size, status.st_mtime_ns
            if fingerprints.setdefault(Path(item), fingerprint) != fingerprint:
                raise UsageError(f"{item} was overwritten; give each video a file of its own")
        yield item


def at_rate(uri: str, fps: float) -> str:
    """Adds *fps* to the *uri* of a raw file, which has options. Raises UsageError for others."""
    source = parse_source(uri)
    if source.kind is not Kind.FILE or not has_raw_suffix(source.location):
        raise UsageError(_FPS_OF_VIDEO.format("another source"))
    return f"{uri}&fps={fps:f}"


def checked_video(item: Any, *, output: Path | None, has_fps: bool) -> Path:
    """Returns the path of a listed video. Raises UsageError, and CaptureError if it is missing."""
    name = os.path.expanduser(item)
    shown_name = redact_url(name) if "://" in name else name
    if has_fps and not has_raw_suffix(name):
        raise UsageError(_FPS_OF_VIDEO.format(shown_name))
    if not os.path.isfile(name):
        raise CaptureError(f"{shown_name}: no such video file; list only local files that exist")
    if output is not None and output.exists() and output.samefile(name):
        raise UsageError(f"video {output}: this would overwrite the source; rename it")
    return Path(name)


class PlayedVideos:
    """Reads the *journal* of a :class:`~edgesdk.capture.readers.pipe.PipeReader`.

    Attributes:
        paths: The files that were sent to the reader, in order.
    """

    def __init__(self, journal: Path, unreadable: list[Path]) -> None:
        self.paths: list[Path] = []
        self._journal = journal
        self._unreadable = unreadable
        self._read_bytes = 0
        self._ends = [0]  # the number of frames before the first file, and after each finished one

    def position_of(self, frame_index: int) -> int:
        """Returns the position in :attr:`paths` of the file that has this frame."""
        return bisect.bisect_right(self._ends, frame_index) - 1

    def update(self) -> None:
        """Notes the files that have ended since the last call, and logs their problems."""
        lines: list[bytes] = []
        # The journal exists from the end of the first file until the run is closed.
        with suppress(FileNotFoundError), self._journal.open("rb") as file:
            file.seek(self._read_bytes)
            *lines, _unfinished = file.read().split(b"\n")

        for line in lines:
            self._read_bytes += len(line) + 1
            frame_count, problem = json.loads(line)
            if not frame_count:
                log.warning("%s; it is skipped", problem)
                self._unreadable.append(self.paths[len(self._ends) - 1])
            elif problem:
                log.warning("%s", problem)
            self._ends.append(self._ends[-1] + frame_count)
