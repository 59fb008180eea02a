"""Provides retention with a time that is unaffected by jumps of the system clock. Pure.

A jump is a change of the wall clock that the boot clock does not share. A clock that was wrong
before the node started, and is not corrected while it runs, cannot be detected.
"""

from __future__ import annotations

import msgspec

_MIN_JUMP_NS = 30 * 1_000_000_000
DOUBT_NS = 86_400 * 1_000_000_000
"""How long a jump forward must last before recordings count as older by it."""

_MAX_SPANS = 256


class ClockSpan(msgspec.Struct):
    """Records that data dated *first_ns* to *last_ns* was actually recorded *error_ns* later."""

    first_ns: int
    last_ns: int
    error_ns: int = 0


class ClockRecord(msgspec.Struct):
    """Holds what a node remembers of jumps over a restart.

    *late*: times that were recorded while the clock was behind. *ahead_ns*: the jump forward that
    is ignored for :data:`DOUBT_NS` from *jumped_ns* on.
    """

    late: list[ClockSpan] = []
    ahead_ns: int = 0
    jumped_ns: int = 0
    schema: int = 1


class RetentionClock:
    """Follows the wall clock through :meth:`observe`, from *record* on; in nanoseconds."""

    def __init__(self, record: ClockRecord | None = None) -> None:
        record = record or ClockRecord()
        self._earlier_spans = record.late
        self._ahead_ns = record.ahead_ns
        self._jumped_ns = record.jumped_ns
        self._spans: list[ClockSpan] = []  # between the jumps that this process has seen
        self._wall_ns = 0  # at the last reading
        self._offset_ns = 0  # of the wall clock from the boot clock, then

    def observe(self, wall_ns: int, boot_ns: int) -> int:
        """Takes a reading of both clocks; returns how far the wall clock has jumped, or 0."""
        previous_wall_ns = self._wall_ns
        offset_change_ns = wall_ns - boot_ns - self._offset_ns
        self._wall_ns = wall_ns
        self._offset_ns = wall_ns - boot_ns

        if not self._spans:  # the first reading
            self._spans.append(ClockSpan(wall_ns, wall_ns))
            return 0
        if abs(offset_change_ns) <= _MIN_JUMP_NS:
            self._spans[-1].last_ns = wall_ns
            return 0

        self._record_jump(offset_change_ns, previous_wall_ns)
        return offset_change_ns

    def _record_jump(self, jump_ns: int, previous_wall_ns: int) -> None:
        unjumped_ns = self._wall_ns - jump_ns
        self._spans[-1].last_ns = unjumped_ns
        for span in self._spans:
            span.error_ns += jump_ns

        # When it jumped is not known, so the new span begins at the reading before.
        new_span = ClockSpan(previous_wall_ns + jump_ns, self._wall_ns)
        self._spans = [*self._spans[-_MAX_SPANS:], new_span]
        self._ahead_ns = max(0, self._doubted_ns(unjumped_ns) + jump_ns)
        self._jumped_ns = self._wall_ns

    @property
    def record(self) -> ClockRecord:
        late = [*self._earlier_spans, *(span for span in self._spans if span.error_ns > 0)]
        return ClockRecord(late[-_MAX_SPANS:], self._ahead_ns, self._jumped_ns)

    def age_ns(self, begins_ns: int, ends_ns: int) -> int:
        """Returns the minimum age of data dated *begins_ns* to *ends_ns*, at the last reading."""
        errors = [
            span.error_ns
            for span in (*self._earlier_spans, *self._spans)
            if span.first_ns < ends_ns and begins_ns <= span.last_ns
        ]
        return self._wall_ns - ends_ns - self._doubted_ns(self._wall_ns) - max([0, *errors])

    def _doubted_ns(self, wall_ns: int) -> int:
        """Returns the jump forward that is still ignored at *wall_ns*."""
        return self._ahead_ns if -_MIN_JUMP_NS <= wall_ns - self._jumped_ns < DOUBT_NS else 0
