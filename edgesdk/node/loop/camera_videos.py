"""Writes an annotated video of each camera of a node, for ``edgesdk run --video``."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from edgesdk.node.loop.sources import at_full_speed
from edgesdk.node.loop.tap import FrameTap
from edgesdk.node.loop.video import AnnotatedVideo, check_video_path

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.runtime import Node

log = logging.getLogger(__name__)

_POLL_S = 0.05


def without_frame_loss(config: Config, uris: Mapping[str, str]) -> tuple[Config, dict[str, str]]:
    """Sets ``pace=fast`` on the files of *config* and of *uris*, unless they set a pace."""
    cameras = {
        name: replace(camera, uri=at_full_speed(camera.uri))
        for name, camera in config.cameras.items()
    }
    return replace(config, cameras=cameras), {n: at_full_speed(uri) for n, uri in uris.items()}


class CameraVideos:
    """Writes to *path*, or with several cameras to ``NAME-CAMERA.mp4``, on a thread of its own.

    *on_error* is called if writing fails; :meth:`close` then raises the error.
    """

    def __init__(self, path: Path, on_error: Callable[[], object]) -> None:
        self.videos: dict[str, AnnotatedVideo] = {}
        self._path = path
        self._on_error = on_error
        self._tap = FrameTap(every_frame=True)
        self._closing = threading.Event()
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._run, name="video", daemon=True)

    def attach(self, node: Node) -> None:
        """Connects to *node* before its start. Raises UsageError or SinkError."""
        cameras = dict.fromkeys(camera for _, camera in node.spec.pairs)
        for camera in cameras:
            path = self._path
            if len(cameras) > 1:
                path = path.with_name(f"{path.stem}-{camera}{path.suffix}")
            check_video_path(path, [config.uri for config in node.spec.cameras.values()])
            self.videos[camera] = AnnotatedVideo(path)
        self._tap.attach(node)
        self._thread.start()

    def close(self) -> None:
        """Writes the remaining frames of the node, which has stopped. Raises SinkError."""
        self._tap.flush()
        self._closing.set()
        if self._thread.ident is not None:
            self._thread.join()
        if self._error is not None:
            raise self._error
        if self._tap.dropped:
            log.warning("the encoder was too slow: the video lacks %d frames", self._tap.dropped)

    def _run(self) -> None:
        try:
            with ExitStack() as open_videos:
                for video in self.videos.values():
                    open_videos.callback(video.close)
                while True:
                    is_last_round = self._closing.is_set()
                    while (entry := self._tap.take(_POLL_S)) is not None:
                        camera, result = entry
                        if camera in self.videos:  # or the cluster has assigned it since
                            self.videos[camera].add(result)
                    if is_last_round:
                        return
        except Exception as error:
            self._error = error
            self._on_error()
