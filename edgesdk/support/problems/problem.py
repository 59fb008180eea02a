"""Describes one problem, and keeps those that a service has at present."""

from __future__ import annotations

import logging
from collections.abc import Iterable

import msgspec

from edgesdk.support.problems.kinds import KINDS, Kind, Outlet


class NodeProblem(msgspec.Struct, frozen=True):
    """Describes something that needs the owner.

    Attributes:
        subject: The name of what has the problem, such as a camera, a device or a place. With
            *kind*, it identifies the problem while its text changes.
        text: What is wrong, with the remedy. It names the subject.
        site_cause: Names the cause, if other nodes may see the same one. Only one of them then
            raises an alarm.
    """

    kind: Kind
    subject: str
    text: str
    site_cause: str = ""

    def reaches(self, outlet: Outlet) -> bool:
        return outlet in KINDS[self.kind].outlets

    @property
    def scope(self) -> str:
        return KINDS[self.kind].scope


def texts_of(problems: Iterable[NodeProblem], *kinds: Kind) -> tuple[str, ...]:
    """Returns the text of each of the *problems*, or only of those of some *kinds*."""
    return tuple(problem.text for problem in problems if not kinds or problem.kind in kinds)


class OpenProblems:
    """Holds a service's problems, and logs each new one at *level*. For one thread.

    Attributes:
        current: Replaced, never mutated, so any thread may read it.
    """

    def __init__(self, log: logging.Logger, level: int = logging.WARNING) -> None:
        self.current: tuple[NodeProblem, ...] = ()
        self._log = log
        self._level = level

    def update(self, problems: Iterable[NodeProblem]) -> None:
        problems = tuple(problems)
        for problem in problems:
            if problem not in self.current and problem.reaches(Outlet.LOG):
                self._log.log(self._level, "%s", problem.text)
        self.current = problems
