"""Releases frames that were held back, without flooding their reader. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

from edgesdk.capture.frames import DecodedFrame

__all__ = ["CatchUpQueue"]

# Faster than this, the analysis would drop the frames for which they were held.
_CATCH_UP_SPEED = 2


class CatchUpQueue:
    """Queues live frames, and adds the time that each has waited to its ``delay_ns``.

    The wait may grow at once, but shrinks gradually. Times are CLOCK_MONOTONIC.
    """

    def __init__(self) -> None:
        self._frames: deque[DecodedFrame] = deque()
        # Of the last released frame: how long it had to wait, and its capture time.
        self._wait_ns = 0
        self._released_ns = 0

    def __len__(self) -> int:
        return len(self._frames)

    def add(self, frame: DecodedFrame) -> None:
        self._frames.append(frame)

    def resume_from(self, frame: DecodedFrame, now_ns: int) -> None:
        """Makes *frame*, which has been held elsewhere, due now, and later ones after it."""
        self._wait_ns = now_ns - frame.taken_ns - frame.delay_ns
        self._released_ns = frame.taken_ns

    def flush(self) -> list[DecodedFrame]:
        """Returns all queued frames at once."""
        frames = list(self._frames)
        self._frames.clear()
        return frames

    def release(
        self, now_ns: int, is_ready: Callable[[DecodedFrame], bool] = lambda frame: True
    ) -> Iterator[DecodedFrame]:
        """Yields the frames that are due and ready, in order."""
        while self._frames:
            frame = self._frames[0]
            waited_ns = now_ns - frame.taken_ns - frame.delay_ns
            step_ns = frame.taken_ns - self._released_ns
            # Playing this step faster than real time shortens the wait.
            saved_ns = step_ns - step_ns // _CATCH_UP_SPEED
            wait_ns = max(0, self._wait_ns - saved_ns)

            if not is_ready(frame):
                # Only this extends the wait. Lateness for any other reason is the node's own, and
                # counts against deadlines.
                self._wait_ns = max(self._wait_ns, waited_ns + saved_ns)
                return
            if waited_ns < wait_ns:
                return

            self._frames.popleft()
            self._wait_ns = wait_ns
            self._released_ns = frame.taken_ns
            frame.delay_ns += wait_ns
            yield frame
