"""Tells a tracker's lost frames from those that a gate has held, which showed no change. Pure."""

from __future__ import annotations

from collections import deque

_MAX_FRAMES = 4096  # the rest of a longer loss is still long enough


class LostFrames:
    """Follows the frames of one tracker by their capture times in nanoseconds.

    Call :meth:`hold` or :meth:`expect` as each frame arrives, and :meth:`analyse` for those that
    reach the tracker.
    """

    def __init__(self) -> None:
        self._expected: deque[tuple[int, int]] = deque(maxlen=_MAX_FRAMES)  # with their run
        self._run = 0  # a held frame begins a new one

    def hold(self) -> None:
        self._run += 1

    def expect(self, captured_ns: int) -> None:
        if self._expected and captured_ns < self._expected[-1][0]:  # another clock
            self._expected.clear()
        self._expected.append((captured_ns, self._run))

    def analyse(self, captured_ns: int) -> int:
        """Returns the longest time without a held frame since a frame was lost, among those that
        have come since the last call."""
        longest_ns = 0
        start_ns, current_run = 0, None
        while self._expected and self._expected[0][0] <= captured_ns:
            time_ns, run = self._expected.popleft()
            if run != current_run:
                start_ns, current_run = time_ns, run
            longest_ns = max(longest_ns, time_ns - start_ns)
        return longest_ns
