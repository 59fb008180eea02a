"""Decides when a rule reports that a place exceeds its limit. Pure: times are arguments."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime

from edgesdk.history.places.report import PlaceStatus
from edgesdk.integrations.notifications.message import Notification
from edgesdk.integrations.notifications.rules import Cooldowns, Rules, is_within_hours
from edgesdk.support.time_units import SECOND

# A zone's count flickers as people hide each other, unlike a sum of crossings.
_ZONES_ABOVE_NS = SECOND
_ZONES_BELOW_NS = 10 * SECOND


class LimitWatch:
    """Reports each limit once, until the place is within it again. Not thread-safe.

    *reported* has the limits that were reported and are still exceeded.
    """

    def __init__(self, reported: set[str]) -> None:
        self.reported = reported
        self._since_ns: dict[tuple[str, bool], int] = {}  # by limit, and whether it is exceeded
        self._cooldowns = Cooldowns()

    def update(
        self, rules: Rules, statuses: Mapping[str, PlaceStatus], now_ns: int, time: datetime
    ) -> Iterator[Notification]:
        limits = {f"{name} {rule.above} {rule.place}": name for name, rule in rules.items()}
        self.reported.intersection_update(limits)
        earlier_ns, self._since_ns = self._since_ns, {}

        for limit, name in limits.items():
            rule = rules[name]
            status = statuses.get(rule.place or "")
            if status is None or status.occupancy is None or rule.above is None:
                continue

            is_above = status.occupancy > rule.above
            self._since_ns[limit, is_above] = earlier_ns.get((limit, is_above), now_ns)
            lasted_ns = now_ns - self._since_ns[limit, is_above]
            has_zones = status.kind == "zones"
            if not is_above:
                if not has_zones or lasted_ns >= _ZONES_BELOW_NS:
                    self.reported.discard(limit)
                continue

            default_ns = _ZONES_ABOVE_NS if has_zones else 0
            has_lasted = lasted_ns >= (default_ns if rule.after is None else rule.after)
            is_due = has_lasted and limit not in self.reported and is_within_hours(rule, time)
            if is_due and self._cooldowns.admit(name, rule, status.name, now_ns):
                self.reported.add(limit)
                yield _notification(name, rule.above, status, time)


def _notification(rule: str, limit: int, status: PlaceStatus, time: datetime) -> Notification:
    assert status.occupancy is not None
    message = f"About {status.occupancy} inside at {time:%H:%M:%S}, above the limit of {limit}"
    if status.problems:
        message += f". The figure is incomplete: {'; '.join(status.problems)}"
    return Notification(
        rule=rule,
        node=status.node,
        time=time,
        event="exceeded",
        title=status.name,
        message=message,
        place=status.name,
        occupancy=status.occupancy,
    )
