"""Live camera previews, rendered only while there are viewers.

Each watched camera has one task that renders images for all its viewers. A slow viewer gets the
latest image and skips those in between. Everything runs in the event loop's thread, except drawing,
which has its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from edgesdk.node.web.drawing import draw, placeholder
from edgesdk.support.snapshot import NodeView, PreviewFrame

_log = logging.getLogger("edgesdk.node.web")

_VIEWERS = 16
_PERIOD_S = 1 / 15
_REPEAT_S = 2.0
_STUCK_S = 10.0
_LINGER_S = 3.0
_FIRST_S = 1.5  # wait this long for a streaming camera's first frame
_BOUNDARY = b"edgesdk-picture"
_SMALL, _LARGE = 960, 1920  # pixels wide, at most


_Key = tuple[str, int, bool]  # camera, width, and whether regions are drawn


class TooManyViewers(Exception):
    pass


class PreviewHub:
    def __init__(self, view: NodeView) -> None:
        self._view = view
        self._previews: dict[_Key, _CameraPreview] = {}
        self._lingering: dict[_Key, asyncio.TimerHandle] = {}
        self._viewers = 0
        self._drawing = ThreadPoolExecutor(1, thread_name_prefix="preview")

    def stream(self, camera: str, *, large: bool = False, regions: bool = False) -> Response:
        """Returns an MJPEG response for *camera*. Raises TooManyViewers.

        large: use full-screen resolution.
        regions: draw the detectors' regions.
        """
        if self._viewers >= _VIEWERS:
            raise TooManyViewers(f"{_VIEWERS} viewers are connected already, which is the limit")
        self._viewers += 1
        return _MjpegResponse(self, self._join(camera, large, regions))

    def leave(self, preview: _CameraPreview) -> None:
        """Removes the viewer of a stream."""
        self._viewers -= 1
        self._part(preview)

    async def snapshot(self, camera: str, *, large: bool = False, regions: bool = False) -> bytes:
        """Returns the latest JPEG, or empty bytes if none arrives within two seconds.

        Rendering continues briefly afterwards, for clients that poll.
        """
        preview = self._join(camera, large, regions)
        try:
            return (await preview.next(0))[1]
        finally:
            before = self._lingering.pop(preview.key, None)
            if before is not None:
                before.cancel()
                self._part(preview)
            loop = asyncio.get_running_loop()
            self._lingering[preview.key] = loop.call_later(_LINGER_S, self._linger_no_more, preview)

    def end(self) -> None:
        """Ends all streams. Called in the event loop's thread."""
        for handle in self._lingering.values():
            handle.cancel()
        self._lingering.clear()
        for preview in list(self._previews.values()):
            preview.end()

    def close(self) -> None:
        self._drawing.shutdown(wait=False, cancel_futures=True)

    def _join(self, camera: str, large: bool, regions: bool) -> _CameraPreview:
        key = camera, _LARGE if large else _SMALL, regions
        preview = self._previews.get(key)
        if preview is None:
            preview = self._previews[key] = _CameraPreview(self._view, key, self._drawing)
        preview.viewers += 1
        return preview

    def _part(self, preview: _CameraPreview) -> None:
        preview.viewers -= 1
        if not preview.viewers:
            preview.end()
            self._previews.pop(preview.key, None)

    def _linger_no_more(self, preview: _CameraPreview) -> None:
        del self._lingering[preview.key]
        self._part(preview)


class _CameraPreview:
    """The latest image of one camera, shared by all its viewers."""

    def __init__(self, view: NodeView, key: _Key, drawing: ThreadPoolExecutor) -> None:
        self.key = key
        self.camera, self._width, self._regions = key
        self.viewers = 0
        self.ended = False
        self.newest = b""
        self._view = view
        self._drawing = drawing
        self._number = 0
        self._changed = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(self._make())

    async def next(self, after: int) -> tuple[int, bytes]:
        """Returns the latest image and its number, once that exceeds *after* or the wait times
        out.
        """
        if self._number <= after and not self.ended:
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._changed.wait(), _REPEAT_S)
        return self._number, self.newest

    def end(self) -> None:
        self.ended = True
        self._task.cancel()
        self._announce()

    def _announce(self) -> None:
        self._number += 1
        self._changed.set()
        self._changed = asyncio.Event()

    async def _make(self) -> None:
        preview = self._view.preview(self.camera)
        try:
            last_frame: weakref.ref[PreviewFrame] | None = None
            last_state = ""
            first = asyncio.get_running_loop().time() + _FIRST_S
            while True:
                frame = preview.latest()
                if frame is None:
                    state = self._view.snapshot().cameras[self.camera].state
                    is_frame_expected = (
                        state == "streaming" and asyncio.get_running_loop().time() < first
                    )
                    if last_frame is None and state != last_state and not is_frame_expected:
                        last_state = state
                        await self._show(partial(placeholder, state))
                elif last_frame is None or last_frame() is not frame:
                    last_frame = weakref.ref(frame)
                    await self._show(partial(draw, frame, self._width, regions=self._regions))
                del frame  # it may hold a slot of the ring
                await asyncio.sleep(_PERIOD_S)
        finally:
            preview.close()
            self.ended = True
            self._announce()

    async def _show(self, make: Callable[[], bytes]) -> None:
        loop = asyncio.get_running_loop()
        try:
            self.newest = await loop.run_in_executor(self._drawing, make)
        except Exception as error:  # one bad frame must not end the preview
            _log.warning("preview of %s: %s: %s", self.camera, type(error).__name__, error)
            return
        self._announce()


class _MjpegResponse(Response):
    media_type = f"multipart/x-mixed-replace; boundary={_BOUNDARY.decode()}"

    def __init__(self, hub: PreviewHub, preview: _CameraPreview) -> None:
        super().__init__(media_type=self.media_type)
        del self.headers["content-length"]
        self._hub = hub
        self._preview = preview

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        preview = self._preview
        disconnected = asyncio.ensure_future(_wait_for_disconnect(receive))
        try:
            await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
            number = 0
            while scope["method"] == "GET" and not preview.ended and not disconnected.done():
                number, jpeg = await preview.next(number)
                if jpeg:
                    part = {"type": "http.response.body", "body": _part(jpeg), "more_body": True}
                    await asyncio.wait_for(send(part), _STUCK_S)
            if not disconnected.done():
                await send({"type": "http.response.body", "body": b"", "more_body": False})
        except (asyncio.TimeoutError, OSError):
            return
        finally:
            disconnected.cancel()
            self._hub.leave(preview)


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


def _part(jpeg: bytes) -> bytes:
    head = b"--%s\r\nContent-Type: image/jpeg\r\nContent-Length: %d\r\n\r\n"
    return head % (_BOUNDARY, len(jpeg)) + jpeg + b"\r\n"
