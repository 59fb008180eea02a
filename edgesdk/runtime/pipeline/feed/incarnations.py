"""Numbers the runs of a camera's stream across restarts of the node and of firmware. Pure."""

from __future__ import annotations

from collections import deque

_REMEMBERED_JUMPS = 16


class IncarnationNumbers:
    """Maps a ring's epochs to incarnations, which only increase. *offset* is their difference."""

    def __init__(self, offset: int) -> None:
        self.offset = offset
        # The last incarnations that a jump of the clock has ended, within an epoch of the ring.
        self._ended_by_jumps: deque[int] = deque(maxlen=_REMEMBERED_JUMPS)

    def epoch_of(self, incarnation: int) -> int:
        """Returns the epoch that corresponds to *incarnation*."""
        later_jumps = sum(ended >= incarnation for ended in self._ended_by_jumps)
        return incarnation - self.offset + later_jumps

    def end_by_jump(self, incarnation: int) -> None:
        """Ends the current *incarnation*, so that no rate, dwell time or track spans two clocks."""
        self._ended_by_jumps.append(incarnation)
        self.offset += 1

    def follow_new_ring(self, last_epoch: int, new_epoch: int) -> None:
        """Continues after a ring whose epochs may have restarted. A worker has allowed for that in
        its tags and its recording, but another program has not."""
        self.offset += max(0, last_epoch - new_epoch + 1)
