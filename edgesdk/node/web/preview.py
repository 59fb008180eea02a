"""Live camera previews, drawn only when a viewer asks for an image.

The viewers of a camera share its latest image, and a slow one skips those in between. Everything
runs in the event loop's thread, except drawing, which has its own.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import secrets
import time
import weakref
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from edgesdk.node.web.drawing import draw, placeholder
from edgesdk.support.images.preview import PeerImage, PreviewFrame, PreviewStyle
from edgesdk.support.web.views import NodeView, PeerCameraView

_log = logging.getLogger("edgesdk.node.web")

PERIOD_S = 1 / 15
"""The shortest time between two images of a camera."""

_MAX_VIEWERS = 16
_LINGER_S = 3.0
_FIRST_FRAME_S = 1.5  # wait this long for a streaming camera's first frame
_SNAPSHOT_S = 2.0
_STATE_PERIOD_S = 0.5
# The maximum width of an image, in pixels.
_SMALL_WIDTH = 960
_LARGE_WIDTH = 1920


class TooManyViewers(Exception):
    pass


class PreviewImage(NamedTuple):
    """Holds a JPEG. *number* increases with each image of a hub. *capture_utc_ns* is None for the
    placeholder of a camera without a frame."""

    jpeg: bytes
    number: int
    capture_utc_ns: int | None


class PreviewUpdate(NamedTuple):
    """Holds the latest *images* by camera, and names those that are *new* to one client. *cursor*
    stands for all of them in its next request."""

    images: dict[str, PreviewImage]
    new: set[str]
    cursor: str


class PreviewHub:
    """Opens the node's previews for as long as they have viewers.

    With *peers*, it also shows the cameras that other nodes run, by their keys.
    """

    def __init__(self, view: NodeView, peers: PeerCameraView | None = None) -> None:
        self._view = view
        self._peers = peers
        self._previews: dict[tuple[str, PreviewStyle], CameraPreview] = {}
        self._lingering: dict[CameraPreview, asyncio.TimerHandle] = {}
        self._stream_count = 0
        self._drawing = ThreadPoolExecutor(1, thread_name_prefix="preview")
        self._numbers = itertools.count(1)
        # A cursor from before a restart must not hide this hub's images.
        self._cursor_prefix = f"{secrets.token_hex(4)}-"

    def cameras(self) -> list[str]:
        """Returns the cameras that have a preview."""
        peer_keys = () if self._peers is None else self._peers.preview_keys()
        return list(dict.fromkeys((*self._view.snapshot().cameras, *peer_keys)))

    def join_stream(self, camera: str, style: PreviewStyle) -> CameraPreview:
        """Adds the viewer of a stream. Raises TooManyViewers and KeyError."""
        if self._stream_count >= _MAX_VIEWERS:
            raise TooManyViewers(
                f"{_MAX_VIEWERS} viewers are connected already, which is the limit"
            )
        preview = self._join(camera, style)
        self._stream_count += 1
        return preview

    def leave_stream(self, preview: CameraPreview) -> None:
        self._stream_count -= 1
        self._leave(preview)

    async def snapshot(self, camera: str, style: PreviewStyle) -> PreviewImage | None:
        """Returns the latest image, or None if none arrives within two seconds. Raises KeyError for
        an unknown camera."""
        preview = self._join(camera, style)
        try:
            until_s = time.monotonic() + _SNAPSHOT_S
            await preview.refresh()
            while preview.image is None and not preview.ended and time.monotonic() < until_s:
                await asyncio.sleep(PERIOD_S)
                await preview.refresh()
            return preview.image
        finally:
            self._leave_later(preview)

    async def update(
        self, cameras: Iterable[str], style: PreviewStyle, cursor: str
    ) -> PreviewUpdate:
        """Returns the images of *cameras* without waiting for frames, for a client that has those
        up to *cursor*. Unknown cameras are left out."""
        previews = []
        for camera in cameras:
            with suppress(KeyError):
                previews.append(self._join(camera, style))
        try:
            for preview in previews:
                await preview.refresh()
        finally:
            for preview in previews:
                self._leave_later(preview)

        seen_number = 0
        if cursor.startswith(self._cursor_prefix):
            with suppress(ValueError):
                seen_number = int(cursor.removeprefix(self._cursor_prefix))
        images = {preview.camera: preview.image for preview in previews if preview.image}
        new = {camera for camera, image in images.items() if image.number > seen_number}
        return PreviewUpdate(images, new, f"{self._cursor_prefix}{next(self._numbers)}")

    def end(self) -> None:
        """Ends all streams. Called in the event loop's thread."""
        for handle in self._lingering.values():
            handle.cancel()
        self._lingering.clear()
        for preview in self._previews.values():
            preview.end()

    def close(self) -> None:
        self._drawing.shutdown(wait=False, cancel_futures=True)

    def _join(self, camera: str, style: PreviewStyle) -> CameraPreview:
        preview = self._previews.get((camera, style))
        if preview is None:
            preview = CameraPreview(
                self._view, self._peers, camera, style, self._drawing, self._numbers.__next__
            )
            self._previews[camera, style] = preview
        preview.viewers += 1
        return preview

    def _leave(self, preview: CameraPreview) -> None:
        preview.viewers -= 1
        if not preview.viewers:
            preview.end()
            del self._previews[preview.camera, preview.style]

    def _leave_later(self, preview: CameraPreview) -> None:
        """Keeps *preview* open a little longer, for a client that polls."""

        def leave() -> None:
            del self._lingering[preview]
            self._leave(preview)

        if preview in self._lingering:
            self._lingering[preview].cancel()
            leave()
        self._lingering[preview] = asyncio.get_running_loop().call_later(_LINGER_S, leave)


