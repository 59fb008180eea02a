"""Fetches the main stream's frames from the capture worker of a camera with a sub-stream."""

from __future__ import annotations

import contextlib
import time

from edgesdk.capture import CaptureSupervisor
from edgesdk.capture.demand import DetailRequest, FrameTag
from edgesdk.core.ring import Bell, RingReader
from edgesdk.errors import RingError, RingStale, UsageError
from edgesdk.graph.frames import FrameView
from edgesdk.graph.reduced_frames import ReducedFrame
from edgesdk.runtime.pipeline.frame_views import view_of


class DetailRequests:
    """Holds the open requests of one *camera*. Owned by the dispatcher.

    Attributes:
        reader: The reader of the ring with the answers, once there has been a request.
    """

    def __init__(self, supervisor: CaptureSupervisor, camera: str, max_pixels: int) -> None:
        self.reader: RingReader | None = None
        self._supervisor = supervisor
        self._camera = camera
        self._max_pixels = max_pixels
        self._bell: Bell | None = None
        self._open: dict[int, tuple[ReducedFrame, int]] = {}  # with its time limit, by sequence

    @property
    def are_open(self) -> bool:
        return bool(self._open)

    def send(self, request: DetailRequest, frame: ReducedFrame, timeout_ns: int) -> None:
        """Asks the worker. A later :meth:`poll` settles *frame*, after *timeout_ns* at most."""
        is_sent = False
        with contextlib.suppress(RingError, UsageError):  # the worker or the supervisor has ended
            if self.reader is None and self._bell is not None:
                self.reader = RingReader(
                    self._supervisor.detail_ring(self._camera), bell=self._bell
                )
            is_sent = self._supervisor.request_detail(self._camera, request)
        self._open[request.sequence] = frame, time.monotonic_ns() + timeout_ns * is_sent

    def poll(self, now_ns: int, bell: Bell) -> None:
        """Settles the frames that were answered or have waited long enough. The ring signals
        *bell*."""
        self._bell = bell
        for sequence, detail in self._answers():
            if sequence in self._open:
                self._open.pop(sequence)[0].settle(detail)

        for sequence, (frame, until_ns) in list(self._open.items()):
            if now_ns >= until_ns:
                del self._open[sequence]
                self._close_reader()  # a new worker may have made a new ring
                frame.settle(None)

    def close(self) -> None:
        """Makes the next poll settle all open requests, and sends no more. Idempotent."""
        self._close_reader()
        self._camera = ""  # the name may come to belong to another camera
        self._open = {sequence: (frame, 0) for sequence, (frame, _) in self._open.items()}

    def _answers(self) -> list[tuple[int, FrameView]]:
        answers = []
        while self.reader is not None and self._open:
            try:
                frames = self.reader.take(1)
            except RingStale:
                self._reopen()
                continue
            if not frames:
                break
            frames[0].detach()
            sequence = FrameTag.read(frames[0].data).sequence
            answers.append((sequence, view_of(frames[0], self._max_pixels)))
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
