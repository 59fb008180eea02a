"""Tells a tracker's lost frames from those that a gate has held, which showed no change. Pure."""

from __future__ import annotations

from collections import deque

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.objects.stays import GRACE_NS
from edgesdk.support.time_units import SECOND

_MAX_FRAMES = 4096  # the rest of a longer loss is still long enough
_MAX_SLOWDOWN = 2  # of a source between two frames, as at dusk; more is a pause
_INTERVAL_GAIN = 0.25


class Arrivals:
    """Finds the gaps between a camera's frames, including those that no application wants."""

    def __init__(self) -> None:
        self._last: FrameInfo | None = None
        self._interval_ns = 0.0  # between two of the source's frames
        self._has_loss = False
        self._cuts = 0

    def follows_cut(self, cuts: int) -> bool:
        """Takes a file's number of *cuts* so far, and returns whether there is a new one."""
        previous_cuts, self._cuts = self._cuts, cuts
        return cuts > previous_cuts

    def note_loss(self) -> None:
        """Notes that a frame since the last one is lost, or shows nothing of what happens."""
        self._has_loss = True

    def ends_gap(self, info: FrameInfo) -> bool:
        """Takes the next frame, and returns whether the view was unseen for seconds before it."""
        last, self._last = self._last, info
        has_loss, self._has_loss = self._has_loss, False
        if last is None or last.incarnation != info.incarnation:
            return False

        # A source numbers even the frames that it leaves out while nothing moves.
        captured = max(info.sequence - last.sequence, 1)
        elapsed_ns = max(info.capture_mono_ns - last.capture_mono_ns, 0)
        usual_ns = self._interval_ns or elapsed_ns / captured
        if info.frame_rate:
            usual_ns = max(usual_ns, SECOND / info.frame_rate)
        longest_ns = _MAX_SLOWDOWN * usual_ns
        latest_ns = min(elapsed_ns / captured, longest_ns)
        self._interval_ns = usual_ns + _INTERVAL_GAIN * (latest_ns - usual_ns)
        return elapsed_ns >= GRACE_NS and (has_loss or elapsed_ns > captured * longest_ns)


class LostFrames:
    """Follows the frames of one tracker by their capture times in nanoseconds.

    Call :meth:`hold` or :meth:`expect` as each frame arrives, and :meth:`follows_gap` for those
    that reach the tracker.
    """

    def __init__(self) -> None:
        self._expected: deque[tuple[int, int]] = deque(maxlen=_MAX_FRAMES)  # with their run
        self._run = 0  # a held frame begins a new one
        self._cuts_ns: deque[int] = deque(maxlen=_MAX_FRAMES)

    def note_cut(self, captured_ns: int) -> None:
        """Notes that an unknown time is missing before the frame of *captured_ns*."""
        self._cuts_ns.append(captured_ns)

    def follows_cut(self, captured_ns: int) -> bool:
        """Returns whether the video was cut since the last call."""
        has_cut = False
        while self._cuts_ns and self._cuts_ns[0] <= captured_ns:
            self._cuts_ns.popleft()
            has_cut = True
        return has_cut

    def hold(self) -> None:
        self._run += 1

    def expect(self, captured_ns: int) -> None:
        if self._expected and captured_ns < self._expected[-1][0]:  # another clock
            self._expected.clear()
        self._expected.append((captured_ns, self._run))

    def note_gap(self, end_ns: int) -> None:
        """Notes that no frames have arrived for seconds before *end_ns*."""
        self.expect(end_ns - GRACE_NS)
        self.expect(end_ns)

    def follows_gap(self, captured_ns: int) -> bool:
        """Returns whether seconds have passed without an analysed or held frame since the last
        call."""
        has_gap = False
        start_ns, current_run = 0, None
        while self._expected and self._expected[0][0] <= captured_ns:
            time_ns, run = self._expected.popleft()
            if run != current_run:
                start_ns, current_run = time_ns, run
            has_gap |= time_ns - start_ns >= GRACE_NS
        return has_gap
