"""Validates the settings with which the portal launches machines for jobs."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.errors import UsageError

if TYPE_CHECKING:
    from edgesdk.fleet.portal.jobs.on_launched_machines import LaunchSettings


def read_launch_settings(
    machines: Path, budget: float | None, cloud: Mapping[str, str | None], provider: str
) -> LaunchSettings:
    """Reads the machine types, and validates the provider's options now, not when a job starts.

    *cloud* holds the options of ``edgesdk manage`` by flag. Raises EdgeError.
    """
    from edgesdk.fleet.control.budget import Budget
    from edgesdk.fleet.portal.jobs.estimate import assumed, plan_text
    from edgesdk.fleet.portal.jobs.on_launched_machines import LaunchSettings
    from edgesdk.planner.plan_file import problem_of, read_plan_input
    from edgesdk.support.toml import read_text

    if provider not in ("kubernetes", "cloud", "local"):
        raise UsageError(f"--provider {provider!r}: expected kubernetes, cloud or local")
    text = read_text(machines, most_mib=1, expected="a TOML file with [machines.NAME]")
    # Validate the file as a job will use it, with streams appended.
    sample_streams = plan_text(assumed(""), 1, 1.0)
    plan_input = read_plan_input(f"{text}\n{sample_streams}", file=str(machines), form="toml")
    if len(plan_input.streams) > 1:
        raise UsageError(
            f"{machines}: remove [streams]; this file takes only [machines.NAME], and jobs add "
            "the streams"
        )

    if budget is None:
        is_free = provider == "kubernetes" and not any(
            machine.microusd for machine in problem_of(plan_input).machines
        )
        if not is_free:
            raise UsageError("--machines: machines cost money: set a limit with --budget USD")
        budget = 0.0
    Budget(budget)  # validates the amount

    if provider == "cloud":
        _check_cloud(cloud)
    elif provider == "kubernetes":
        _check_kubernetes(cloud)
    options = ["--provider", provider]
    for flag, value in cloud.items():
        if value is not None:
            options += [flag, str(value)]
    return LaunchSettings(text, options, budget)


def _check_cloud(options: Mapping[str, str | None]) -> None:
    from edgesdk.fleet.providers.cloud.cloud_init import Wheel
    from edgesdk.fleet.providers.cloud.driver import driver_from_environment, usable_driver

    usable_driver(options["--driver"] or "")
    for option in ("--image", "--wheel"):
        if options[option] is None:
            raise UsageError(f"--machines: {option} is missing; add it, or use --provider local")
    Wheel.parse_all(options["--wheel"] or "")
    driver_from_environment(options["--driver"] or "", options["--region"])


def _check_kubernetes(options: Mapping[str, str | None]) -> None:
    from edgesdk.fleet.providers.sources import kubernetes_settings

    file_name = options.get("--kubernetes")
    file = Path(file_name) if file_name else None
    settings = kubernetes_settings(file, options.get("--image"), options.get("--namespace"))
    if not settings.image:
        raise UsageError(
            "--provider kubernetes: --image is missing; build an image from "
            "examples/container/Containerfile and give its name"
        )
    try:
        from edgesdk.fleet.providers.kubernetes.api import KubernetesApi
    except ModuleNotFoundError as error:
        raise UsageError(
            f"--provider kubernetes needs {error.name}: install edgesdk with its extra [kubernetes]"
        ) from None
    KubernetesApi(settings.kubeconfig, settings.namespace).close()  # reads the kubeconfig
