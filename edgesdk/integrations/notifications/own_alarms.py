"""Turns the problems of a node itself into the subjects of its alarms. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from edgesdk.runtime.accounting.problem_log import MAX_SUBJECT_LENGTH
from edgesdk.support.problems import NodeProblem

OWN_PREFIX = ":"
"""Precedes such a subject. No camera's name has a colon."""

_TASKS = ":tasks"
_DISKS = ":disks"
_JOINT_SUBJECTS = {"task": _TASKS, "disk": _DISKS}  # all problems of such a kind are one alarm


class OwnAlarm(NamedTuple):
    """Holds the *reason* of an alarm, which is empty once it has ended. *site_cause* is set if
    other nodes may see all of its problems."""

    reason: str = ""
    site_cause: str = ""


def own_alarms(problems: Iterable[NodeProblem], notified: Iterable[str]) -> dict[str, OwnAlarm]:
    """Returns the alarms of *problems* by subject, and the *notified* ones that have ended."""
    by_subject: dict[str, list[NodeProblem]] = {}
    for subject in notified:
        if subject.startswith(OWN_PREFIX):
            by_subject[subject] = []
    for problem in problems:
        if problem.scope == "node":
            subject = _JOINT_SUBJECTS.get(problem.kind, f":{problem.kind} {problem.subject}")
            by_subject.setdefault(subject.strip()[:MAX_SUBJECT_LENGTH], []).append(problem)

    if by_subject.get(_DISKS):  # or the tasks that write would repeat that problem
        by_subject.pop(_TASKS, None)

    alarms = {}
    for subject, its_problems in by_subject.items():
        causes = sorted({problem.site_cause for problem in its_problems})
        reason = "\n".join(problem.text for problem in its_problems)
        alarms[subject] = OwnAlarm(reason, " ".join(causes) if all(causes) else "")
    return alarms


def name_of(subject: str) -> str:
    """Returns what such a *subject* is about, such as ``place shop``; empty for a joint one."""
    return "" if subject in _JOINT_SUBJECTS.values() else subject.removeprefix(OWN_PREFIX)
