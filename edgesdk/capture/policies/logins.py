"""Decides when a stream may log in, so that the streams of one account cannot lock it. Pure.

A recorder's channels, and a camera's two streams, share an account. One of them tries first. If it
is refused, all wait as one stream would. Times are monotonic seconds.
"""

from __future__ import annotations

from typing import Literal

import msgspec

_TRIAL_S = 5.0  # some servers delay a refusal by a few seconds
_OPEN_S = 3.0  # for which the others may follow a trial that was not refused
_TURN_S = 0.5  # the refused stream waits this much longer, so that another has the next trial

_OUTLASTED_S = 10.0  # a connection that drops sooner after a refusal has dropped for the same cause

# Cameras lock an account at the fifth wrong password in a row, and forget them after half an hour
# without one. The first four logins span two minutes, since a booting camera may refuse them all.
_PAUSES_S = (5.0, 30.0, 80.0, 1830.0)
_FOLLOWING_S = 1e9  # until the peers change; JSON has no infinity

Turn = Literal["go", "wait", "refused"]


def pause_after(refusals: int) -> float:
    """Returns the seconds to wait after that many *refusals* of a password in a row."""
    return _PAUSES_S[min(refusals, len(_PAUSES_S)) - 1]


class AccountState(msgspec.Struct):
    """Holds what the streams of one account share.

    Attributes:
        open_from_s: When the last trial counts as passed, unless it is refused by then.
        accepted_s: When a login has last succeeded.
        paused_until_s: When the pause after the last refusal ends.
        refused_s: When that refusal was.
        attempts: The refused ones since a login has succeeded.
        refusals: The logins that they have used up.
        refused_stream: The stream that has had the last of them.
        has_extra_trial: Whether :meth:`note_drop` may still end a pause.
        peer_logins: Those that other nodes use up, which the camera refuses too.
        is_following: One of those nodes makes the further logins for all.
    """

    open_from_s: float = -_OPEN_S
    accepted_s: float = -_OPEN_S
    paused_until_s: float = 0.0
    refused_s: float = 0.0
    attempts: int = 0
    refusals: int = 0
    refused_stream: int = 0
    has_extra_trial: bool = True
    peer_logins: int = 0
    is_following: bool = False

    def note_peers(self, logins: int, *, is_following: bool) -> None:
        """Takes the *logins* of the nodes that are refused now, and lengthens or ends the pause."""
        self.peer_logins = logins
        self.is_following = is_following
        if self.refusals:
            self._pause()

    def take_turn(self, stream: int, now_s: float) -> Turn:
        """Returns whether *stream* may connect, or why not. That may begin a trial."""
        if now_s < self.paused_until_s + _TURN_S * (stream == self.refused_stream):
            return "refused"
        if now_s < self.open_from_s:
            return "refused" if self.refusals else "wait"
        if now_s >= self.open_from_s + _OPEN_S:
            self.open_from_s = now_s + _TRIAL_S
        return "go"

    def note_drop(self, now_s: float) -> None:
        """Takes the end of a connection. One that has outlasted the last refusal may have a right
        that the refused stream lacks, so the first such one gets a trial at once."""
        if self.has_extra_trial and self.refused_s + _OUTLASTED_S <= now_s < self.paused_until_s:
            self.has_extra_trial = False
            self.paused_until_s = now_s

    def note_success(self, now_s: float) -> None:
        self.open_from_s = self.accepted_s = now_s
        self.paused_until_s = 0.0
        self.attempts = self.refusals = 0
        self.has_extra_trial = True

    def note_failure(self, began_s: float) -> None:
        """Takes an attempt that has said nothing about the password. If it was a trial, another
        stream may have the next at once."""
        if began_s < self.open_from_s and not self.has_accepted_at(began_s):
            self.open_from_s = -_OPEN_S

    def has_accepted_at(self, now_s: float) -> bool:
        """Returns whether a login has just succeeded."""
        return now_s < self.accepted_s + _OPEN_S

    def note_refusal(self, stream: int, now_s: float, logins: int = 1) -> None:
        """Takes a refused attempt, in which the password was sent *logins* times."""
        self.open_from_s = -_OPEN_S
        if now_s >= self.paused_until_s:  # or else it is of the same round
            self.attempts += 1
            self.refusals += 2 * logins - 1  # the next attempt needs as many spare logins
            self.refused_s = now_s
            self.refused_stream = stream
            self._pause()

    def _pause(self) -> None:
        spent = self.refusals + self.peer_logins
        if self.attempts == 1:  # one more tells a recorder that boots from a wrong password
            spent = min(spent, len(_PAUSES_S) - 1)
        pause_s = _FOLLOWING_S if self.is_following else pause_after(spent)
        self.paused_until_s = self.refused_s + pause_s
