"""Gives retention the age of data, which no single reading of the system clock can raise. Pure.

1. Data ages while the node runs, whatever the system clock shows.
2. A *gap*, which is a downtime or a forward jump of the clock, is added to the age of the data from
   earlier runs a day later, unless the clock has been set back by then.
3. That day is over when the node has run for 24 hours, or when the clock of a later run shows that
   between one and 14 days have passed.

The *trusted* time is the running time plus the gaps that have been added. Data is stored by the
system clock's dates, so a :class:`ClockSpan` relates each range of dates to the running time.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from edgesdk.support.time_units import DAY, HOUR, SECOND

DOUBT_NS = DAY
"""How long a reading of the clock, or a stricter setting, must last before it deletes anything."""

SAVE_INTERVAL_NS = HOUR
"""How often the record must be stored. After a power cut, the time since counts as downtime."""

MAX_USUAL_DOWNTIME_NS = 14 * DAY
"""A clock that starts at a random time hardly ever continues this closely from its last error."""

_MIN_JUMP_NS = 30 * SECOND
_NTP_DELAY_NS = 300 * SECOND
_MAX_SPANS = 256


class Gap(msgspec.Struct):
    """Describes a gap that has not been added yet.

    Attributes:
        ahead_ns: How far it has left the clock after the trusted time, with the gaps before it.
        waited_ns: How long the node has run since.
        is_of_earlier_run: Whether the node has been restarted since.
    """

    ahead_ns: int
    waited_ns: int = 0
    is_of_earlier_run: bool = False

    def is_due(self, ahead_ns: int) -> bool:
        """Returns whether its day is over, now that the clock is *ahead_ns* after the trusted
        time."""
        later_gaps_ns = ahead_ns - self.ahead_ns
        if self.is_of_earlier_run and later_gaps_ns <= MAX_USUAL_DOWNTIME_NS:
            return self.waited_ns + later_gaps_ns >= DOUBT_NS
        return self.waited_ns >= DOUBT_NS


class ClockSpan(msgspec.Struct):
    """Describes the data that a node dated *first_ns* to *last_ns*, between two jumps.

    It was actually recorded *error_ns* later, or earlier if that is negative. *running_ns* is the
    node's running time at *last_ns*, if that is known.
    """

    first_ns: int
    last_ns: int
    error_ns: int = 0
    running_ns: int | None = None


class ClockRecord(msgspec.Struct):
    """Holds what a node remembers of its clock over a restart. The fields' names are stored.

    It has two parts. The spans relate the dates of stored data to the running time, so that data
    ages while the node runs, whatever the clock shows:

    - *running_ns* is how long the node has run, in all of its runs together.
    - *current* has the spans of this run. A jump of the clock adds to their errors.
    - *late* has the spans of earlier runs in which the clock was slow. Their data is younger than
      its dates, and would be deleted too early without them.
    - *other* has the remaining spans of earlier runs. It is a list of its own, so that many
      ordinary restarts cannot push a late span out.

    The other fields compare the clock's last reading with the trusted time:

    - *ahead_ns* is how far the reading was after the trusted time. The *gaps* divide it into the
      downtimes and jumps that still wait for their day, oldest first.
    - *behind_ns* is how far the reading was before the trusted time, and *behind_for_ns* is the
      running time for which that has lasted. While *behind_ns* is not 0, *ahead_ns* is 0.
    - *is_anchored* says that :meth:`RetentionClock.anchor` has had its one effect.

    For example, a node that was off for three days starts with an *ahead_ns* of three days, in one
    gap. After 24 hours of running, the gap is removed, *ahead_ns* is 0, and the earlier data has
    become three days older.
    """

    late: list[ClockSpan] = []
    other: list[ClockSpan] = []
    current: list[ClockSpan] = []
    gaps: list[Gap] = []
    ahead_ns: int = 0
    behind_ns: int = 0
    behind_for_ns: int = 0
    is_anchored: bool = False
    running_ns: int = 0
    schema: int = 1


class RetentionClock:
    """Follows the wall clock through :meth:`observe`, from *record* on; in nanoseconds.

    Attributes:
        record: Its state, to be stored.
        wall_ns: The last reading; 0 if there has never been one.
    """

    def __init__(self, record: ClockRecord | None = None) -> None:
        self.record = record or ClockRecord()
        self.wall_ns = self.record.current[-1].last_ns if self.record.current else 0
        self._boot_ns: int | None = None  # at the last reading of this process
        for gap in self.record.gaps:
            gap.is_of_earlier_run = True

    @property
    def earliest_ns(self) -> int:
        """The earlier of the last reading and the trusted time."""
        return self.wall_ns - self.record.ahead_ns

    @property
    def latest_ns(self) -> int:
        """The trusted time with all gaps that wait, which is never before the last reading."""
        record = self.record
        waiting_ns = record.gaps[-1].ahead_ns if record.gaps else record.ahead_ns
        return self.earliest_ns + record.behind_ns + waiting_ns

    def anchor(self, dates_ns: Iterable[int]) -> None:
        """Takes the time from the newest of the stored *dates_ns* to a node's first reading for a
        gap.

        Call it after :meth:`observe`. Only the first call in a node's life has an effect.
        """
        record = self.record
        if record.is_anchored:
            return
        record.is_anchored = True
        first_ns = self.wall_ns - record.running_ns
        newest_ns = max((date_ns for date_ns in dates_ns if date_ns <= first_ns), default=first_ns)
        record.ahead_ns = max(record.ahead_ns, first_ns - newest_ns)
        record.gaps = [Gap(record.ahead_ns)] if record.ahead_ns else []

    def observe(self, wall_ns: int, boot_ns: int) -> int:
        """Takes a reading of both clocks. Returns how far the wall clock has jumped, or 0; at the
        first reading of a process, that includes the downtime."""
        is_start = self._boot_ns is None
        elapsed_ns = 0 if self._boot_ns is None else boot_ns - self._boot_ns
        unjumped_ns = (self.wall_ns or wall_ns) + elapsed_ns
        jump_ns = wall_ns - unjumped_ns if abs(wall_ns - unjumped_ns) > _MIN_JUMP_NS else 0
        self.wall_ns = wall_ns
        self._boot_ns = boot_ns

        self.record.running_ns += elapsed_ns
        if is_start and not self.record.behind_ns:
            self._close_spans()  # a downtime says nothing about the dates before it
        self._extend_spans(unjumped_ns, jump_ns, elapsed_ns)

        ahead_ns = self.record.ahead_ns - self.record.behind_ns + jump_ns
        if ahead_ns < -_MIN_JUMP_NS:
            self._wait_behind(-ahead_ns, elapsed_ns)
        else:
            self._update_gaps(max(0, ahead_ns), elapsed_ns)
            self._add_due_gaps()
        return jump_ns

    def age_ns(self, begins_ns: int, ends_ns: int) -> int:
        """Returns the minimum age of data dated *begins_ns* to *ends_ns*, at the last reading."""
        record = self.record
        dated_ns = self.earliest_ns - ends_ns
        # The clock was ahead then or is behind now, so only the running time tells the age.
        is_in_future = begins_ns > self.latest_ns
        ages_ns = [] if is_in_future else [dated_ns]
        for span in (*record.late, *record.other, *record.current):
            if span.first_ns >= ends_ns or begins_ns > span.last_ns + SAVE_INTERVAL_NS:
                continue
            age_ns = dated_ns - max(0, span.error_ns)
            if span.running_ns is not None:
                age_ns = max(age_ns, record.running_ns - span.running_ns + span.last_ns - ends_ns)
            ages_ns.append(age_ns)
        return min(ages_ns, default=dated_ns)

    def _wait_behind(self, behind_ns: int, elapsed_ns: int) -> None:
        """Keeps the gaps, because a board without a battery clock starts like this. After a day,
        the clock counts as right."""
        record = self.record
        if record.behind_ns:
            record.behind_for_ns += elapsed_ns
        record.ahead_ns = 0
        record.behind_ns = behind_ns
        if record.behind_for_ns >= DOUBT_NS:
            record.gaps = []
            record.behind_ns = 0
            record.behind_for_ns = 0

    def _update_gaps(self, ahead_ns: int, elapsed_ns: int) -> None:
        """Makes the gaps end at *ahead_ns*: it shortens the latest ones, or begins a new one."""
        record = self.record
        gaps = []
        covered_ns = 0
        for gap in record.gaps:
            if covered_ns < ahead_ns:
                covered_ns = min(gap.ahead_ns, ahead_ns)
                gaps.append(Gap(covered_ns, gap.waited_ns + elapsed_ns, gap.is_of_earlier_run))
        if covered_ns < ahead_ns:
            gaps.append(Gap(ahead_ns))

        record.gaps = gaps
        record.ahead_ns = ahead_ns
        record.behind_ns = 0
        record.behind_for_ns = 0

    def _add_due_gaps(self) -> None:
        record = self.record
        due_ns = max(
            (gap.ahead_ns for gap in record.gaps if gap.is_due(record.ahead_ns)), default=0
        )
        record.ahead_ns -= due_ns
        record.gaps = [gap for gap in record.gaps if gap.ahead_ns > due_ns]
        for gap in record.gaps:
            gap.ahead_ns -= due_ns

    def _close_spans(self) -> None:
        record = self.record
        for span in record.current:
            (record.late if span.error_ns > 0 else record.other).append(span)
        record.late = record.late[-_MAX_SPANS:]
        record.other = record.other[-_MAX_SPANS:]
        record.current = []

    def _extend_spans(self, unjumped_ns: int, jump_ns: int, elapsed_ns: int) -> None:
        record = self.record
        if record.current:
            record.current[-1].last_ns = unjumped_ns if jump_ns else self.wall_ns
            record.current[-1].running_ns = record.running_ns
        if not self._has_just_resumed():
            for span in record.current:
                span.error_ns += jump_ns

        if jump_ns or not record.current:
            # When it jumped is not known, so the new span begins at the reading before.
            span = ClockSpan(self.wall_ns - elapsed_ns, self.wall_ns, 0, record.running_ns)
            record.current = [*record.current[-_MAX_SPANS:], span]

    def _has_just_resumed(self) -> bool:
        """Returns whether this run has begun in the last minutes, with the clock where the last run
        left it, as on a board without a battery clock.

        NTP's jump is then the downtime. The first seconds lie in the last run's final hour, which
        would otherwise be kept for that much longer.
        """
        record = self.record
        if len(record.current) != 1 or not record.other:
            return False
        span = record.current[0]
        is_continued = abs(span.first_ns - record.other[-1].last_ns) <= SAVE_INTERVAL_NS
        return is_continued and span.last_ns - span.first_ns <= _NTP_DELAY_NS
