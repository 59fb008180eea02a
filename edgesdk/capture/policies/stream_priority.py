"""Decides when a camera's sub-stream may be connected, so that it never keeps the main stream out.

Some cameras admit one viewer. They refuse a second connection, or drop the first for it. Pure:
times are monotonic seconds.
"""

from __future__ import annotations

from http import HTTPStatus

from edgesdk.support.backoff import backoff_delay

__all__ = ["StreamPriority"]

_NOT_ENOUGH_BANDWIDTH = 453  # RTSP's status for too many viewers
# With these, the number of viewers is not why the main stream is refused.
_OTHER_CAUSES = (HTTPStatus.UNAUTHORIZED, HTTPStatus.NOT_FOUND)
# A camera may take a moment to notice that a viewer has gone.
_ATTEMPTS_AFTER_CROWDING = 3
# The camera admits both if the main stream still delivers this long after the sub-stream began to.
_TOGETHER_S = 1.0
# Some servers send nothing before a keyframe, so the sub-stream waits no longer for a packet.
_HEAD_START_S = 2.5

# The first and the longest interval at which the sub-stream makes way for a failing main stream.
# That interrupts the analysis, so it is rare where the sub-stream is unlikely to be the cause.
_WITHDRAWAL_S = (2.0, 30.0)
_RARE_WITHDRAWAL_S = (30.0, 300.0)
# The same for the attempts of a sub-stream that the camera does not admit.
_EXCLUSION_S = (30.0, 3600.0)
_DROPS_TO_EXCLUDE = 2
# A camera that drops the main stream for such an attempt is blind until the next keyframe. The
# attempts are spaced so that this takes about this share of the time.
_BLIND_SHARE = 0.01


class StreamPriority:
    """Follows the two connections of one camera. A *status* is that of HTTP or RTSP, or 0.

    Attributes:
        must_close_sub: Whether the sub-stream's connection has to end now.
        is_sub_excluded: Whether the camera has shown that it admits only the main stream.
    """

    def __init__(self) -> None:
        self.must_close_sub = False
        self.is_sub_excluded = False
        self._admits_both = False
        self._main_since_s: float | None = None  # while it is connected
        self._sub_since_s: float | None = None

        self._is_main_attempt_alone = True
        self._lone_status: int | None = None  # with which the main stream has failed by itself
        self._crowded_attempts = 0
        self._withdrawals = 0
        self._failing_since_s: float | None = None  # beside the sub-stream

        self._has_sub_followed = False  # its open attempt began during the main stream's connection
        self._drops = 0  # of the main stream, in a row, during such an attempt
        self._exclusions = 0
        self._excluded_until_s = 0.0

    def may_connect_sub(self, now_s: float) -> bool:
        if self._main_since_s is None:
            return self._lone_status is not None
        return now_s >= self._excluded_until_s

    def sub_has_waited(self, waited_s: float) -> None:
        """Counts a silent main stream as failed, unless the camera may lack room for both."""
        may_be_full = self.is_sub_excluded or self._withdrawals or self._crowded_attempts
        if waited_s >= _HEAD_START_S and self._main_since_s is None and not may_be_full:
            self._lone_status = 0

    def sub_begins(self) -> None:
        self._has_sub_followed = self._main_since_s is not None

    def sub_delivers(self, now_s: float) -> None:
        """Takes each packet of the sub-stream, also before its first keyframe."""
        if self._sub_since_s is None:
            self._sub_since_s = now_s

    def sub_ended(self, status: int, now_s: float) -> None:
        was_refused = self._sub_since_s is None and self._main_since_s is not None
        self._sub_since_s = None
        self._has_sub_followed = False
        self.must_close_sub = False
        if was_refused and (status == _NOT_ENOUGH_BANDWIDTH or self.is_sub_excluded):
            self._exclude_sub(now_s)

    def main_begins(self) -> None:
        self._is_main_attempt_alone = self._sub_since_s is None

    def main_delivers(self, now_s: float) -> None:
        """Takes each frame of the main stream."""
        if self._main_since_s is None:
            if self._withdrawals and self._lone_status is None:  # making way has helped
                self.is_sub_excluded = True
            self._main_since_s = now_s
            self._withdrawals = 0
            self._expect_lone_attempt()

        sub_since_s = self._sub_since_s
        if sub_since_s is not None and now_s - max(self._main_since_s, sub_since_s) > _TOGETHER_S:
            self._admits_both = True
            self.is_sub_excluded = False
            self._exclusions = 0
            self._excluded_until_s = 0.0
            self._drops = 0

    def main_awaits_keyframe(self, now_s: float) -> None:
        """Takes each packet of the main stream that gives no frame. It shows that the camera has
        admitted the main stream, so the sub-stream can cover the wait."""
        self.main_delivers(now_s)

        if self._main_since_s is not None and self._drops >= _DROPS_TO_EXCLUDE:
            pause_s = min((now_s - self._main_since_s) / _BLIND_SHARE, max(_EXCLUSION_S))
            self._excluded_until_s = max(self._excluded_until_s, now_s + pause_s)

    def main_ended(self, status: int, now_s: float) -> None:
        if self._main_since_s is not None:
            self._main_since_s = None
            self._note_drop(now_s)
        elif self._is_main_attempt_alone and self._sub_since_s is None:
            self._crowded_attempts += 1
            is_crowded = status == _NOT_ENOUGH_BANDWIDTH
            if not is_crowded or self._crowded_attempts >= _ATTEMPTS_AFTER_CROWDING:
                self._lone_status = status
        elif self._sub_since_s is not None and status not in _OTHER_CAUSES:
            self._consider_withdrawal(status, now_s)

    def _note_drop(self, now_s: float) -> None:
        self._drops = self._drops + 1 if self._has_sub_followed and not self._admits_both else 0
        if self._drops >= _DROPS_TO_EXCLUDE:
            self._exclude_sub(now_s)

    def _consider_withdrawal(self, status: int, now_s: float) -> None:
        if self._failing_since_s is None:
            self._failing_since_s = now_s

        is_unlikely = self._admits_both or status == self._lone_status
        is_likely = status == _NOT_ENOUGH_BANDWIDTH or self.is_sub_excluded
        intervals_s = _RARE_WITHDRAWAL_S if is_unlikely and not is_likely else _WITHDRAWAL_S
        if now_s - self._failing_since_s >= backoff_delay(self._withdrawals + 1, *intervals_s):
            self.must_close_sub = True
            self._withdrawals += 1
            self._expect_lone_attempt()

    def _expect_lone_attempt(self) -> None:
        """Forgets the main stream's failures, so that the sub-stream waits for its next attempt."""
        self._lone_status = None
        self._crowded_attempts = 0
        self._failing_since_s = None

    def _exclude_sub(self, now_s: float) -> None:
        self.is_sub_excluded = True
        self._exclusions += 1
        self._excluded_until_s = now_s + backoff_delay(self._exclusions, *_EXCLUSION_S)
