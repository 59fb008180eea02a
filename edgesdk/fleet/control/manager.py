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

_RECHECK_S = 2.0  # the longest interval of checks while something is pending
_STARTUP_CHECK_S = 0.5  # the same, until all streams are first assigned
_GATHER_S = 0.2  # changes within this time are handled together
_FRESH_SHARE = 0.9  # a status stays fresh for this share of the period

# With --duration, give up after this many lost machines or seconds without a running stream.
_MAX_LOSSES = 3
_START_TIMEOUT_S = 1500.0
_START_TIMEOUT_WITHOUT_MACHINES_S = 60.0

# The time for closing the provider.
_CLOSE_AFTER_STOP_S = 1.7  # counted from the stop signal
_CLOSE_TIMEOUT_S = 1.6  # if there was no such signal
_MIN_CLOSE_TIMEOUT_S = 0.3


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
            streams.append(
                ManagedStream(
                    class_name=name,
                    camera=camera,
                    uri=_absolute_uri(uri, file.parent),
                    app=app,
                    fps=entry.fps or 0.0,
                    pixels=int(width) * int(height),
                    stateless=stateless,
                    keyframes=entry.keyframes,
                    params=params,
                )
            )
    return streams


def _absolute_uri(uri: str, folder: Path) -> str:
    """Returns *uri* with an absolute path if it names a file relative to *folder*."""
    path, separator, query = uri.partition("?")
    if "://" not in path and (folder / path).exists():
        return f"{(folder / path).resolve()}{separator}{query}"
    return uri


def planned_cameras(plan: Plan, streams: list[ManagedStream]) -> dict[str, str]:
    """Returns the machine of each ``class/camera``, as a new fleet would place them."""
    unplaced: dict[str, list[str]] = {}
    for stream in streams:
        unplaced.setdefault(stream.class_name, []).append(stream.camera)

    machine_ids = {}
    for machine in plan.machines:
        for name, count in machine.streams.items():
            for _ in range(count):
                machine_ids[f"{name}/{unplaced[name].pop()}"] = machine.id
    return machine_ids


def manage_fleet(
    controller: FleetController,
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
    controller.carry_out(plan, time.monotonic(), resume=resume)
    start_s = time.monotonic()
    end_s = math.inf  # until the first stream starts
    has_ever_settled = False
    # Each change causes a step, so querying every machine in each would cost their number squared.
    fresh_s = 0.0 if changed is None else _FRESH_SHARE * period

    while time.monotonic() < end_s:
        controller.step(time.monotonic(), fresh_s=fresh_s)
        if duration is not None and end_s == math.inf and controller.has_started_streams:
            end_s = time.monotonic() + duration
        if duration is not None and end_s == math.inf:
            _check_start_timeout(controller, time.monotonic() - start_s)
        if isinstance(controller.budget, Account):
            controller.budget.keep()

        is_settled = controller.settled
        if is_settled and not has_ever_settled:
            has_ever_settled = True
            on_settled()
            report(
                f"all {len(controller.streams)} streams are assigned to a machine"
                if controller.streams
                else "the plan has no streams: the assigned ones are removed from every machine"
            )

        pause_s = period if has_ever_settled else min(period, _STARTUP_CHECK_S)
        if controller.has_missed_response or not is_settled or controller.drainer.machines:
            pause_s = min(pause_s, _RECHECK_S)
        remaining_s = max(0.0, end_s - time.monotonic())
        if _wait(min(pause_s, remaining_s), stop, changed):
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


def _check_start_timeout(controller: FleetController, seconds: float) -> None:
    """Raises ProviderError if no stream has started after *seconds* and a retry is unlikely to
    help.
    """
    limit_s = _START_TIMEOUT_S if controller.machines else _START_TIMEOUT_WITHOUT_MACHINES_S
    if len(controller.losses) >= _MAX_LOSSES or seconds > limit_s:
        raise ProviderError(
            f"no machine took a stream within {seconds:.0f} s: {controller.last_failure}"
        )


def release_machines(source: Provider, account: Budget, report: Callable[[str], object]) -> None:
    """Terminates all machines, retrying until it succeeds."""
    terminated: set[str] = set()
    while True:
        remaining: set[str] = set()
        failure = ""
        try:
            # This includes stopped instances, whose disks are still billed.
            remaining = source.hosts().keys() - terminated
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


def final_report(
    document: ManageDocument, controller: FleetController, seconds: float
) -> ManageDocument:
    """Returns *document* with the final state of a fleet that ran for *seconds*."""
    rates: dict[str, list[AnalysisRate]] = {}
    for stream, rate in controller.rates.items():
        rates.setdefault(controller.streams[stream].class_name, []).append(rate)
    return msgspec.structs.replace(
        document,
        where=controller.where(),
        migrations=controller.migrations,
        eta=fmean(rate.eta for rate in controller.rates.values()) if rates else None,
        programs={
            name: RateDocument(
                eta=fmean(rate.eta for rate in app_rates),
                short_of_machine=sum(rate.cause == "machine" for rate in app_rates),
                short_outside=sum(rate.cause == "outside" for rate in app_rates),
            )
            for name, app_rates in rates.items()
        },
        losses=controller.losses,
        spent_usd=controller.budget.committed(time.monotonic()),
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
        provider = ResultProvider(source, ask, jobs, results.keep)
        try:
            yield provider, ask
        finally:
            timeout_s = _CLOSE_TIMEOUT_S
            if stop_times:
                timeout_s = stop_times[0] + _CLOSE_AFTER_STOP_S - time.monotonic()
            provider.close(max(_MIN_CLOSE_TIMEOUT_S, timeout_s))
