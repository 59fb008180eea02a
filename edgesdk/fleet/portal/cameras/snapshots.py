"""Camera snapshots, fetched on demand and once a day as a health check."""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

from edgesdk.errors import CaptureError, EdgeError, PortalError
from edgesdk.fleet.portal.cameras.fetch import fetch_jpeg, with_option
from edgesdk.fleet.portal.cameras.store import Cameras
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.child import Child, ChildFailure, ChildTimeout

__all__ = ["Snapshots"]

_FRESH_S = 60.0
_CACHE_BYTES = 64 << 20
_WORKERS = 6
_VIDEO_S = 15.0  # the timeout for the first frame of a video
_PERIOD_S = 1.0
_CHECKS_PER_PERIOD = 3  # the most scheduled health checks


class Snapshots:
    """Fetches snapshots, caches them for a minute, and records each camera's health.
    Thread-safe.
    """

    def __init__(self, cameras: Cameras) -> None:
        self._cameras = cameras
        self._cache: OrderedDict[tuple[int, str], tuple[float, bytes]] = OrderedDict()
        self._lock = threading.Lock()
        self._host_locks: dict[str, threading.Lock] = {}
        self._decoder_slots = threading.Semaphore(2)
        self._checkers = ThreadPoolExecutor(_WORKERS, thread_name_prefix="health")
        self._loop = BackgroundLoop(
            "camera checks", self._check_due_cameras, 0.0, on_stop=self._checkers.shutdown
        )

    def start(self) -> None:
        """Starts checking each camera once a day, and failed cameras more often."""
        self._loop.start()

    def close(self) -> None:
        self._loop.stop()

    def jpeg(self, camera: int) -> bytes:
        """Returns a JPEG from *camera* that is at most a minute old. May block for seconds.

        Raises PortalError if the camera does not exist or may not be opened, and CaptureError if it
        delivers no frame.
        """
        camera_addresses = self._cameras.addresses([camera]).get(camera)
        if camera_addresses is None:
            raise PortalError(f"there is no camera {camera}", status=404)
        uri, snapshot, trusted = camera_addresses
        address = snapshot or uri
        cached = self._fresh_snapshot(camera, address)
        if cached:
            return cached

        def record_check(cause: str = "") -> None:
            # An import may have corrected the address meanwhile.
            if self._cameras.addresses([camera]).get(camera) == camera_addresses:
                self._cameras.record_check(camera, cause)

        # A camera's web server handles one request at a time.
        with self._lock:
            host = urlsplit(address).netloc.rpartition("@")[2]
            host_lock = self._host_locks.setdefault(host, threading.Lock())
        with host_lock:
            cached = self._fresh_snapshot(camera, address)
            if cached:
                return cached
            try:
                data = self._fetch(address, trusted=trusted)
            except EdgeError as error:
                record_check(str(error))
                raise

        record_check()
        with self._lock:
            self._cache[camera, address] = time.monotonic(), data
            while sum(len(data) for _, data in self._cache.values()) > _CACHE_BYTES:
                self._cache.popitem(last=False)
        return data

    def _fresh_snapshot(self, camera: int, address: str) -> bytes:
        with self._lock:
            fetched_s, data = self._cache.get((camera, address), (0.0, b""))
        return data if time.monotonic() < fetched_s + _FRESH_S else b""

    def _fetch(self, address: str, *, trusted: bool) -> bytes:
        if address.startswith(("http://", "https://")):
            try:
                return fetch_jpeg(address, trusted=trusted)
            except CaptureError as error:
                if error.cause != "no jpeg":
                    raise
        with self._decoder_slots:
            return _first_frame(address if trusted else with_option(address, "private=0"))

    def _check_due_cameras(self) -> None:
        end_s = loop_time() + _PERIOD_S
        list(self._checkers.map(self._check_camera, self._cameras.due(_CHECKS_PER_PERIOD)))
        self._loop.sleep(end_s - loop_time())

    def _check_camera(self, camera: int) -> None:
        if not self._loop.is_stopped:
            try:
                self.jpeg(camera)
            except EdgeError:
                pass  # already recorded
            except Exception as error:
                self._cameras.record_check(camera, type(error).__name__)


def _first_frame(address: str) -> bytes:
    """Returns a video's first frame as a JPEG. It is decoded in a separate process, because
    malicious data may crash a decoder.
    """
    child = Child("edgesdk.fleet.portal.cameras.first_frame:reply", {"OPENCV_FOR_THREADS_NUM": "1"})
    try:
        return child.call(address.encode(), _VIDEO_S)
    except ChildTimeout:
        raise CaptureError(f"no frame within {_VIDEO_S:g} s") from None
    except ChildFailure as failure:
        raise CaptureError(f"{failure!s:.200}") from None