class CameraPreview:
    """Holds the latest ``image`` of one camera, which is None at first."""

    def __init__(
        self,
        view: NodeView,
        peers: PeerCameraView | None,
        camera: str,
        style: PreviewStyle,
        drawing: ThreadPoolExecutor,
        next_number: Callable[[], int],
    ) -> None:
        self.camera = camera
        self.style = style
        self.viewers = 0
        self.ended = False
        self.image: PreviewImage | None = None
        self._view = view
        self._peers = peers
        is_foreign = peers is not None and "@" in camera and bool(peers.node_of(camera))
        self._preview = None if is_foreign else view.preview(camera, small=not style.large)
        self._peer_image: PeerImage | None = None
        self._drawing = drawing
        self._next_number = next_number
        self._refreshing = asyncio.Lock()
        self._opened_s = time.monotonic()
        self._next_refresh_s = 0.0
        self._next_state_s = 0.0
        self._drawn_frame: weakref.ref[PreviewFrame] | None = None
        self._drawn_state = ""

    async def refresh(self) -> None:
        """Draws the newest frame, unless the image has just been refreshed."""
        async with self._refreshing:
            now_s = time.monotonic()
            if self.ended or now_s < self._next_refresh_s:
                return
            self._next_refresh_s = now_s + PERIOD_S

            if self._peers is not None and self._peers.node_of(self.camera):
                self._show_peer_image(self._peers.image(self.camera, self.style))
                return

            frame = None if self._preview is None else self._preview.latest()
            if frame is None:
                await self._draw_state(now_s)
            elif self._drawn_frame is None or self._drawn_frame() is not frame:
                self._drawn_frame = weakref.ref(frame)
                width = _LARGE_WIDTH if self.style.large else _SMALL_WIDTH
                if not self.style.shapes:
                    frame = replace(frame, shapes=())
                render = partial(draw, frame, width, regions=self.style.regions)
                await self._show(render, frame.capture_utc_ns)

    def end(self) -> None:
        self.ended = True
        if self._preview is not None:
            self._preview.close()

    def _show_peer_image(self, image: PeerImage | None) -> None:
        if image is not None and image is not self._peer_image:
            self._peer_image = image
            self.image = PreviewImage(image.jpeg, self._next_number(), image.capture_utc_ns)

    async def _draw_state(self, now_s: float) -> None:
        if now_s < self._next_state_s:
            return
        self._next_state_s = now_s + _STATE_PERIOD_S

        camera = self._view.snapshot().cameras.get(self.camera)
        if camera is None:  # a reload has removed it
            return
        expects_frame = camera.state == "streaming" and now_s < self._opened_s + _FIRST_FRAME_S
        if camera.state != self._drawn_state and not expects_frame:
            self._drawn_state = camera.state
            await self._show(partial(placeholder, camera.state), None)

    async def _show(self, render: Callable[[], bytes], capture_utc_ns: int | None) -> None:
        try:
            jpeg = await asyncio.get_running_loop().run_in_executor(self._drawing, render)
        except Exception as error:  # one bad frame must not end the preview
            _log.warning("preview of %s: %s: %s", self.camera, type(error).__name__, error)
            return
        self.image = PreviewImage(jpeg, self._next_number(), capture_utc_ns)
