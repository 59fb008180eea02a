"""Validates the settings with which the portal launches cloud instances."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.errors import UsageError

if TYPE_CHECKING:
    from edgesdk.portal.rented_jobs import Rental


def read_rental(
    machines: Path, budget: float | None, cloud: Mapping[str, str | None], provider: str
) -> Rental:
    """Reads the machine types and validates the cloud options now, not when a job starts."""
    from edgesdk.planner.plan_file import read_plan_input
    from edgesdk.portal.estimate import assumed, plan_text
    from edgesdk.portal.rented_jobs import Rental
    from edgesdk.provision.budget import Budget
    from edgesdk.provision.cloud import Wheel, open_driver
    from edgesdk.toml import read_text

    if budget is None:
        raise UsageError("--machines: machines cost money: set a limit with --budget USD")
    Budget(budget)  # validates the amount
    text = read_text(machines, most_mib=1, expected="a TOML file with [machines.NAME]")
    job = plan_text(assumed(""), 1, 1.0)
    given = read_plan_input(f"{text}\n{job}", file=str(machines), form="toml")
    if len(given.streams) > 1:
        raise UsageError(
            f"{machines}: remove [streams]; this file takes only [machines.NAME], and jobs add "
            "the streams"
        )
    if provider == "cloud":
        for option in ("--image", "--wheel"):
            if cloud[option] is None:
                raise UsageError(
                    f"--machines: {option} is missing; add it, or use --provider local"
                )
        Wheel.parse(cloud["--wheel"] or "")
        key, secret = (os.environ.get(f"EDGESDK_CLOUD_{name}", "") for name in ("KEY", "SECRET"))
        open_driver(cloud["--driver"] or "", key, secret, cloud["--region"])
    elif provider != "local":
        raise UsageError(f"--provider {provider!r}: expected cloud or local")
    words = [word for pair in cloud.items() if pair[1] is not None for word in pair]
    return Rental(text, ["--provider", provider, *map(str, words)], budget)
