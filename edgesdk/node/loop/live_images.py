"""Feeds the frames of a program's own camera to a ``ring:`` source."""

from __future__ import annotations

import itertools
import re
import secrets
import shutil
import sys
import threading
import time
from collections import deque
from collections.abc import Generator, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.demand import ring_slots
from edgesdk.capture.source import LOOP_RING_PREFIX
from edgesdk.core.ring import FrameProperties, RingWriter
from edgesdk.errors import CaptureError, RingBusy, RingError
from edgesdk.node.loop.array_format import ArrayFormat
from edgesdk.node.loop.images import STOP_S
from edgesdk.node.loop.private_node import CAMERA
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.runtime import Node

_RING_NAME = re.compile(LOOP_RING_PREFIX + "[0-9a-f]{16}")
_SHM = Path("/dev/shm")  # noqa: S108
_SLOTS = 6  # of which the analysis may hold four
_AMPLE_RINGS = 4  # a ring gets all its slots if this many like it would fit
_HEADER_BYTES = 100_000  # at most, with the padding of the slots
_RELEASE_S = 5.0  # for the analysis to finish the frames of a replaced ring
_RATE_FRAMES = 32
_POLL_S = 0.001

# Two rings that are allocated at the same time can both fail, although one would fit.
_allocation_lock = threading.Lock()


