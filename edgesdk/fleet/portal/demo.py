"""Serves the demo portal's cameras over HTTP: synthetic scenes and one street video."""

from __future__ import annotations

import asyncio
import json
import threading
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple, Protocol

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from edgesdk.fleet.portal.demo_scene import FPS, HEIGHT, WIDTH, DrawnScene
from edgesdk.fleet.portal.lists.reader import CameraList, read_camera_list
from edgesdk.support.web.server import HttpServer

__all__ = ["DemoCameras"]

_BOUNDARY = b"demo"


class _Site(NamedTuple):
    name: str
    place: str
    country: str
    lat: float
    lon: float
    tags: str


_DRAWN_SITES = (
    _Site("State Street", "Lafayette", "United States", 40.4187, -86.8920, "traffic people"),
    _Site("Alexanderplatz", "Berlin", "Germany", 52.5219, 13.4132, "traffic people"),
    _Site("Avenida Paulista", "São Paulo", "Brazil", -23.5614, -46.6559, "traffic people"),
    _Site("Shibuya", "Tokyo", "Japan", 35.6595, 139.7005, "traffic people"),
    _Site("Kenyatta Avenue", "Nairobi", "Kenya", -1.2846, 36.8172, "traffic people"),
    _Site("Queen Street", "Auckland", "New Zealand", -36.8485, 174.7633, "traffic people"),
    _Site("Marine Drive", "Mumbai", "India", 18.9430, 72.8230, "traffic people"),
    _Site("Granville Street", "Vancouver", "Canada", 49.2790, -123.1210, "traffic people"),
    _Site("Port entrance", "Bergen", "Norway", 60.3950, 5.3180, "harbour weather"),
    _Site("Old harbour", "Cape Town", "South Africa", -33.9050, 18.4210, "harbour weather"),
    _Site("Ferry pier", "Valparaíso", "Chile", -33.0350, -71.6270, "harbour weather"),
)
_FILMED_SITE = _Site(
    "Filmed street", "Austin", "United States", 30.2711, -97.7437, "traffic people filmed"
)


class _Scene(Protocol):
    def jpeg(self, frame: int) -> bytes: ...


class _FilmedScene:
    """Plays a video in a loop."""

    def __init__(self, video: Path) -> None:
        import av
        import cv2

        with av.open(str(video)) as container:
            video_fps = float(container.streams.video[0].average_rate or 25)
            images = [frame.to_ndarray(format="bgr24") for frame in container.decode(video=0)]
        step = video_fps / FPS
        sampled_images = [images[int(i * step)] for i in range(int(len(images) / step))]
        self._frames = [cv2.imencode(".jpg", image)[1].tobytes() for image in sampled_images]

    def jpeg(self, frame: int) -> bytes:
        return self._frames[frame % len(self._frames)]


class DemoCameras:
    """Serves cameras on loopback: ``/NAME.jpg`` is a snapshot and ``/NAME.mjpg`` a stream."""

    def __init__(self) -> None:
        self._scenes: dict[str, _Scene] = {
            str(index): DrawnScene(site.place, site.lon, index, harbour="harbour" in site.tags)
            for index, site in enumerate(_DRAWN_SITES)
        }
        self._sites = list(_DRAWN_SITES)
        self._drawing = ThreadPoolExecutor(1, thread_name_prefix="demo")
        self._ended = threading.Event()
        routes = [Route("/{name}.jpg", self._snapshot), Route("/{name}.mjpg", self._stream)]
        self._server = HttpServer(Starlette(routes=routes), "127.0.0.1:0")
        self._draw_cached = lru_cache(4 * len(_DRAWN_SITES))(self._draw)

    def start(self) -> None:
        self._server.start()

    def close(self) -> None:
        self._ended.set()
        self._server.close()
        self._drawing.shutdown(wait=False, cancel_futures=True)

    def add_video(self, video: Path) -> None:
        """Adds a camera that plays *video* in a loop."""
        self._scenes[str(len(_DRAWN_SITES))] = _FilmedScene(video)
        self._sites.append(_FILMED_SITE)

    def camera_list(self) -> CameraList:
        """Returns the cameras as a list to import. The server must be running."""
        rows = [
            {
                "name": site.name,
                "place": site.place,
                "country": site.country,
                "lat": site.lat,
                "lon": site.lon,
                "key": key,
                "tags": ["demo", *site.tags.split()],
                "width": WIDTH,
                "height": HEIGHT,
                "fps": FPS,
                "url": f"{self._server.url}/{key}.mjpg",
                "snapshot_url": f"{self._server.url}/{key}.jpg",
            }
            for key, site in zip(self._scenes, self._sites, strict=True)
        ]
        return read_camera_list(json.dumps(rows).encode(), local=True)

    def _draw(self, name: str, frame: int) -> bytes:
        return self._scenes[name].jpeg(frame)

    async def _render(self, name: str) -> bytes:
        loop = asyncio.get_running_loop()
        frame = int(time.time() * FPS)
        return await loop.run_in_executor(self._drawing, self._draw_cached, name, frame)

    async def _snapshot(self, request: Request) -> Response:
        name = request.path_params["name"]
        if name not in self._scenes:
            return Response(status_code=404)
        return Response(await self._render(name), media_type="image/jpeg")

    async def _stream(self, request: Request) -> Response:
        name = request.path_params["name"]
        if name not in self._scenes:
            return Response(status_code=404)

        async def parts() -> AsyncIterator[bytes]:
            while not self._ended.is_set():
                jpeg = await self._render(name)
                head = b"--%s\r\nContent-Type: image/jpeg\r\nContent-Length: %d\r\n\r\n"
                yield head % (_BOUNDARY, len(jpeg)) + jpeg + b"\r\n"
                await asyncio.sleep(1 / FPS - time.time() % (1 / FPS))  # until the next frame

        media_type = f"multipart/x-mixed-replace; boundary={_BOUNDARY.decode()}"
        return StreamingResponse(parts(), media_type=media_type)
