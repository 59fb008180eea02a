"""``edgesdk manage``: applies a plan to a fleet, then monitors, migrates and scales it."""

from __future__ import annotations

import math
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import fmean
from typing import Annotated, Any

import msgspec
from typer import Argument, Option

from edgesdk.cli.cluster import operator_of
from edgesdk.cli.interrupts import in_background, interrupts
from edgesdk.cli.options import (
    Bundle,
    Driver,
    Image,
    Json,
    Peers,
    Region,
    WheelAddress,
    duration_option,
)
from edgesdk.cli.plan import problem_and_input
from edgesdk.cluster.discovery import parse_address
from edgesdk.cluster.pki import Credentials
from edgesdk.cluster.pki_authority import Authority
from edgesdk.cluster.transport import request
from edgesdk.errors import EdgeError, ProviderError, UsageError
from edgesdk.graph import compile_applications, load_application
from edgesdk.models import ModelRegistry
from edgesdk.planner import Plan, Problem, solve
from edgesdk.planner.autoscaler import AnalysisRate
from edgesdk.planner.plan_file import PlanInput
from edgesdk.provision.budget import Account, Budget
from edgesdk.provision.cloud import CloudMachines, Wheel, open_driver
from edgesdk.provision.existing import ExistingNodes
from edgesdk.provision.fleet import FleetController, ManageDocument, RateDocument
from edgesdk.provision.fleet_observer import ManagedStream
from edgesdk.provision.local import LocalProcesses
from edgesdk.provision.programs import ProgramSender
from edgesdk.provision.provider import Ask, Provider
from edgesdk.provision.results import ResultFile, ResultProvider
from edgesdk.records import print_line

__all__ = ["managed_streams"]

_PROVIDERS = ("local", "cluster", "cloud")
_TROUBLED_S = 2.0
_END_S = 1.7
_BEYOND_S = 1800.0  # an unterminated instance shuts down this long after --duration
# With --duration, give up after this many lost machines or seconds without a running stream.
_TRIED, _NEVER_S, _NONE_S = 3, 1500.0, 60.0


