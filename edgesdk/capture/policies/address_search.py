"""Decides when to search the network for cameras that are lost. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Hashable
from dataclasses import dataclass

from edgesdk.support.backoff import backoff_delay

# The first result is then in time for a notification, which waits 30 s by default.
_MIN_OUTAGE_S = 8.0
_MIN_PAUSE_S = 20.0
_MAX_PAUSE_S = 3600.0


@dataclass(slots=True)
class _Outage:
    due_s: float
    last_lost_s: float
    searches: int = 0


class SearchSchedule:
    """Spaces the searches out, however many cameras are lost and however often they return."""

    def __init__(self) -> None:
        self._outages: dict[Hashable, _Outage] = {}
        self._last_search_s = -math.inf

    def begins_search(self, lost_cameras: Collection[Hashable], now_s: float) -> bool:
        """Returns whether to search now, and counts that search. Call it about once per second."""
        for camera, outage in list(self._outages.items()):
            # A battery camera comes and goes all day, so a short return keeps its long pauses.
            if now_s - outage.last_lost_s > _MAX_PAUSE_S:
                del self._outages[camera]
            elif camera not in lost_cameras:
                outage.due_s = max(outage.due_s, now_s + _MIN_OUTAGE_S)

        outages = []
        for camera in lost_cameras:
            outage = self._outages.setdefault(camera, _Outage(now_s + _MIN_OUTAGE_S, now_s))
            outage.last_lost_s = now_s
            outages.append(outage)

        is_due = any(outage.due_s <= now_s for outage in outages)
        if not is_due or now_s - self._last_search_s < _MIN_PAUSE_S:
            return False

        self._last_search_s = now_s
        for outage in outages:
            outage.searches += 1
            outage.due_s = now_s + backoff_delay(outage.searches, _MIN_PAUSE_S, _MAX_PAUSE_S)
        return True