class LiveFeeder:
    """Reads *images* as they come, on a thread of its own, and stamps each with its arrival time.

    It does not wait for the analysis, so frames never age in the buffers of a camera's driver.

    Attributes:
        uri: The source that reads the frames.
        error: What ended the stream early, or None.
    """

    def __init__(self, images: Iterable[Any], array_format: ArrayFormat | None = None) -> None:
        self._ring = f"{LOOP_RING_PREFIX}{secrets.token_hex(8)}"
        self.uri = f"ring:{self._ring}"
        self.error: BaseException | None = None
        self._images = images
        self._array_format = array_format or ArrayFormat()
        self._arrivals_ns: deque[int] = deque(maxlen=_RATE_FRAMES)
        self._last_sequence = 0
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._writer: RingWriter | None = None
        self._slots = 0
        self._slot_bytes = 0
        self._writer_lock = threading.Lock()

    def start(self, node: Node) -> None:
        """Begins to read for *node*, which runs, and ends its camera after the last frame."""
        _remove_abandoned_rings()
        thread = threading.Thread(target=self._run, args=(node,), name="images", daemon=True)
        thread.start()
        self._thread = thread

    def close(self) -> None:
        """Stops reading. A generator is closed, but one that is blocked only once it yields."""
        self._stopping.set()
        with self._writer_lock:
            if self._writer is not None:
                self._writer.close()
                self._writer = None
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(STOP_S)

    def _run(self, node: Node) -> None:
        try:
            self._publish_all(node)
        except BaseException as error:
            self.error = error

        if self._stopping.is_set():
            return

        # Frames that no sampler picks do not wake the node, unless the camera is watched.
        feed = node.feeds[CAMERA]
        node.dispatcher.post([partial(feed.watch, True)])
        self._wait_until_read(node)
        if not self._stopping.is_set():
            node.dispatcher.post([feed.finish])

    def _publish_all(self, node: Node) -> None:
        images = iter(self._images)
        try:
            for index, image in enumerate(images):
                arrival_ns = time.monotonic_ns()
                frame, properties = self._array_format.describe(image, f"frame {index}")
                self._publish(frame, properties, arrival_ns)
                if index == 0:  # the node counts lost frames only once it has opened the ring
                    self._wait_until_read(node)
                # The pause keeps an iterable that never waits from starving the analysis.
                if self._stopping.wait(_POLL_S):
                    return
        finally:
            if isinstance(images, Generator):
                images.close()

        if not self._arrivals_ns:
            raise CaptureError("the source is empty; expected at least one frame")

    def _publish(
        self, frame: NDArray[np.uint8], properties: FrameProperties, arrival_ns: int
    ) -> None:
        properties = replace(
            properties,
            capture_mono_ns=arrival_ns,
            capture_utc_ns=arrival_ns + time.time_ns() - time.monotonic_ns(),
            frame_rate=self._frame_rate(),
        )
        with self._writer_lock:
            while not self._stopping.is_set():
                with suppress(RingBusy):  # the ring's monitor holds the last slot for a moment
                    writer = self._writer_for(frame, properties)
                    self._last_sequence = writer.publish(frame, properties)
                    self._slot_bytes = max(self._slot_bytes, frame.nbytes)
                    self._arrivals_ns.append(arrival_ns)
                    return
                self._stopping.wait(_POLL_S)

    def _writer_for(self, frame: NDArray[np.uint8], properties: FrameProperties) -> RingWriter:
        """Returns a writer whose ring holds *frame*, or can grow to it. Raises RingError."""
        if self._writer is not None and frame.nbytes <= self._slot_bytes:
            return self._writer

        width = properties.width
        height = properties.height
        slots = _SLOTS
        if _AMPLE_RINGS * _SLOTS * frame.nbytes > _free_bytes():
            slots = ring_slots(_SLOTS, 0, frame.nbytes, width * height)
        needed_bytes = slots * frame.nbytes + _HEADER_BYTES

        if self._writer is not None:
            if slots == self._slots and needed_bytes <= _free_bytes():
                return self._writer
            self._release_ring(needed_bytes)

        with _allocation_lock:
            free_bytes = _free_bytes()
            if needed_bytes <= free_bytes:
                return self._replace_writer(slots, frame.nbytes)
        raise RingError(
            f"frames of {width}x{height} need {needed_bytes / 1e6:.0f} MB in {_SHM}, and only "
            f"{free_bytes / 1e6:.0f} MB are free; enlarge it (in a container: --shm-size=1g), or "
            "yield smaller frames"
        )

    def _release_ring(self, needed_bytes: int) -> None:
        """Gives up the ring's memory, and waits for *needed_bytes* to be free."""
        # The node keeps a segment until it has a successor, which another slot count forces.
        self._replace_writer(_SLOTS + 1, 1)

        give_up_at = time.monotonic() + _RELEASE_S
        while needed_bytes > _free_bytes() and time.monotonic() < give_up_at:
            if self._stopping.wait(_POLL_S):
                return

    def _replace_writer(self, slots: int, slot_bytes: int) -> RingWriter:
        if self._writer is not None:
            self._writer.close(unlink=False)  # so that the frames' numbers continue
            self._writer = None

        self._writer = RingWriter(self._ring, slot_bytes=slot_bytes, slots=slots)
        self._slots = slots
        self._slot_bytes = slot_bytes
        return self._writer

    def _frame_rate(self) -> float:
        """Returns the recent rate, or 0. The extremes are left out, since one may be a pause."""
        pairs = itertools.pairwise(self._arrivals_ns)
        intervals_ns = sorted(later - earlier for earlier, later in pairs)[1:-1]
        return len(intervals_ns) * SECOND / sum(intervals_ns) if intervals_ns else 0.0

    def _wait_until_read(self, node: Node) -> None:
        """A frame that no sampler picks is passed over, so its analysis cannot be awaited."""
        while not self._stopping.is_set():
            if node.feeds[CAMERA].read_sequence >= self._last_sequence:
                return
            self._stopping.wait(_POLL_S)


def _free_bytes() -> int:
    usage = shutil.disk_usage(_SHM)
    return usage.free if usage.total else sys.maxsize  # a tmpfs without a limit reports 0


def _remove_abandoned_rings() -> None:
    """Frees the shared memory of loops whose process was killed."""
    for file in _SHM.glob(f"*{LOOP_RING_PREFIX}*"):
        if match := _RING_NAME.search(file.name):
            with suppress(RingError):  # its writer is alive, or is another user
                RingWriter(match[0], slot_bytes=1).close()