def manage(
    file: Annotated[
        Path,
        Argument(metavar="FILE", help="Plan file whose streams have an application and cameras."),
    ],
    provider: Annotated[
        str, Option(metavar="NAME", help="Source of the machines: local, cluster or cloud.")
    ] = "local",
    apply: Annotated[
        bool,
        Option("--apply", help="Apply the plan. Without this option, it is a dry run."),
    ] = False,
    budget: Annotated[
        float | None, Option(metavar="USD", help="Total spending limit in US dollars.")
    ] = None,
    period: Annotated[float, duration_option(help="Seconds between checks of the fleet.")] = 10.0,
    duration: Annotated[
        float | None,
        duration_option(
            help="Exit this long after the first stream starts, and terminate the instances."
        ),
    ] = None,
    folder: Annotated[
        Path, Option(metavar="DIR", help="Directory for results, bundles and local agents.")
    ] = Path("edgesdk-managed"),
    bundle: Bundle = None,
    peer: Peers = None,
    node: Annotated[
        list[str] | None,
        Option(
            metavar="NAME=TYPE", help="Cluster provider: the machine type of a node. Repeatable."
        ),
    ] = None,
    cluster_dir: Annotated[
        Path | None,
        Option(
            "--cluster-dir",
            metavar="DIR",
            help="Cloud provider: the directory created by cluster init.",
        ),
    ] = None,
    driver: Driver = "ec2",
    region: Region = None,
    image: Image = None,
    wheel: WheelAddress = None,
    seconds: Annotated[float, duration_option(help="Time limit for planning, in seconds.")] = 5.0,
    as_json: Json = False,
) -> None:
    """Apply a plan: start machines, then monitor, migrate and scale.

    Without --apply, this is a dry run. Cloud credentials are read from EDGESDK_CLOUD_KEY and
    EDGESDK_CLOUD_SECRET.

    \b
    Example:
      edgesdk manage fleet.toml
      edgesdk manage fleet.toml --apply --provider local
    """
    if provider not in _PROVIDERS:
        raise UsageError(f"--provider {provider!r}: expected one of {', '.join(_PROVIDERS)}")
    if not period > 0:
        raise UsageError(f"--period is {period:g}; expected seconds above 0")
    problem, given = problem_and_input(file)
    if duration == 0:  # Only terminate an earlier run's instances, even if its programs are gone.
        streams, found = [], Plan((), 0, 0, "feasible")
    else:
        streams = managed_streams(given, file)
        found = solve(problem, clock=time.monotonic, seconds=seconds)
    if apply and budget is None and any(m.microusd for m in problem.machines):
        raise UsageError(
            "--apply launches instances that cost money: set a limit with --budget USD"
        )
    document = ManageDocument(
        applied=apply,
        provider=provider,
        usd_per_hour=found.usd_per_hour,
        machines=found.instances(),
        streams=len(streams),
    )
    if not apply:
        document = msgspec.structs.replace(document, where=_planned_cameras(found, streams))
        if not as_json:
            _show_dry_run(found, document)
    else:
        account = Budget() if budget is None else _account(folder, budget)
        source: Provider
        if provider == "local":
            limits = {m.name: m.limit for m in problem.machines}
            source = local = LocalProcesses(folder, limits, results=False)
            operator = local.operator
        else:
            operator = operator_of(bundle)
            if provider == "cluster":
                source = _existing(operator, problem, peer or [], node or [])
            else:
                rented = {"cluster_dir": cluster_dir, "image": image, "wheel": wheel}
                source = _cloud(
                    operator, problem, driver, region, rented, folder, peer or [], duration
                )
        jobs = list(given.streams)
        with _with_results(source, operator, folder, jobs) as (source, ask):
            if isinstance(account, Account):
                account.begin(source.hosts(), ended_with_it=provider == "local")
            # Agents on this machine read the same files.
            programs = None if provider == "local" else ProgramSender(ask, _tell)
            live = FleetController(
                problem, streams, source, ask, account, told=_tell, programs=programs, results=True
            )
            began = time.monotonic()
            gives_back = source.spends and duration is not None
            if gives_back:  # pending launch requests must finish, or instances would leak
                try:
                    _keep(live, found, period, duration)
                finally:
                    _give_back(source, account)
            else:
                # An unresponsive machine must not block the exit.
                in_background(lambda: _keep(live, found, period, duration))
            document = msgspec.structs.replace(
                _finished(document, live, time.monotonic() - began),
                released=gives_back or not source.spends,
            )
        if document.released and isinstance(account, Account):
            account.begin((), ended_with_it=False)  # nothing is billed any more
        _tell(_summary(document))
    if as_json:
        print_line(document)


def _planned_cameras(found: Plan, streams: list[ManagedStream]) -> dict[str, str]:
    """Returns the machine of each ``class/camera``, as a new fleet would place them."""
    left: dict[str, list[str]] = {}
    for stream in streams:
        left.setdefault(stream.klass, []).append(stream.camera)
    return {
        f"{name}/{left[name].pop()}": machine.id
        for machine in found.machines
        for name, count in machine.streams.items()
        for _ in range(count)
    }


def _show_dry_run(found: Plan, document: ManageDocument) -> None:
    kinds = ", ".join(f"{count} x {kind}" for kind, count in document.machines.items())
    cost = f"${found.usd_per_hour:.3f} per hour"
    print(f"dry run: would use {kinds} of {document.provider}, {cost}")
    for machine in found.machines:
        held = sorted(camera for camera, id_ in document.where.items() if id_ == machine.id)
        print(f"  {machine.id}: {', '.join(held)}")
    print("run again with --apply to apply the plan")


