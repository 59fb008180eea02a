from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from edgesdk.graph.frames import FrameInfo
from edgesdk.runtime.accounting.ledger import Channel, End

OK = End("ok")


def frame(incarnation: int, sequence: int) -> FrameInfo:
    return FrameInfo(sequence, incarnation, 0, 0, 0, 0)


class FakeJournal:
    """Not a mock of ours: it is the protocol's smallest implementation, to look into."""

    def __init__(self) -> None:
        self.live: dict[int, FrameInfo] = {}
        self.next = 0

    def opened(self, channel: int, entry: FrameInfo) -> int:
        self.next += 1
        self.live[self.next] = entry
        return self.next

    def closed(self, token: int) -> None:
        del self.live[token]


ends = st.one_of(
    st.just(OK),
    st.just(End("late")),
    st.sampled_from(["deadline", "queue", "shutdown"]).map(lambda r: End("dropped", r)),
    st.text(min_size=1, max_size=5).map(lambda r: End("failed", r)),
)


class Books(RuleBasedStateMachine):
    """Any interleaving of what dispatcher and executors may report, late and double ones too."""

    def __init__(self) -> None:
        super().__init__()
        self.journal = FakeJournal()
        self.channel = Channel("app", "cam", journal=self.journal)
        self.key = (1, 0)
        self.open: set[tuple[int, int]] = set()
        self.closed: set[tuple[int, int]] = set()
        self.ended = 0

    def _next(self, gap: int, restart: bool) -> tuple[int, int]:
        incarnation, sequence = self.key
        self.key = (incarnation + 1, 0) if restart else (incarnation, sequence + gap)
        return self.key

    @rule(
        gap=st.integers(1, 3), restart=st.booleans(), how=st.sampled_from(["skip", "hold", "open"])
    )
    def frame(self, gap: int, restart: bool, how: str) -> None:
        key = self._next(gap, restart)
        if how == "open":
            self.channel.open(frame(*key))
            self.open.add(key)
        else:
            getattr(self.channel, how)(frame(*key))

    @rule(frames=st.integers(1, 5))
    def lose(self, frames: int) -> None:
        before = self.channel.counts.dropped
        self.channel.lose(frames, "overrun")
        self.ended += self.channel.counts.dropped - before

    @rule(data=st.data(), end=ends)
    def close(self, data: st.DataObject, end: End) -> None:
        known = sorted(self.open | self.closed) or [(9, 9)]
        key = data.draw(st.sampled_from(known))
        assert self.channel.close(frame(*key), end) == (key in self.open)
        if key in self.open:
            self.open.remove(key)
            self.closed.add(key)
            self.ended += 1

    @rule(data=st.data())
    def deliver(self, data: st.DataObject) -> None:
        if self.closed:
            key = data.draw(st.sampled_from(sorted(self.closed)))
            self.channel.delivered(frame(*key))
            self.closed.remove(key)

    @invariant()
    def sums_hold_at_every_moment(self) -> None:
        counts = self.channel.counts
        assert counts.balanced()
        assert counts.open == len(self.open)
        assert counts.ok + counts.late + counts.dropped + counts.failed == self.ended
        assert counts.dropped == sum(self.channel.dropped_by_reason.values())

    @invariant()
    def the_journal_has_what_is_open_or_undelivered(self) -> None:
        keys = {(e.incarnation, e.sequence) for e in self.journal.live.values()}
        assert keys == self.open | self.closed


TestBooks = pytest.mark.slow(Books.TestCase)


def test_lost_frames_that_sampling_would_have_left_out_are_not_missed() -> None:
    channel = Channel("app", "cam")
    for sequence in range(1, 11):
        if sequence % 5:
            channel.skip(frame(1, sequence))
        else:
            channel.open(frame(1, sequence))
    for _ in range(10):
        channel.lose(1, "overrun")
    assert channel.counts.captured == 20
    assert channel.counts.dropped == pytest.approx(2, abs=1)


def test_second_end_is_a_duplicate_and_changes_nothing() -> None:
    channel = Channel("app", "cam")
    channel.open(frame(1, 7))
    assert channel.close(frame(1, 7), End("late"))
    assert not channel.close(frame(1, 7), OK)
    assert (channel.counts.late, channel.counts.ok, channel.counts.duplicate) == (1, 0, 1)


def test_frame_is_booked_once() -> None:
    channel = Channel("app", "cam")
    channel.open(frame(1, 7))
    for again in (channel.skip, channel.hold):
        with pytest.raises(ValueError, match=r"\(1, 7\)"):
            again(frame(1, 7))


@given(st.sampled_from(["ok", "late", "dropped", "failed"]), st.one_of(st.none(), st.text()))
def test_only_drops_and_failures_have_reasons(state: Any, reason: str | None) -> None:
    legal = (state in ("dropped", "failed")) == (reason is not None)
    if legal:
        End(state, reason)
    else:
        with pytest.raises(ValueError, match=state):
            End(state, reason)
