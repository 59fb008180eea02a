"""Combines what pipelines and workers know of each application's own code, and logs changes."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Any, get_args

import msgspec

from edgesdk.graph import Application
from edgesdk.runtime.isolation.applications import IsolatedApplication
from edgesdk.runtime.pipeline.backlog import OperatorBacklog
from edgesdk.support.snapshot import ApplicationHealth, ApplicationState

log = logging.getLogger(__name__)

_POLL_INTERVAL_NS = 500_000_000
_REPEAT_NS = 30_000_000_000
_RANK = {state: rank for rank, state in enumerate(get_args(ApplicationState))}


class HealthMonitor:
    """Tracks the state of applications. Only the dispatcher calls :meth:`poll`."""

    def __init__(self) -> None:
        self._problems: Mapping[str, ApplicationHealth] = {}
        self._logged: dict[tuple[str, str], int] = {}
        self._next_poll_ns = 0

    def poll(
        self,
        applications: Callable[[], Iterable[Application[Any]]],
        backlogs: Iterable[OperatorBacklog],
        now_ns: int,
    ) -> None:
        """Finds each application's worst problem, at most twice per second."""
        if now_ns < self._next_poll_ns:
            return
        self._next_poll_ns = now_ns + _POLL_INTERVAL_NS

        reports: list[tuple[Iterable[str], ApplicationHealth]] = []
        for backlog in backlogs:
            reports += backlog.problems(now_ns)
        reports.sort(key=lambda report: _RANK[report[1].state])
        worst_problems: dict[str, ApplicationHealth] = {}
        for apps, problem in reports:  # a worse problem comes later, and replaces the others
            worst_problems.update(dict.fromkeys(apps, problem))
        previous, self._problems = self._problems, worst_problems

        self._logged = {
            key: logged_ns
            for key, logged_ns in self._logged.items()
            if now_ns - logged_ns < _REPEAT_NS
        }
        if self._problems:
            self._log_new_problems(applications(), previous, now_ns)

    def _log_new_problems(
        self,
        applications: Iterable[Application[Any]],
        previous: Mapping[str, ApplicationHealth],
        now_ns: int,
    ) -> None:
        for application in applications:
            app = application.name
            problem = self._problems.get(app)
            if problem is None or self.of(application).state != problem.state:
                continue  # its supervisor logs restarts and quarantines
            is_new = app not in previous or previous[app].state != problem.state
            if is_new and (app, problem.state) not in self._logged:
                self._logged[app, problem.state] = now_ns
                log.warning("application %s is %s", app, problem)

    def of(self, application: Application[Any]) -> ApplicationHealth:
        """Returns the state of *application*."""
        health = ApplicationHealth()
        if isinstance(application, IsolatedApplication):
            health = application.supervisor.health()
        problem = self._problems.get(application.name)
        if problem is None or _RANK[problem.state] <= _RANK[health.state]:
            return health
        return msgspec.structs.replace(
            health, state=problem.state, operator=problem.operator, error=problem.error
        )