def _keep(live: FleetController, found: Plan, period: float, duration: float | None) -> None:
    """Applies *found* and manages the fleet until a signal, or for *duration* seconds after the
    first stream starts.
    """
    if duration == 0:
        return
    live.carry_out(found, time.monotonic())
    began, settled, end = time.monotonic(), False, math.inf
    while time.monotonic() < end:
        live.step(time.monotonic())
        if duration is not None and end == math.inf and live.works:
            end = time.monotonic() + duration
        if duration is not None and end == math.inf:
            _give_up(live, time.monotonic() - began)
        if isinstance(live.budget, Account):
            live.budget.keep()
        if live.settled and not settled:
            settled = True
            _tell(f"all {len(live.streams)} streams are assigned to a machine")
        # Poll faster while streams are starting.
        pause = period if settled else min(period, 0.5)
        if live.troubled or not live.settled:
            pause = min(pause, _TROUBLED_S)
        if interrupts.asked.wait(min(pause, max(0.0, end - time.monotonic()))):
            break


def _give_up(live: FleetController, seconds: float) -> None:
    """Raises ProviderError if no stream has started after *seconds* and a retry is unlikely to
    help.
    """
    most = _NEVER_S if live.machines else _NONE_S
    if len(live.losses) >= _TRIED or seconds > most:
        raise ProviderError(f"no machine took a stream within {seconds:.0f} s: {live.trouble}")


def _give_back(source: Provider, account: Budget) -> None:
    """Terminates all machines, retrying until it succeeds or a second signal arrives."""
    given: set[str] = set()
    while True:
        left, trouble = set[str](), ""
        try:
            left = source.hosts().keys() - given  # a stopped instance still has a billed disk
        except ProviderError as error:
            trouble = str(error)
        for machine in sorted(left):
            try:
                source.stop(machine)
            except ProviderError as error:
                trouble = str(error)
                continue
            given.add(machine)
            account.returned(machine, time.monotonic())
            _tell(f"terminated {machine}")
        if not trouble:
            return
        _tell(f"{trouble}; the instances are still running and billed: retrying")
        time.sleep(_TROUBLED_S)  # between two tries at a cloud that is down


def _account(folder: Path, usd: float) -> Account:
    account = Account(folder / "account.json", usd)
    if before := account.committed(time.monotonic()):
        _tell(f"${before:.3f} of the budget of ${usd:g} were spent before ({account.path})")
    return account


def _finished(document: ManageDocument, live: FleetController, seconds: float) -> ManageDocument:
    rates: dict[str, list[AnalysisRate]] = {}
    for slot, rate in live.rates.items():
        rates.setdefault(live.streams[slot].klass, []).append(rate)
    return msgspec.structs.replace(
        document,
        where=live.where(),
        migrations=live.migrations,
        eta=fmean(rate.eta for rate in live.rates.values()) if rates else None,
        programs={
            name: RateDocument(
                eta=fmean(rate.eta for rate in found),
                short_of_machine=sum(rate.cause == "machine" for rate in found),
                short_outside=sum(rate.cause == "outside" for rate in found),
            )
            for name, found in rates.items()
        },
        losses=live.losses,
        spent_usd=live.budget.committed(time.monotonic()),
        seconds=round(seconds, 1),
    )


def _summary(done: ManageDocument) -> str:
    machines = len(set(done.where.values()))
    words = [
        f"{len(done.where)} of {done.streams} streams on {machines} machines after "
        f"{done.seconds:g} s",
        f"{done.migrations} migrations",
    ]
    words += [f"{len(done.losses)} machines lost"] if done.losses else []
    for name, rate in done.programs.items():
        causes = ((rate.short_of_machine, "capacity"), (rate.short_outside, "external causes"))
        short = [f"{count} limited by {cause}" for count, cause in causes if count]
        words.append(f"{name} at {rate.eta:.1%} of its rate{''.join(f' ({s})' for s in short)}")
    words += [f"${done.spent_usd:.3f} due"] if done.spent_usd else []
    return "; ".join(words)


