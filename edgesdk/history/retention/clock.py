"""Provides retention with a time that is unaffected by jumps of the system clock. Pure.

A jump is a change of the wall clock that the boot clock does not share. A clock that was wrong
before the node started, and is not corrected while it runs, cannot be detected.
"""

from __future__ import annotations

import msgspec

_JUMP_NS = 30 * 1_000_000_000
DOUBT_NS = 86_400 * 1_000_000_000
"""How long a jump forward must last before recordings count as older by it."""

_SPANS = 256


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
        self._earlier, self._ahead_ns, self._jumped_ns = (
            record.late,
            record.ahead_ns,
            record.jumped_ns,
        )
        self._spans: list[ClockSpan] = []  # between the jumps that this process has seen
        self._wall_ns = self._offset_ns = 0

    def observe(self, wall_ns: int, boot_ns: int) -> int:
        """Takes a reading of both clocks; returns how far the wall clock has jumped, or 0."""
        jump_ns = wall_ns - boot_ns - self._offset_ns if self._spans else 0
        jump_ns = jump_ns if abs(jump_ns) > _JUMP_NS else 0
        before_ns, self._wall_ns, self._offset_ns = self._wall_ns, wall_ns, wall_ns - boot_ns
        if self._spans:
            self._spans[-1].last_ns = wall_ns - jump_ns
        else:
            self._spans.append(ClockSpan(wall_ns, wall_ns))
        if jump_ns:
            for span in self._spans:
                span.error_ns += jump_ns
            # When it jumped is not known, so the new span begins at the reading before.
            self._spans = [*self._spans[-_SPANS:], ClockSpan(before_ns + jump_ns, wall_ns)]
            self._ahead_ns = max(0, self._doubted_ns(wall_ns - jump_ns) + jump_ns)
            self._jumped_ns = wall_ns
        return jump_ns

    @property
    def record(self) -> ClockRecord:
        late = [*self._earlier, *(span for span in self._spans if span.error_ns > 0)]
        return ClockRecord(late[-_SPANS:], self._ahead_ns, self._jumped_ns)

    def age_ns(self, begins_ns: int, ends_ns: int) -> int:
        """Returns the minimum age of data dated *begins_ns* to *ends_ns*, at the last reading."""
        errors = [
            span.error_ns
            for span in (*self._earlier, *self._spans)
            if span.first_ns < ends_ns and begins_ns <= span.last_ns
        ]
        return self._wall_ns - ends_ns - self._doubted_ns(self._wall_ns) - max([0, *errors])

    def _doubted_ns(self, wall_ns: int) -> int:
        return self._ahead_ns if -_JUMP_NS <= wall_ns - self._jumped_ns < DOUBT_NS else 0
