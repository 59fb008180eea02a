"""Fetches the main stream's frames from the capture worker of a camera with a sub-stream.

Such a camera is analysed on the sub-stream's small frames. A stage that needs more resolution
requests a frame's *detail*, the matching frame of the main stream, which arrives in a second ring.
"""

from __future__ import annotations

import contextlib
import time
from typing import NamedTuple

from edgesdk.capture import CaptureSupervisor
from edgesdk.capture.demand import DetailRequest, FrameTag
from edgesdk.core.ring import Bell, RingReader
from edgesdk.errors import RingError, RingStale, UsageError
from edgesdk.graph.frames import FrameView
from edgesdk.graph.reduced_frames import ReducedFrame
from edgesdk.runtime.pipeline.frame_views import view_of


class _OpenRequest(NamedTuple):
    frame: ReducedFrame
    expires_ns: int


class DetailRequests:
    """Holds the open requests of one *camera*. Owned by the dispatcher.

    Each request's frame is "settled" once: with its detail, or with None if that does not arrive.

    Attributes:
        reader: The reader of the ring with the answers, once there has been a request.
    """

    def __init__(self, supervisor: CaptureSupervisor, camera: str, max_pixels: int) -> None:
        self.reader: RingReader | None = None
        self._supervisor = supervisor
        self._camera = camera
        self._max_pixels = max_pixels
        self._bell: Bell | None = None
        self._open_requests: dict[int, _OpenRequest] = {}  # by the frame's sequence number

    @property
    def are_open(self) -> bool:
        return bool(self._open_requests)

    def send(self, request: DetailRequest, frame: ReducedFrame, timeout_ns: int) -> None:
        """Asks the worker. A later :meth:`poll` settles *frame*, after *timeout_ns* at most."""
        is_sent = False
        with contextlib.suppress(RingError, UsageError):  # the worker or the supervisor has ended
            if self.reader is None and self._bell is not None:
                self.reader = RingReader(
                    self._supervisor.detail_ring(self._camera), bell=self._bell
                )
            is_sent = self._supervisor.request_detail(self._camera, request)

        wait_ns = timeout_ns if is_sent else 0
        self._open_requests[request.sequence] = _OpenRequest(frame, time.monotonic_ns() + wait_ns)

    def poll(self, now_ns: int, bell: Bell) -> None:
        """Settles the frames that were answered or have waited long enough.

        The ring signals new answers with *bell*.
        """
        self._bell = bell
        for sequence, detail in self._read_answers():
            if sequence in self._open_requests:
                self._open_requests.pop(sequence).frame.settle(detail)

        for sequence, request in list(self._open_requests.items()):
            if now_ns >= request.expires_ns:
                del self._open_requests[sequence]
                self._close_reader()  # a new worker may have made a new ring
                request.frame.settle(None)

    def close(self) -> None:
        """Makes the next poll settle all open requests, and sends no more. Idempotent."""
        self._close_reader()
        self._camera = ""  # the name may come to belong to another camera
        self._open_requests = {
            sequence: request._replace(expires_ns=0)
            for sequence, request in self._open_requests.items()
        }

    def _read_answers(self) -> list[tuple[int, FrameView]]:
        """Copies the waiting answers out of the ring, each with the sequence number it is for."""
        answers = []
        while self.reader is not None and self._open_requests:
            try:
                frames = self.reader.take(1)
            except RingStale:
                self._reopen()
                continue
            if not frames:
                break

            frame = frames[0]
            frame.detach()
            sequence = FrameTag.read(frame.data).sequence
            answers.append((sequence, view_of(frame, self._max_pixels)))
        return answers

    def _reopen(self) -> None:
        assert self.reader is not None
        try:
            self.reader.reopen(timeout=0)
        except RingError:
            self._close_reader()

    def _close_reader(self) -> None:
        if self.reader is not None:
            self.reader.close()
            self.reader = None
