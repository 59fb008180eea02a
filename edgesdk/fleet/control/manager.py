"""Applies a plan and manages the fleet until it is stopped, then releases the machines."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import fmean
from typing import Any

import msgspec

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import request
from edgesdk.config import ApplicationConfig
from edgesdk.errors import ProviderError, UsageError
from edgesdk.fleet.control.budget import Account, Budget
from edgesdk.fleet.control.fleet import FleetController
from edgesdk.fleet.control.plan_input import located_params
from edgesdk.fleet.control.programs import timeout_of
from edgesdk.fleet.control.report import ManageDocument, RateDocument
from edgesdk.fleet.control.results import ResultFile, ResultProvider
from edgesdk.fleet.control.state import ManagedStream
from edgesdk.fleet.providers.interface import Ask, Provider
from edgesdk.graph import compile_applications
from edgesdk.models import ModelRegistry
from edgesdk.planner import Plan
from edgesdk.planner.autoscaler import AnalysisRate
from edgesdk.planner.plan_file import PlanInput
from edgesdk.runtime.loader import load_entry

_RECHECK_S = 2.0
_GATHER_S = 0.2  # changes within this time are handled together
_END_S = 1.7
# With --duration, give up after this many lost machines or seconds without a running stream.
_TRIED, _NEVER_S, _NONE_S = 3, 1500.0, 60.0


def managed_streams(plan_input: PlanInput, file: Path) -> list[ManagedStream]:
    """Returns one stream per camera of each class in *plan_input*, which was read from *file*.
    Paths are relative to the file's directory.

    Raises UsageError if a class has no application or no cameras.
    """
    streams = []
    for name, entry in plan_input.streams.items():
        if not entry.count:
            continue
        if not entry.app or not entry.cameras:
            raise UsageError(
                f"{file}: [streams.{name}] cannot be applied without an application and "
                'cameras: add app = "FILE.py:NAME" and cameras = { name = URI }'
            )
        path, _, attribute = entry.app.rpartition(":")
        app = f"{(file.parent / path).resolve()}:{attribute}" if path.endswith(".py") else entry.app
        params = located_params(file, name, entry.params) if entry.params else None
        application = load_entry(None, ApplicationConfig(app=app, params=params))
        plan = compile_applications([(application, "camera")], ModelRegistry().resolve)
        stateless = all(p.role != "stateful" for p in plan.operators)
        width, _, height = (entry.resolution or "0x0").partition("x")
        for camera, uri in entry.cameras.items():
            place, mark, query = uri.partition("?")
            if "://" not in place and (file.parent / place).exists():
                uri = f"{(file.parent / place).resolve()}{mark}{query}"
            streams.append(
                ManagedStream(
                    class_name=name,
                    camera=camera,
                    uri=uri,
                    app=app,
                    fps=entry.fps or 0.0,
                    pixels=int(width) * int(height),
                    stateless=stateless,
                    keyframes=entry.keyframes,
                    params=params,
                )
            )
    return streams


def planned_cameras(plan: Plan, streams: list[ManagedStream]) -> dict[str, str]:
    """Returns the machine of each ``class/camera``, as a new fleet would place them."""
    unplaced: dict[str, list[str]] = {}
    for stream in streams:
        unplaced.setdefault(stream.class_name, []).append(stream.camera)
    return {
        f"{name}/{unplaced[name].pop()}": machine.id
        for machine in plan.machines
        for name, count in machine.streams.items()
        for _ in range(count)
    }


def manage_fleet(
    live: FleetController,
    plan: Plan,
    period: float,
    duration: float | None,
    stop: threading.Event,
    report: Callable[[str], object],
    *,
    changed: threading.Event | None = None,
    resume: bool = False,
    on_settled: Callable[[], object] = lambda: None,
) -> None:
    """Applies *plan* and manages the fleet until *stop* is set, or for *duration* seconds after
    the first stream starts. *period* is the interval of checks in seconds; *report* receives
    events.

    changed: is set when a machine changes its state, which is then handled at once.
    resume: see :meth:`FleetController.carry_out`.
    on_settled: called once, when all streams are first assigned.
    """
    if duration == 0:
        return
    live.carry_out(plan, time.monotonic(), resume=resume)
    start_s, settled, end = time.monotonic(), False, math.inf
    # Each change causes a step, so querying every machine in each would cost their number squared.
    fresh_s = 0.0 if changed is None else 0.9 * period
    while time.monotonic() < end:
        live.step(time.monotonic(), fresh_s=fresh_s)
        if duration is not None and end == math.inf and live.has_started_streams:
            end = time.monotonic() + duration
        if duration is not None and end == math.inf:
            _give_up(live, time.monotonic() - start_s)
        if isinstance(live.budget, Account):
            live.budget.keep()
        is_settled = live.settled
        if is_settled and not settled:
            settled = True
            on_settled()
            report(
                f"all {len(live.streams)} streams are assigned to a machine"
                if live.streams
                else "the plan has no streams: the assigned ones are removed from every machine"
            )
        # Poll faster while streams are starting.
        pause = period if settled else min(period, 0.5)
        if live.has_missed_response or not is_settled or live.drainer.machines:
            pause = min(pause, _RECHECK_S)
        if _wait(min(pause, max(0.0, end - time.monotonic())), stop, changed):
            break


def _wait(seconds: float, stop: threading.Event, changed: threading.Event | None) -> bool:
    """Waits for *seconds*, or until either event is set; returns whether *stop* is."""
    if changed is None:
        return stop.wait(seconds)
    end = time.monotonic() + seconds
    while not stop.wait(_GATHER_S) and not changed.is_set() and time.monotonic() < end:
        pass
    changed.clear()
    return stop.is_set()


def _give_up(live: FleetController, seconds: float) -> None:
    """Raises ProviderError if no stream has started after *seconds* and a retry is unlikely to
    help.
    """
    limit_s = _NEVER_S if live.machines else _NONE_S
    if len(live.losses) >= _TRIED or seconds > limit_s:
        raise ProviderError(f"no machine took a stream within {seconds:.0f} s: {live.last_failure}")


def release_machines(source: Provider, account: Budget, report: Callable[[str], object]) -> None:
    """Terminates all machines, retrying until it succeeds."""
    terminated: set[str] = set()
    while True:
        remaining, failure = set[str](), ""
        try:
            remaining = (
                source.hosts().keys() - terminated
            )  # a stopped instance still has a billed disk
        except ProviderError as error:
            failure = str(error)
        with account.batched():
            for machine in sorted(remaining):
                try:
                    source.stop(machine)
                except ProviderError as error:
                    failure = str(error)
                    continue
                terminated.add(machine)
                account.returned(machine, time.monotonic())
                report(f"terminated {machine}")
        if not failure:
            return
        report(f"{failure}; the instances are still running and billed: retrying")
        time.sleep(_RECHECK_S)  # between two tries at a cloud that is down


def final_report(document: ManageDocument, live: FleetController, seconds: float) -> ManageDocument:
    rates: dict[str, list[AnalysisRate]] = {}
    for slot, rate in live.rates.items():
        rates.setdefault(live.streams[slot].class_name, []).append(rate)
    return msgspec.structs.replace(
        document,
        where=live.where(),
        migrations=live.migrations,
        eta=fmean(rate.eta for rate in live.rates.values()) if rates else None,
        programs={
            name: RateDocument(
                eta=fmean(rate.eta for rate in app_rates),
                short_of_machine=sum(rate.cause == "machine" for rate in app_rates),
                short_outside=sum(rate.cause == "outside" for rate in app_rates),
            )
            for name, app_rates in rates.items()
        },
        losses=live.losses,
        spent_usd=live.budget.committed(time.monotonic()),
        seconds=round(seconds, 1),
    )


@contextmanager
def collecting_results(
    source: Provider,
    operator: Credentials,
    folder: Path,
    jobs: list[str],
    stop: threading.Event,
    report: Callable[[str], object],
) -> Iterator[tuple[Provider, Ask]]:
    """Collects the results of *jobs* from the machines of *source* into *folder*, and yields the
    provider and a request function. Closes *source* within two seconds of *stop*.
    """
    stop_times: list[float] = []

    def note_stop() -> None:
        stop.wait()
        stop_times.append(time.monotonic())

    # An unresponsive machine may already have used part of the two seconds.
    threading.Thread(target=note_stop, daemon=True).start()

    def ask(address: tuple[str, int], verb: str, body: Any) -> Any:
        return request(operator, address, verb, body, timeout=timeout_of(verb))

    file = folder / "results.jsonl"
    with closing(ResultFile(file)) as results:
        report(f"writing results to {file}")
        fetching = ResultProvider(source, ask, jobs, results.keep)
        try:
            yield fetching, ask
        finally:
            remaining_s = stop_times[0] + _END_S - time.monotonic() if stop_times else 1.6
            fetching.close(max(0.3, remaining_s))
