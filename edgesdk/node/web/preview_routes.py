"""HTTP routes for live previews: one camera's image or stream, and the images of all cameras."""

from __future__ import annotations

import asyncio
import secrets
import time

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from edgesdk.node.web.preview import (
    PERIOD_S,
    CameraPreview,
    PreviewHub,
    PreviewUpdate,
    TooManyViewers,
)
from edgesdk.support.images.preview import PreviewStyle
from edgesdk.support.records import encode
from edgesdk.support.time_units import SECOND

_REPEAT_S = 2.0
_STUCK_S = 10.0
_MJPEG_BOUNDARY = b"edgesdk-picture"


def preview_routes(hub: PreviewHub) -> list[Route]:
    """Returns ``/preview/NAME.KIND`` and ``/previews``."""

    async def preview(request: Request) -> Response:
        """Returns a live preview of a camera with its detections drawn in. ``kind`` is ``jpg`` for
        one image or ``mjpg`` for an MJPEG stream. ``size=large`` selects the larger size, and
        ``regions=1`` also draws the inference regions. The status is 404 for an unknown camera, and
        503 before the first frame or when there are too many viewers. A camera that a peer runs
        has the ``key`` that ``/cluster/cameras`` gives it.
        """
        name = request.path_params["name"]
        kind = request.path_params["kind"]
        if name not in hub.cameras() or kind not in ("mjpg", "jpg"):
            return PlainTextResponse(f"there is no camera {name!r}\n", 404)

        if kind == "mjpg":
            try:
                return _MjpegResponse(hub, hub.join_stream(name, _style_of(request)))
            except TooManyViewers as error:
                return PlainTextResponse(f"{error}\n", 503, headers={"Retry-After": "10"})

        image = await hub.snapshot(name, _style_of(request))
        if image is None:
            return PlainTextResponse("no frame has been received yet\n", 503)
        return Response(image.jpeg, media_type="image/jpeg")

    async def previews(request: Request) -> Response:
        """Returns the live previews of all cameras, or of each ``camera=NAME``, at once and as
        ``multipart/form-data``. The field ``index`` is JSON with a ``cursor`` and a list of
        ``cameras``, each with its ``name`` and the ``age`` of its image in seconds (null for a
        placeholder). The JPEG of each is in the field named by its position in that list. With
        ``cursor=CURSOR`` of the previous response, unchanged JPEGs are left out. ``size=large`` and
        ``regions=1`` apply as for a single preview. ``shapes=0`` leaves out the lines and zones.
        """
        cameras = dict.fromkeys(request.query_params.getlist("camera") or hub.cameras())
        cursor = request.query_params.get("cursor", "")
        return _form_response(await hub.update(cameras, _style_of(request), cursor))

    return [Route("/preview/{name}.{kind}", preview), Route("/previews", previews)]


def _style_of(request: Request) -> PreviewStyle:
    query = request.query_params
    return PreviewStyle(
        large=query.get("size") == "large",
        regions=query.get("regions") == "1",
        shapes=query.get("shapes") != "0",
    )


def _form_response(update: PreviewUpdate) -> Response:
    cameras = []
    parts = []
    for position, (name, image) in enumerate(update.images.items()):
        age_s = None
        if image.capture_utc_ns is not None:
            age_s = round(max(0, time.time_ns() - image.capture_utc_ns) / SECOND, 1)
        cameras.append({"name": name, "age": age_s})
        if name in update.new:
            field = f'name="{position}"; filename="{position}.jpg"\r\nContent-Type: image/jpeg'
            parts.append((field, image.jpeg))
    parts.append(('name="index"', encode({"cursor": update.cursor, "cameras": cameras})))

    boundary = secrets.token_hex(16)
    chunks = []
    for field, content in parts:
        head = f"--{boundary}\r\nContent-Disposition: form-data; {field}\r\n\r\n"
        chunks += [head.encode(), content, b"\r\n"]
    chunks.append(f"--{boundary}--\r\n".encode())
    return Response(b"".join(chunks), media_type=f"multipart/form-data; boundary={boundary}")


class _MjpegResponse(Response):
    media_type = f"multipart/x-mixed-replace; boundary={_MJPEG_BOUNDARY.decode()}"

    def __init__(self, hub: PreviewHub, preview: CameraPreview) -> None:
        super().__init__(media_type=self.media_type)
        del self.headers["content-length"]
        self._hub = hub
        self._preview = preview

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        disconnected = asyncio.ensure_future(_wait_for_disconnect(receive))
        try:
            await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
            if scope["method"] == "GET":
                await self._send_images(send, disconnected)
            if not disconnected.done():
                await send({"type": "http.response.body", "body": b"", "more_body": False})
        except (asyncio.TimeoutError, OSError):
            return
        finally:
            disconnected.cancel()
            self._hub.leave_stream(self._preview)

    async def _send_images(self, send: Send, disconnected: asyncio.Future[None]) -> None:
        sent_image = None
        repeat_at_s = 0.0
        while not self._preview.ended and not disconnected.done():
            await self._preview.refresh()
            image = self._preview.image
            # Browsers show a part only once the next one has begun.
            if image is not None and (image is not sent_image or time.monotonic() >= repeat_at_s):
                message = {"type": "http.response.body", "body": _mjpeg_part(image.jpeg)}
                await asyncio.wait_for(send({**message, "more_body": True}), _STUCK_S)
                sent_image = image
                repeat_at_s = time.monotonic() + _REPEAT_S
            await asyncio.sleep(PERIOD_S)


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


def _mjpeg_part(jpeg: bytes) -> bytes:
    head = b"--%s\r\nContent-Type: image/jpeg\r\nContent-Length: %d\r\n\r\n"
    return head % (_MJPEG_BOUNDARY, len(jpeg)) + jpeg + b"\r\n"
