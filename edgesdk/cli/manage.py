"""``edgesdk manage``: applies a plan to a fleet, then monitors, migrates and scales it."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Annotated

import msgspec
from typer import Argument, Option

from edgesdk.cli.interrupts import in_background, interrupts
from edgesdk.cli.options import (
    Bundle,
    Driver,
    Image,
    Json,
    KeyPair,
    KubernetesFile,
    Namespace,
    Peers,
    Region,
    SecurityGroups,
    Subnet,
    WheelAddress,
    duration_option,
)
from edgesdk.cluster.administration import operator_of
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.errors import UsageError
from edgesdk.fleet.control.apply import FleetAccess, FleetRun, apply_plan
from edgesdk.fleet.control.budget import Account, Budget
from edgesdk.fleet.control.manager import managed_streams, planned_cameras
from edgesdk.fleet.control.models import with_fleet_models
from edgesdk.fleet.control.plan_input import problem_and_input
from edgesdk.fleet.control.report import ManageDocument
from edgesdk.fleet.providers.cloud.driver import usable_driver
from edgesdk.fleet.providers.cloud.ec2 import Ec2Access
from edgesdk.fleet.providers.interface import Provider
from edgesdk.fleet.providers.local import LocalProcesses
from edgesdk.fleet.providers.sources import (
    cloud_machines,
    existing_nodes,
    kubernetes_jobs,
    kubernetes_settings,
)
from edgesdk.models import ModelRegistry
from edgesdk.planner import Plan, solve
from edgesdk.support.durations import format_count
from edgesdk.support.records import print_line

__all__ = ["managed_streams"]

_PROVIDERS = ("local", "cluster", "kubernetes", "cloud")


def manage(
    file: Annotated[
        Path,
        Argument(metavar="FILE", help="Plan file whose streams have an application and cameras."),
    ],
    provider: Annotated[
        str, Option(metavar="NAME", help="Source of machines: local, cluster, kubernetes or cloud.")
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
    namespace: Namespace = None,
    kubernetes: KubernetesFile = None,
    subnet: Subnet = None,
    security_group: SecurityGroups = None,
    key_pair: KeyPair = None,
) -> None:
    """Apply a plan: start machines, then monitor, migrate and scale.

    Without --apply, this is a dry run. Cloud credentials are read from EDGESDK_CLOUD_KEY,
    EDGESDK_CLOUD_SECRET and EDGESDK_CLOUD_TOKEN, or from the usual AWS variables.

    \b
    Example:
      edgesdk manage fleet.toml
      edgesdk manage fleet.toml --apply --provider local
      edgesdk manage fleet.toml --apply --provider kubernetes --image my/edgesdk:1
    """
    if provider not in _PROVIDERS:
        raise UsageError(f"--provider {provider!r}: expected one of {', '.join(_PROVIDERS)}")
    if not period > 0:
        raise UsageError(f"--period is {period:g}; expected seconds above 0")
    if provider == "cloud":
        usable_driver(driver)

    problem, plan_input = problem_and_input(file)
    pod_settings = None
    if provider == "kubernetes":
        pod_settings = kubernetes_settings(kubernetes, image, namespace)

    if duration == 0:  # Only terminate an earlier run's instances, even if its programs are gone.
        streams = []
        plan_result = Plan((), 0, 0, "feasible")
    else:
        streams = managed_streams(plan_input, file)
        plan_result = solve(problem, clock=time.monotonic, seconds=seconds)

    costs_money = any(machine_type.microusd for machine_type in problem.machines)
    if apply and costs_money and budget is None:
        raise UsageError(
            "--apply launches instances that cost money: set a limit with --budget USD"
        )

    document = ManageDocument(
        applied=apply,
        provider=provider,
        usd_per_hour=plan_result.usd_per_hour,
        machines=plan_result.instances(),
        streams=len(streams),
    )

    if not apply:
        document = msgspec.structs.replace(document, where=planned_cameras(plan_result, streams))
        if as_json:
            print_line(document)
        else:
            _show_dry_run(plan_result, document)
        return

    def covered_s(price: float) -> float:
        return account.covered_for_new(price, plan_result.usd_per_hour, time.monotonic())

    def open_provider() -> tuple[Provider, Credentials]:
        """Returns the source of machines, and the credentials with which they are managed."""
        if provider == "local":
            limits = {machine_type.name: machine_type.limit for machine_type in problem.machines}
            processes = LocalProcesses(folder, limits, results=False)
            return processes, processes.operator

        if pod_settings is not None:
            jobs = kubernetes_jobs(
                pod_settings, problem, plan_input.machines, folder, duration, _print_event
            )
            return jobs, jobs.operator

        operator = operator_of(bundle)
        seeds = peer or []
        if provider == "cluster":
            return existing_nodes(operator, problem, seeds, node or []), operator

        cloud_options = {"cluster_dir": cluster_dir, "image": image, "wheel": wheel}
        access = Ec2Access.from_options(subnet, security_group, key_pair)
        instances = cloud_machines(
            operator,
            problem,
            driver,
            region,
            cloud_options,
            folder,
            seeds,
            duration,
            covered_s,
            access,
        )
        return instances, operator

    if provider != "cluster":  # existing nodes keep the models that their history is keyed by
        streams = with_fleet_models(streams, ModelRegistry(), _print_event, interrupts.requested)
    account = Budget() if budget is None else _account(folder, budget)
    source, operator = open_provider()

    run = FleetRun(problem, streams, plan_result, list(plan_input.streams), period, duration)
    access = FleetAccess(source, operator, account, folder)
    document = apply_plan(run, document, access, interrupts.requested, _print_event, in_background)

    _print_event(_summary(document))
    if as_json:
        print_line(document)


def _show_dry_run(plan_result: Plan, document: ManageDocument) -> None:
    kinds = ", ".join(f"{count} x {kind}" for kind, count in document.machines.items())
    cost = f"${plan_result.usd_per_hour:.3f} per hour"
    print(f"dry run: would use {kinds} of {document.provider}, {cost}")

    streams_by_machine: dict[str, list[str]] = {machine.id: [] for machine in plan_result.machines}
    for camera, machine_id in sorted(document.where.items()):
        streams_by_machine[machine_id].append(camera)
    for machine_id, cameras in streams_by_machine.items():
        print(f"  {machine_id}: {', '.join(cameras)}")
    print("run again with --apply to apply the plan")


def _account(folder: Path, usd: float) -> Account:
    account = Account(folder / "account.json", usd)
    if spent_usd := account.committed(time.monotonic()):
        _print_event(
            f"${spent_usd:.3f} of the budget of ${usd:g} were spent before ({account.path})"
        )
    return account


def _summary(document: ManageDocument) -> str:
    machines = len(set(document.where.values()))
    lines = [
        f"{len(document.where)} of {format_count(document.streams, 'stream')} on "
        f"{format_count(machines, 'machine')} after {document.seconds:g} s",
        f"{document.migrations} migrations",
    ]
    if document.losses:
        lines.append(f"{format_count(len(document.losses), 'machine')} lost")
    for name, rate in document.programs.items():
        causes = ((rate.short_of_machine, "capacity"), (rate.short_outside, "external causes"))
        limits = "".join(f" ({count} limited by {cause})" for count, cause in causes if count)
        lines.append(f"{name} at {rate.eta:.1%} of its rate{limits}")
    if document.spent_usd:
        lines.append(f"${document.spent_usd:.3f} due")
    return "; ".join(lines)


def _print_event(message: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {message}", file=sys.stderr, flush=True)
