"""Monitors a ring that is written by an external process."""

from __future__ import annotations

import msgspec

from edgesdk.capture.status import CameraState, CameraStatus
from edgesdk.core.ring import RingMissing, RingReader
from edgesdk.errors import RingError

__all__ = ["RingMonitor"]

# Nothing signals that a writer has died or stalled. Opening a ring of 25 MB takes milliseconds.
POLL_SECONDS = 1.0
MIN_PAUSE_SECONDS = 0.2
RATE_SECONDS = 2.0


class RingMonitor:
    """Polls the state of a ring. Not thread-safe.

    The ring is opened and closed on each poll. A permanent reader would use one of the 32 reader
    entries, and would block a writer that waits for its frames to be taken.
    """

    def __init__(self, ring: str, timeout: float) -> None:
        self._ring, self._timeout = ring, timeout
        self._sequence = 0
        self._frames = 0
        self._changed_at: float | None = None
        self._rate_at, self._rate_from = 0.0, 0
        self._polled_at = self.next_poll = 0.0

    def hurry(self) -> None:
        """Brings the next poll forward, because the ring's state has probably changed."""
        self.next_poll = min(self.next_poll, self._polled_at + MIN_PAUSE_SECONDS)

    def poll(self, now: float, status: CameraStatus) -> CameraStatus:
        """Returns the status at *now* (monotonic seconds), given the one before."""
        if now < self.next_poll:
            return status
        pause = min(POLL_SECONDS, self._timeout / 2)
        # At multiples of the pause, so that all rings share one wake-up.
        self._polled_at, self.next_poll = now, (now // pause + 1) * pause
        try:
            with RingReader(self._ring) as reader:
                return self._read_status(reader, now, status)
        except RingMissing:
            return self._disconnected_status(
                status, f"ring {self._ring!r} does not exist; waiting for its writer"
            )
        except RingError as error:
            return self._disconnected_status(status, str(error))

    def _read_status(self, reader: RingReader, now: float, status: CameraStatus) -> CameraStatus:
        newest, quiet = reader.sequence, True
        if newest != self._sequence:
            # A writer that had to begin anew numbers from 1.
            self._frames += newest - self._sequence if newest > self._sequence else newest
            self._sequence, self._changed_at, quiet = newest, now, False
        if now - self._rate_at >= RATE_SECONDS:
            rate = (self._frames - self._rate_from) / (now - self._rate_at)
            status = msgspec.structs.replace(status, fps=round(rate, 2) if self._rate_at else 0.0)
            self._rate_at, self._rate_from = now, self._frames
        status = msgspec.structs.replace(
            status, frames=self._frames, sequence=newest or -1, incarnation=reader.epoch
        )
        if quiet and _has_ended(reader):
            return msgspec.structs.replace(
                status,
                state=CameraState.ENDED,
                reason="the ring's writer ended the stream",
                fps=0.0,
            )
        if not reader.writer_alive:
            return self._disconnected_status(
                status, f"the writer of ring {self._ring!r} is gone; waiting for it"
            )
        if self._changed_at is None:
            return self._disconnected_status(status, f"ring {self._ring!r} has no frame yet")
        if now - self._changed_at > self._timeout:
            return msgspec.structs.replace(
                status, state=CameraState.STALLED, reason=f"no frame for {self._timeout:g} s"
            )
        return msgspec.structs.replace(status, state=CameraState.STREAMING, reason=None)

    def _disconnected_status(self, status: CameraStatus, reason: str) -> CameraStatus:
        first = self._changed_at is None
        state = CameraState.CONNECTING if first else CameraState.RECONNECTING
        return msgspec.structs.replace(status, state=state, reason=reason, fps=0.0)


def _has_ended(reader: RingReader) -> bool:
    # A reader reports `ended` only after it has seen the last frame.
    reader.take(1, latest=True)
    return reader.ended
