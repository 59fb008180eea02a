"""Judges from counters whether a node's work gets done, whatever may prevent it. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from edgesdk.support.problems import NodeProblem

STEP_S = 10.0
"""The time between two readings. A node that was frozen for longer is not blamed for that."""

_GRACE_S = 120.0
# One frame makes up for this long, or for three sampling periods. A camera whose timestamps are in
# microseconds has a frame sampled more seldom than that.
_CREDIT_S = 20.0
_CREDIT_PERIODS = 3
_GRACE_PERIODS = 2  # sampling periods of further grace, for an application that samples rarely
_DOUBT_S = 180.0  # the grace period, and the time until a first write has failed
_PROVING_FRAMES = 2  # a sampler that is stuck has still taken its first frame

_LINK_GRACE_S = 30.0
_HANDSHAKE_S = 15.0  # for which a lost handshake has failed
_LOST_PER_OTHER = 2  # a link that is merely slow loses some groups, while the sender adapts


class Work(NamedTuple):
    """Holds the cumulative counters of one duty of a camera, such as recording its video.

    Attributes:
        problem: What to report if it does not get done.
        due: Grows whenever there is something to do.
        done: Grows with each item that is done.
        period_s: The time that may pass between two items by design.
        is_failing: A part of the work fails at present, so the rest does not count.
        may_be_idle: No item needs to be done unless it *is_failing*.
    """

    problem: NodeProblem
    due: int
    done: int
    period_s: float = 0.0
    is_failing: bool = False
    may_be_idle: bool = False


class Offloads(NamedTuple):
    """Counts the groups for a peer that were *answered*, *lost* before they had reached it, or
    *failed* otherwise, and the *lost_handshakes* with it."""

    answered: int = 0
    lost: int = 0
    failed: int = 0
    lost_handshakes: int = 0


@dataclass(slots=True)
class _Arrears:
    """Holds the *share* of the grace period that is used up. A problem begins at 1 and ends at 0,
    so it does not flap."""

    share: float = 0.0
    is_problem: bool = False

    def add(self, share: float) -> None:
        self.share = min(1.0, max(0.0, round(self.share + share, 9)))
        if self.share > 0.999:
            self.is_problem = True
        elif not self.share:
            self.is_problem = False


class Duty:
    """Judges one duty of a camera, from its *first* reading on."""

    def __init__(self, first: Work) -> None:
        self.work = first
        self._arrears = _Arrears()
        self._watched_s = 0.0
        self._done = 0

    def update(self, work: Work) -> None:
        """Takes the next reading. Counters may have started anew."""
        is_due = work.due != self.work.due and (work.is_failing or not work.may_be_idle)
        done = 0 if work.is_failing else max(0, work.done - self.work.done)
        self.work = work
        self._watched_s += STEP_S
        self._done += done

        owed_s = STEP_S if is_due else 0.0
        credit_s = done * max(_CREDIT_S, _CREDIT_PERIODS * work.period_s)
        self._arrears.add((owed_s - credit_s) / (_GRACE_S + _GRACE_PERIODS * work.period_s))

    @property
    def is_neglected(self) -> bool:
        return self._arrears.is_problem

    @property
    def is_doubtful(self) -> bool:
        """Returns whether it is too early to say that it gets done."""
        is_proven = self._done >= _PROVING_FRAMES and not self._arrears.share
        return not is_proven and self._watched_s < _DOUBT_S


class Links:
    """Judges the network between this node and each of its peers."""

    def __init__(self) -> None:
        self._last: Mapping[str, Offloads] = {}
        self._arrears: dict[str, _Arrears] = {}

    def update(self, readings: Mapping[str, Offloads]) -> None:
        """Takes the cumulative counters by peer. A peer that is left out is gone."""
        self._arrears = {peer: self._arrears.get(peer, _Arrears()) for peer in readings}
        for peer, now in readings.items():
            before = self._last.get(peer, Offloads())
            recent = Offloads(*(max(0, new - old) for new, old in zip(now, before, strict=True)))
            self._arrears[peer].add(_failing_s(recent) / _LINK_GRACE_S)
        self._last = readings

    def failing(self) -> list[str]:
        """Returns the peers that large packets have long failed to reach."""
        return [peer for peer, arrears in self._arrears.items() if arrears.is_problem]


def _failing_s(recent: Offloads) -> float:
    """Returns for how long a link has failed in one step. It is negative if the link has worked,
    and 0 without evidence, as while the router avoids the peer."""
    if recent.lost_handshakes:
        return _HANDSHAKE_S
    if recent.lost > _LOST_PER_OTHER * (recent.answered + recent.failed):
        return STEP_S
    return -STEP_S if recent.answered > recent.lost else 0.0
