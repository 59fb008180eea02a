"""Monitors a ring that is written by an external process."""

from __future__ import annotations

import msgspec

from edgesdk.capture.status import CameraState, CameraStatus
from edgesdk.core.ring import RingMissing, RingReader
from edgesdk.errors import RingError

__all__ = ["RingMonitor"]

# Nothing signals that a writer has died or stalled.
POLL_SECONDS = 1.0
MIN_POLL_SECONDS = 0.2
RATE_WINDOW_SECONDS = 2.0
# A writer replaces its deleted ring with one of its next frames, so one poll may miss the ring.
RECOVERY_SECONDS = 1.5 * POLL_SECONDS


class RingMonitor:
    """Polls the state of a ring. Not thread-safe.

    The ring is opened and closed on each poll. A permanent reader would use one of the 32 reader
    entries, and would block a writer that waits for its frames to be taken. Times are monotonic
    seconds, and the ring is stalled after *timeout_s* without a frame.
    """

    def __init__(self, ring: str, timeout_s: float) -> None:
        self._ring = ring
        self._timeout_s = timeout_s
        self.next_poll_at = 0.0
        self._last_poll_at = 0.0

        self._sequence = 0
        self._frames = 0
        self._last_frame_at: float | None = None

        # The start of the window over which the frame rate is measured.
        self._window_start_at = 0.0
        self._window_start_frames = 0

    def hurry(self) -> None:
        """Brings the next poll forward, because the ring's state has probably changed."""
        self.next_poll_at = min(self.next_poll_at, self._last_poll_at + MIN_POLL_SECONDS)

    def poll(self, now: float, status: CameraStatus) -> CameraStatus:
        """Returns the status at *now*, given the previous *status*."""
        if now < self.next_poll_at:
            return status

        interval_s = min(POLL_SECONDS, self._timeout_s / 2)
        self._last_poll_at = now
        # At multiples of the interval, so that all rings share one wake-up.
        self.next_poll_at = (now // interval_s + 1) * interval_s
        try:
            with RingReader(self._ring, prefault=False) as reader:
                return self._read_status(reader, now, status)
        except RingMissing:
            if self._may_be_recovering(now, status):
                return status
            return self._disconnected_status(
                status, f"ring {self._ring!r} does not exist; waiting for its writer"
            )
        except RingError as error:
            return self._disconnected_status(status, str(error))

    def _may_be_recovering(self, now: float, status: CameraStatus) -> bool:
        """Returns whether the writer of a missing ring may still create it again unnoticed."""
        is_streaming = status.state is CameraState.STREAMING
        return is_streaming and now - (self._last_frame_at or 0.0) < RECOVERY_SECONDS

    def _read_status(self, reader: RingReader, now: float, status: CameraStatus) -> CameraStatus:
        sequence = reader.sequence
        has_new_frames = sequence != self._sequence
        if has_new_frames:
            self._count_frames(sequence, now)

        if now - self._window_start_at >= RATE_WINDOW_SECONDS:
            status = msgspec.structs.replace(status, fps=self._end_rate_window(now))
        status = msgspec.structs.replace(
            status, frames=self._frames, sequence=sequence or -1, incarnation=reader.epoch
        )
        return self._with_state(status, reader, now, has_new_frames=has_new_frames)

    def _count_frames(self, sequence: int, now: float) -> None:
        if sequence > self._sequence:
            self._frames += sequence - self._sequence
        else:  # the ring was created again, and numbers its frames from 1
            self._frames += sequence
        self._sequence = sequence
        self._last_frame_at = now

    def _end_rate_window(self, now: float) -> float:
        """Starts a new window, and returns the frame rate of the previous one, or 0."""
        fps = 0.0
        if self._window_start_at:
            frames = self._frames - self._window_start_frames
            fps = round(frames / (now - self._window_start_at), 2)
        self._window_start_at = now
        self._window_start_frames = self._frames
        return fps

    def _with_state(
        self, status: CameraStatus, reader: RingReader, now: float, *, has_new_frames: bool
    ) -> CameraStatus:
        """Returns *status* with the ring's current state and its reason."""
        if not has_new_frames and _has_ended(reader):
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

        if self._last_frame_at is None:
            return self._disconnected_status(status, f"ring {self._ring!r} has no frame yet")
        if now - self._last_frame_at > self._timeout_s:
            return msgspec.structs.replace(
                status, state=CameraState.STALLED, reason=f"no frame for {self._timeout_s:g} s"
            )
        return msgspec.structs.replace(status, state=CameraState.STREAMING, reason=None)

    def _disconnected_status(self, status: CameraStatus, reason: str) -> CameraStatus:
        has_streamed = self._last_frame_at is not None
        state = CameraState.RECONNECTING if has_streamed else CameraState.CONNECTING
        return msgspec.structs.replace(status, state=state, reason=reason, fps=0.0)


def _has_ended(reader: RingReader) -> bool:
    # A reader reports `ended` only after it has seen the last frame.
    reader.take(1, latest=True)
    return reader.ended
