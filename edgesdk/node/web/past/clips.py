"""HTTP routes for playback and clip downloads."""

from __future__ import annotations

import logging
import re
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route
from starlette.types import Send

from edgesdk.errors import EdgeError, HistoryError
from edgesdk.node.web.past.requests import ask_node, posted, reporting, time_ms
from edgesdk.node.web.routing import json_response
from edgesdk.support.web.views import HistoryView

if TYPE_CHECKING:
    from edgesdk.history.operation_body import ClipChunk

_log = logging.getLogger("edgesdk.node.web")

# The first part is small, so that a player can begin.
_FIRST_BYTES = 512 << 10
_PART_BYTES = 4 << 20
_RANGE = re.compile(r"bytes=([0-9]{0,18})-([0-9]{0,18})")


class _ClipResponse(StreamingResponse):
    """Breaks off without a traceback if the clip's node stops, or the clip expires."""

    async def stream_response(self, send: Send) -> None:
        try:
            await super().stream_response(send)
        except (EdgeError, msgspec.MsgspecError) as error:
            _log.warning("a clip was not sent completely: %s", error)


def clip_routes(history: HistoryView) -> list[Route]:
    """Returns the routes that cut and serve clips of *history* and of its peers."""

    @reporting
    async def cut(request: Request) -> Response:
        """Prepares a clip and returns its ``id``, or null if there is no video. The JSON body has
        ``camera`` and ``at`` (milliseconds since the Unix epoch). With ``until``, it is an export
        of up to an hour, and ``boxes`` draws the detections in. Otherwise it is a short clip for
        playback, in H.264 or one of ``codecs``, and the next one is at ``next_ms`` with ``seek``
        false. ``marks`` pairs seconds in the clip with capture times. ``node=`` names a peer.
        """
        body = msgspec.json.decode(await posted(request), type=dict[str, Any])
        operation = "export" if "until" in body else "playback"
        return json_response(await ask_node(history, request, operation, **body))

    @reporting
    async def clip(request: Request) -> Response:
        """Returns a prepared clip as MP4, and supports range requests. The status is 404 ten
        minutes after its last use, and once its video is deleted. ``name=`` makes it a download of
        that name, and ``node=`` names a peer.
        """

        async def read(offset: int, length: int) -> ClipChunk | None:
            body = {**request.path_params, "offset": offset, "length": length}
            part: ClipChunk | None = await ask_node(history, request, "read", **body)
            return part

        async def parts(offset: int, end: int) -> AsyncIterator[bytes]:
            chunk_bytes = _FIRST_BYTES
            while offset < end and request.method != "HEAD":
                part = await read(offset, min(chunk_bytes, end - offset))
                if part is None or not part.data:
                    raise HistoryError("it has expired")
                yield part.data[: end - offset]
                offset += len(part.data)
                chunk_bytes = _PART_BYTES

        probe = await read(0, 0)
        if probe is None:
            return PlainTextResponse("the clip has expired; request it again\n", 404)

        requested_range = byte_range(request.headers.get("range", ""), probe.size)
        start, end = requested_range or (0, probe.size)
        if start >= end:
            return Response(status_code=416, headers={"Content-Range": f"bytes */{probe.size}"})

        headers = {"Accept-Ranges": "bytes", "Content-Length": str(end - start)}
        if requested_range:
            headers["Content-Range"] = f"bytes {start}-{end - 1}/{probe.size}"
        if name := re.sub(r"[^A-Za-z0-9._-]", "_", request.query_params.get("name", "")[:150]):
            headers["Content-Disposition"] = f'attachment; filename="{name}"'
        return _ClipResponse(
            parts(start, end), 206 if requested_range else 200, headers, "video/mp4"
        )

    @reporting
    async def boxes(request: Request) -> Response:
        """Returns the boxes from ``from=`` to ``to=`` (milliseconds since the Unix epoch, at most
        two minutes apart), by application: pairs of a capture time and that frame's boxes, each
        with x1, y1, x2, y2 in fractions of the frame, class, score and track id. ``node=`` names a
        peer.
        """
        span = {"at": time_ms(request, "from"), "until": time_ms(request, "to")}
        return json_response(
            await ask_node(history, request, "overlay", **request.path_params, **span)
        )

    @reporting
    async def step(request: Request) -> Response:
        """Returns the time of the frame at which a step from ``from=`` to ``to=`` ends, all in
        milliseconds since the Unix epoch, or null if there is no video. A step into a gap ends on
        its other side. ``node=`` names a peer.
        """
        from_ms, to_ms = time_ms(request, "from"), time_ms(request, "to")
        if from_ms is None or to_ms is None:
            return PlainTextResponse("expected from= and to= in milliseconds\n", 400)
        node, camera = request.query_params.get("node", ""), request.path_params["camera"]
        return json_response(await run_in_threadpool(history.step, node, camera, from_ms, to_ms))

    return [
        Route("/past/clips", cut, methods=["POST"]),
        Route("/past/{camera}/clips/{clip}.mp4", clip),
        Route("/past/{camera}/boxes", boxes),
        Route("/past/{camera}/step", step),
    ]


def byte_range(header: str, size: int) -> tuple[int, int] | None:
    """Returns start and end of a ``Range`` *header* (RFC 9110, section 14.1.2).

    They are equal if the range is outside *size* bytes. Returns None for a header that is to be
    ignored: an invalid one, or one with several ranges.
    """
    match = _RANGE.fullmatch(header.strip())
    if match is None or not any(match.groups()):
        return None
    first, last = match.groups()
    if not first:
        return max(0, size - int(last)), size
    if last and int(last) < int(first):
        return None
    end = min(int(last) + 1, size) if last else size
    return min(int(first), size), end
