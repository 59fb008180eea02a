"""Shares an overloaded cluster evenly among the clients of a detector pool."""

from __future__ import annotations

from edgesdk.balance.context import DecayingRate
from edgesdk.balance.interface import FrameGroup
from edgesdk.balance.settings import SECOND

_CLIENTS_MAX = 1024
_AHEAD = 1.1
_LOST_LATELY_NS = SECOND


class ClientShares:
    """Tracks which clients received more than their share during overload.

    Interactive clients send requests at fixed intervals. With saturated accelerators, the same
    clients would always be served and others never: at 1.5 times capacity, one client got half of
    the mean rate and another 1.5 times the mean.
    """

    def __init__(self) -> None:
        self._served: dict[int, DecayingRate] = {}
        self._lost: dict[int, int] = {}
        self._lost_ns = 0

    def record(self, group: FrameGroup, served: bool, now_ns: int) -> None:
        counts: dict[int, DecayingRate] | dict[int, int] = self._served if served else self._lost
        if len(counts) >= _CLIENTS_MAX:
            counts.clear()
        if served:
            self._served.setdefault(group.app, DecayingRate()).add(1 / group.weight, now_ns)
        else:
            if now_ns - self._lost_ns > _LOST_LATELY_NS:
                self._served.clear()  # service before the overload was at no client's expense
            self._lost[group.app] = self._lost_ns = now_ns

    def is_ahead(self, app: int, now_ns: int) -> bool:
        """Returns whether an application that recently lost a group was served less than *app*."""
        behind = [
            self._rate(other, now_ns)
            for other, when in self._lost.items()
            if other != app and now_ns - when < _LOST_LATELY_NS
        ]
        return bool(behind) and self._rate(app, now_ns) > _AHEAD * min(behind)

    def _rate(self, app: int, now_ns: int) -> float:
        return self._served[app].recent_per_second(now_ns) if app in self._served else 0.0