def _tell(words: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {words}", file=sys.stderr, flush=True)


def managed_streams(given: PlanInput, file: Path) -> list[ManagedStream]:
    """Returns one stream per camera of each class in *given*, which was read from *file*. Paths are
    relative to the file's directory.

    Raises UsageError if a class has no application or no cameras.
    """
    found = []
    for name, entry in given.streams.items():
        if not entry.app or not entry.cameras:
            raise UsageError(
                f"{file}: [streams.{name}] cannot be applied without an application and "
                'cameras: add app = "FILE.py:NAME" and cameras = { name = URI }'
            )
        path, _, attribute = entry.app.rpartition(":")
        app = f"{(file.parent / path).resolve()}:{attribute}" if path.endswith(".py") else entry.app
        plan = compile_applications([(load_application(app), "camera")], ModelRegistry().resolve)
        width, _, height = (entry.resolution or "0x0").partition("x")
        for camera, uri in entry.cameras.items():
            place, mark, query = uri.partition("?")
            if (file.parent / place).exists():
                uri = f"{(file.parent / place).resolve()}{mark}{query}"
            found.append(
                ManagedStream(
                    klass=name,
                    camera=camera,
                    uri=uri,
                    app=app,
                    fps=entry.fps or 0.0,
                    pixels=int(width) * int(height),
                    stateless=all(p.role != "stateful" for p in plan.operators),
                )
            )
    return found


@contextmanager
def _with_results(
    source: Provider, operator: Credentials, folder: Path, jobs: list[str]
) -> Iterator[tuple[Provider, Ask]]:
    """Collects the results of *jobs* from the machines of *source* into *folder*, and yields the
    provider and a request function. Closes *source* within two seconds of a signal.
    """
    asked_at: list[float] = []

    def note_signal() -> None:
        interrupts.asked.wait()
        asked_at.append(time.monotonic())

    # An unresponsive machine may already have used part of the two seconds.
    threading.Thread(target=note_signal, daemon=True).start()

    def ask(address: tuple[str, int], verb: str, body: Any) -> Any:
        # An assignment loads models before it returns; a status request is immediate.
        seconds = {"assign": 30.0, "status": 3.0}.get(verb, 6.0)
        return request(operator, address, verb, body, timeout=seconds)

    file = folder / "results.jsonl"
    with closing(ResultFile(file)) as results:
        _tell(f"writing results to {file}")
        fetching = ResultProvider(source, ask, jobs, results.keep)
        try:
            yield fetching, ask
        finally:
            left = asked_at[0] + _END_S - time.monotonic() if asked_at else 1.6
            fetching.close(max(0.3, left))


def _existing(
    operator: Credentials, problem: Problem, peers: list[str], nodes: list[str]
) -> ExistingNodes:
    kinds = [m.name for m in problem.machines]
    kind_of = {}
    for text in nodes:
        node, _, kind = text.partition("=")
        if kind not in kinds:
            raise UsageError(f"--node {text!r}: expected NAME=TYPE, TYPE one of {', '.join(kinds)}")
        kind_of[node] = kind
    if not kind_of or not peers:
        raise UsageError("--provider cluster: name nodes with --node NAME=TYPE and a --peer")
    addresses = [parse_address(text) for text in peers]
    return ExistingNodes(operator, addresses, lambda member: kind_of.get(member.node))


def _cloud(
    operator: Credentials,
    problem: Problem,
    driver: str,
    region: str | None,
    rented: dict[str, Any],
    folder: Path,
    seeds: list[str],
    duration: float | None,
) -> Provider:
    for option, value in rented.items():
        if value is None:
            raise UsageError(f"--provider cloud: --{option.replace('_', '-')} is missing")

    def answers(address: tuple[str, int]) -> bool:
        try:
            return bool(request(operator, address, "who", {}, timeout=3.0))
        except EdgeError:
            return False

    key, secret = (os.environ.get(f"EDGESDK_CLOUD_{name}", "") for name in ("KEY", "SECRET"))
    return CloudMachines(
        open_driver(driver, key, secret, region),
        kinds={m.name: m.name for m in problem.machines if m.microusd},
        image=rented["image"],
        authority=Authority(rented["cluster_dir"]),
        wheel=Wheel.parse(rented["wheel"]),
        folder=folder,
        seeds=tuple(seeds),
        off_after_s=None if duration is None else duration + _BEYOND_S,
        answers=answers,
    )
