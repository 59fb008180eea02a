"""Decides how long a worker waits before it connects to its camera again. Pure."""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus

from edgesdk.capture.frames import CameraRefusal
from edgesdk.capture.policies.logins import pause_after
from edgesdk.support.backoff import Backoff

__all__ = ["ReconnectionDelays", "status_of"]

# A connection that lasts this long counts as stable.
_STABLE_S = 5.0
# A battery camera streams for only a few seconds after motion, and refuses connections in between.
_MAX_DELAY_S = 1.5
# Refusals after which a camera is retried less often. RTSP has the same status codes.
_SLOW_RETRY_STATUSES = (HTTPStatus.FORBIDDEN, HTTPStatus.TOO_MANY_REQUESTS)


def status_of(error: Exception) -> int:
    """Returns the HTTP or RTSP status code with which a camera has refused, or else 0."""
    return error.status if isinstance(error, CameraRefusal) else 0


class ReconnectionDelays:
    """Returns the seconds to wait after each connection to one camera.

    *random* returns a number from 0 to 1. A camera that *is_public* belongs to someone else, and is
    tried less often.
    """

    def __init__(self, random: Callable[[], float], *, is_public: bool = False) -> None:
        self._is_public = is_public
        self._fast_retry = Backoff(random, cap=_MAX_DELAY_S)
        self._slow_retry = Backoff(random)
        self._refusals = 0  # of the password

    @property
    def failures(self) -> int:
        """Returns the number of connections that have ended since the last stable one began."""
        return self._fast_retry.failures

    def after(self, error: Exception, elapsed_s: float, *, has_delivered: bool) -> float:
        """Returns the delay after a connection that lasted *elapsed_s* and ended with *error*."""
        if has_delivered:
            delay_s = self.after_frames(elapsed_s)
            if status_of(error) != HTTPStatus.UNAUTHORIZED:  # each snapshot is a login
                return delay_s
        return self.after_failure(status_of(error), elapsed_s)

    def after_frames(self, connected_s: float) -> float:
        """Returns the delay after a connection of *connected_s* seconds that delivered frames."""
        self._refusals = 0
        self._slow_retry.reset()
        if connected_s > _STABLE_S:
            self._fast_retry.reset()
        return self._fast_retry.next()

    def after_failure(self, status: int, attempt_s: float) -> float:
        """Returns the delay after an attempt of *attempt_s* seconds without frames. *status* is the
        camera's HTTP or RTSP status code, or 0."""
        fast_delay_s = self._fast_retry.next()  # which also counts the failure
        if status == HTTPStatus.UNAUTHORIZED:
            self._refusals += 1
            return pause_after(self._refusals)
        if status in _SLOW_RETRY_STATUSES or self._is_public:
            return self._slow_retry.next()
        return max(0.0, fast_delay_s - attempt_s)
