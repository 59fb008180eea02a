"""Dates the restarts of cumulative counts, for Home Assistant's ``last_reset``.

The state class ``total_increasing`` would infer a restart only from a drop of over 10 %, and lose
the counts of a node that restarts at 2 and next reports 3.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timezone
from types import MappingProxyType


class TotalResets:
    """Remembers each total's last value and start. Not thread-safe."""

    def __init__(self) -> None:
        self._totals: dict[str, tuple[float, str]] = {}

    def update(
        self,
        totals: Mapping[str, float | None],
        now: datetime,
        counting_since: Mapping[str, float] = MappingProxyType({}),
    ) -> dict[str, str]:
        """Returns since when each of *totals* has counted. None is a value that is unavailable.

        A total that outlives the process has its Unix time in *counting_since*. With any other
        time, Home Assistant would add all of it to its statistics again after a restart.
        """
        remembered = {}
        for name, value in totals.items():
            before, since = self._totals.get(name, (0, now.isoformat()))
            if name in counting_since:
                since = datetime.fromtimestamp(counting_since[name], timezone.utc).isoformat()
            elif value is not None and value < before:
                since = now.isoformat()
            remembered[name] = before if value is None else value, since
        self._totals = remembered
        return {name: since for name, (_, since) in remembered.items()}
