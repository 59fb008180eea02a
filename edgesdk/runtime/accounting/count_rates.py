"""Notices when too few frames reach an application's counting operators. Pure."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators import OPERATORS
from edgesdk.graph.operators.frame_rate import is_too_slow, warn_too_slow
from edgesdk.graph.plan import PlannedOperator

_WINDOW_NS = 5_000_000_000
_EXPIRY_NS = 60_000_000_000  # of a problem that nothing confirms, as behind a closed gate


@dataclass(slots=True)
class _Window:
    """Holds one operator's evidence. *spans_ns* has the time that each frame in flight covers."""

    last: FrameInfo
    spans_ns: deque[int] = field(default_factory=deque)
    covered_ns: int = 0
    analysed: int = 0
    was_held: bool = False


class CountRates:
    """Measures the rate of analysed frames at each counting operator of one application on one
    camera, in capture time. Time in which a gate holds frames is left out, because nothing moves.

    Attributes:
        problem: Why the counts are unreliable at present; empty if they are reliable.
        unreliable_ns: The capture time for which they have been unreliable.
    """

    def __init__(self) -> None:
        self.problem = ""
        self.unreliable_ns = 0
        self._windows: dict[str, _Window] = {}
        self._slowest = ""  # the id of the operator behind *problem*
        self._problem_ns = 0

    def hold(self, counter: PlannedOperator, info: FrameInfo) -> None:
        """Records a frame that a gate keeps from *counter*."""
        self._advance(counter, info)
        self._windows[counter.id].was_held = True

    def offer(self, counter: PlannedOperator, info: FrameInfo) -> None:
        """Records a frame on its way to *counter*. :meth:`finish` must follow."""
        span_ns = self._advance(counter, info)
        window = self._windows[counter.id]
        needed_fps = OPERATORS[counter.kind].needed_fps(counter.params)
        if window.was_held and needed_fps:
            # A worker may leave out most frames of a still scene, which says nothing of the rate.
            span_ns = min(span_ns, round(1e9 / needed_fps))
        window.spans_ns.append(span_ns)
        window.was_held = False

    def finish(self, counter: PlannedOperator, *, analysed: bool) -> None:
        """Records whether an offered frame has reached *counter*."""
        window = self._windows[counter.id]
        span_ns = window.spans_ns.popleft()
        window.covered_ns += span_ns
        window.analysed += analysed and span_ns > 0
        if window.covered_ns < _WINDOW_NS:
            return
        fps = float(f"{window.analysed * 1e9 / window.covered_ns:.2g}")
        needed = OPERATORS[counter.kind].needed_fps(counter.params)
        if is_too_slow(fps, needed):
            if not self.unreliable_ns:
                source = f"camera {counter.camera!r}, after sampling and dropped frames,"
                warn_too_slow(counter.kind, source, fps, needed)
            if self._slowest in ("", counter.id):
                self.problem = f"{fps:g} FPS are analysed, and {counter.kind} needs {needed}"
                self.unreliable_ns += window.covered_ns
                self._slowest, self._problem_ns = counter.id, window.last.capture_mono_ns
        elif self._slowest == counter.id:
            self.problem = self._slowest = ""
        window.covered_ns = window.analysed = 0

    def _advance(self, counter: PlannedOperator, info: FrameInfo) -> int:
        """Returns the time since the last frame that was held or offered."""
        if counter.id not in self._windows:
            self._windows[counter.id] = _Window(info)
        window = self._windows[counter.id]
        last, window.last = window.last, info
        if last.capture_mono_ns - self._problem_ns > _EXPIRY_NS:
            self.problem = self._slowest = ""
        if info.incarnation != last.incarnation:
            return 0
        return max(0, info.capture_mono_ns - last.capture_mono_ns)
