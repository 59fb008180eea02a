"""Writes results as an annotated video."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from edgesdk.capture.source import Kind, parse_source
from edgesdk.errors import SinkError, UsageError

if TYPE_CHECKING:
    from edgesdk.history.video.clip_encoder import ClipEncoder
    from edgesdk.node.loop.result import RunResult

_FORMATS = {".mp4": "mp4", ".m4v": "mp4", ".mov": "mov", ".mkv": "matroska"}
_DEFAULT_FPS = 25.0


def check_video_path(path: Path, uris: list[str]) -> None:
    """Raises UsageError or SinkError unless a video of the sources *uris* can go to *path*."""
    if path.suffix.lower() not in _FORMATS:
        raise UsageError(f"video {path}: expected a name that ends in {', '.join(_FORMATS)}")
    for source in map(parse_source, uris):
        with contextlib.suppress(OSError):  # one of them does not exist
            if source.kind is Kind.FILE and path.samefile(source.location):
                raise UsageError(f"video {path}: this would overwrite the source; rename it")
    if not path.parent.is_dir():
        raise SinkError(f"video {path}: the folder {path.parent} does not exist; create it")
    if path.is_dir() or not os.access(path if path.exists() else path.parent, os.W_OK):
        raise SinkError(f"video {path}: cannot be written; choose another place")


class AnnotatedVideo:
    """Encodes each result's :meth:`~edgesdk.RunResult.plot` as H.264, at its capture time.

    The file is created with the first frame, whose size it keeps, and is complete after
    :meth:`close`. Both methods raise SinkError.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.frames = 0
        self._output: Any = None
        self._encoder: ClipEncoder | None = None
        self._tick = -1

    def add(self, result: RunResult) -> None:
        import av

        from edgesdk.history.video.clip_encoder import CLOCK, ClipEncoder

        pixels = result.plot()
        size = pixels.shape[1], pixels.shape[0]
        with self._writing():
            if self._encoder is None:
                container = _FORMATS[self.path.suffix.lower()]
                options = {} if container == "matroska" else {"movflags": "faststart"}
                self._output = av.open(f"file:{self.path}", "w", container, options)
                step_us = round(1e6 / (result.info.frame_rate or _DEFAULT_FPS))
                self._encoder = ClipEncoder(self._output, size, step_us, None, preview=0)
            self._tick = max(self._tick + 1, round(result.seconds / CLOCK))
            self._encoder.begin(size, 0, 0)
            self._encoder.add(av.VideoFrame.from_ndarray(pixels, "bgr24"), self._tick, 0)
        self.frames += 1

    def close(self) -> None:
        output, self._output = self._output, None
        encoder = self._encoder
        if output is not None:
            with self._writing(), output:
                if encoder is not None:
                    encoder.close()

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        import av

        try:
            yield
        except (OSError, av.error.FFmpegError) as error:
            raise SinkError(f"video {self.path}: {error.strerror}") from None
