"""Runs a fleet from the first machine to the final report, as ``edgesdk manage --apply`` does."""

from __future__ import annotations

import hashlib
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.errors import ProviderError
from edgesdk.fleet.control.budget import Account, Budget
from edgesdk.fleet.control.fleet import FleetController
from edgesdk.fleet.control.handovers import HandoverJournal
from edgesdk.fleet.control.manager import (
    collecting_results,
    final_report,
    manage_fleet,
    release_machines,
)
from edgesdk.fleet.control.programs import ProgramSender
from edgesdk.fleet.control.report import ManageDocument
from edgesdk.fleet.control.results import end_scripts
from edgesdk.fleet.control.state import ManagedStream
from edgesdk.fleet.providers.interface import Provider, WatchedProvider
from edgesdk.planner import Plan, Problem
from edgesdk.support.durations import format_count
from edgesdk.support.files import write_atomically

_SHUTDOWN_TIMEOUT_S = 60.0  # the longest wait for terminated machines to disappear


class FleetRun(NamedTuple):
    """A solved problem and its timing; see :func:`~edgesdk.fleet.control.manager.manage_fleet`.

    *jobs* names the applications whose results are collected.
    """

    problem: Problem
    streams: Sequence[ManagedStream]
    plan: Plan
    jobs: list[str]
    period: float
    duration: float | None


class FleetAccess(NamedTuple):
    """Holds the provider of *machines*, the *operator*'s credentials for them, the *account* that
    pays, and the *folder* for results and the manager's state."""

    machines: Provider
    operator: Credentials
    account: Budget
    folder: Path


class _AppliedPlan:
    """Remembers in *file* which problem the fleet was planned for.

    Autoscaling and drains move streams away from the plan. A manager that restarts with the same
    problem leaves them there. Without the file, it returns them to the plan, with their state.
    """

    def __init__(self, file: Path, run: FleetRun) -> None:
        facts = run.problem, [stream.name for stream in run.streams]
        self._file = file
        self._digest = hashlib.sha256(msgspec.json.encode(facts, order="sorted")).hexdigest()
        self.is_same = False
        with suppress(OSError):
            self.is_same = file.read_bytes() == self._digest.encode()
            if not self.is_same:
                file.unlink()

    def save(self) -> None:
        with suppress(OSError):
            write_atomically(self._file, self._digest.encode())


def apply_plan(
    run: FleetRun,
    document: ManageDocument,
    access: FleetAccess,
    stop: threading.Event,
    report: Callable[[str], None],
    interruptibly: Callable[[Callable[[], object]], object] = lambda work: work(),
) -> ManageDocument:
    """Manages a fleet until *stop* is set or the duration ends, and returns *document* with the
    final state. Billed machines are terminated after a duration, and otherwise keep running.

    *interruptibly* runs work that may be abandoned at *stop*. Raises ProviderError, and
    ProgramError if an application cannot be uploaded.
    """
    machines, operator, account, folder = access
    is_local = document.provider == "local"
    is_watched = isinstance(machines, WatchedProvider)
    with collecting_results(machines, operator, folder, run.jobs, stop, report) as (source, ask):
        if isinstance(account, Account):
            account.begin(source.hosts(), ended_with_it=is_local)
        programs = ProgramSender(ask, report, share_files=is_local)
        if run.duration != 0:  # a run of no duration only cleans up
            programs.pack(run.streams)  # before machines cost money

        journal = HandoverJournal(folder / "handovers" if is_watched else None)
        controller = FleetController(
            run.problem,
            run.streams,
            source,
            ask,
            account,
            report=report,
            programs=programs,
            results=True,
            journal=journal,
        )

        manage = partial(manage_fleet, controller, run.plan, run.period, run.duration, stop, report)
        if isinstance(machines, WatchedProvider):
            manage = _resuming(manage, machines, run, folder)

        must_terminate = source.spends and run.duration is not None

        def manage_to_end() -> None:
            manage()
            if (must_terminate or is_local) and run.duration and not stop.is_set():
                with suppress(ProviderError):  # the release reports it
                    for line in end_scripts(run.streams, source.hosts().values(), ask):
                        report(line)

        start_s = time.monotonic()
        if must_terminate:  # pending launch requests must finish, or instances would leak
            try:
                manage_to_end()
            finally:
                release_machines(source, account, report)
                journal.clear()
                if not stop.is_set() and not _has_shut_down(machines):
                    report("some machines are still shutting down")
        else:
            interruptibly(manage_to_end)  # an unresponsive machine must not block the exit
            if is_watched and controller.machines:
                report(
                    f"{format_count(len(controller.machines), 'machine keeps', 'machines keep')} "
                    "running until the lease ends. Run this command again to adopt them, or with "
                    "--duration 0 to terminate them"
                )

        document = msgspec.structs.replace(
            final_report(document, controller, time.monotonic() - start_s),
            released=must_terminate or not source.spends,
        )

    if document.released and isinstance(account, Account):
        account.begin((), ended_with_it=False)  # nothing is billed any more
    return document


def _resuming(
    manage: partial[None], machines: WatchedProvider, run: FleetRun, folder: Path
) -> partial[None]:
    """Returns *manage* for machines that outlive their manager, and report their changes."""
    machines.check_applications({stream.app for stream in run.streams})
    applied = _AppliedPlan(folder / "applied.sha256", run)
    return partial(
        manage, changed=machines.changed, resume=applied.is_same, on_settled=applied.save
    )


def _has_shut_down(machines: Provider) -> bool:
    """Waits for terminated *machines* to disappear, if their provider can tell."""
    if isinstance(machines, WatchedProvider):
        return machines.wait_until_stopped(_SHUTDOWN_TIMEOUT_S)
    return True
