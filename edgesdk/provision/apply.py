"""Runs a fleet from the first machine to the final report, as ``edgesdk manage --apply`` does."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from edgesdk.cluster.pki import Credentials
from edgesdk.planner import Plan, Problem
from edgesdk.provision.budget import Account, Budget
from edgesdk.provision.fleet import FleetController, ManageDocument
from edgesdk.provision.fleet_observer import ManagedStream
from edgesdk.provision.manager import (
    collecting_results,
    final_report,
    manage_fleet,
    release_machines,
)
from edgesdk.provision.programs import ProgramSender
from edgesdk.provision.provider import Provider


class FleetRun(NamedTuple):
    """A solved problem and its timing; see :func:`~edgesdk.provision.manager.manage_fleet`.

    *jobs* names the applications whose results are collected.
    """

    problem: Problem
    streams: Sequence[ManagedStream]
    plan: Plan
    jobs: list[str]
    period: float
    duration: float | None


def apply_plan(
    run: FleetRun,
    document: ManageDocument,
    machines: Provider,
    operator: Credentials,
    account: Budget,
    folder: Path,
    stop: threading.Event,
    tell: Callable[[str], None],
    interruptibly: Callable[[Callable[[], object]], object] = lambda work: work(),
) -> ManageDocument:
    """Manages *machines* until *stop* is set or the duration ends, and returns *document* with the
    final state. Results are written into *folder*.

    *interruptibly* runs work that may be abandoned at *stop*. Raises ProviderError.
    """
    is_local = document.provider == "local"
    with collecting_results(machines, operator, folder, run.jobs, stop, tell) as (source, ask):
        if isinstance(account, Account):
            account.begin(source.hosts(), ended_with_it=is_local)
        # Agents on this machine read the same files.
        programs = None if is_local else ProgramSender(ask, tell)
        live = FleetController(
            run.problem,
            run.streams,
            source,
            ask,
            account,
            told=tell,
            programs=programs,
            results=True,
        )
        manage = partial(manage_fleet, live, run.plan, run.period, run.duration, stop, tell)
        began = time.monotonic()
        terminates = source.spends and run.duration is not None
        if terminates:  # pending launch requests must finish, or instances would leak
            try:
                manage()
            finally:
                release_machines(source, account, tell)
        else:
            interruptibly(manage)  # an unresponsive machine must not block the exit
        document = msgspec.structs.replace(
            final_report(document, live, time.monotonic() - began),
            released=terminates or not source.spends,
        )
    if document.released and isinstance(account, Account):
        account.begin((), ended_with_it=False)  # nothing is billed any more
    return document
