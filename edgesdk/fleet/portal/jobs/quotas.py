"""Refuses jobs that exceed the limits of their account, the budget or the capacity."""

from __future__ import annotations

import json
import sqlite3
import time
from collections.abc import Sequence

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.accounts import User
from edgesdk.fleet.portal.database import Database
from edgesdk.fleet.portal.jobs.estimate import JobEstimate
from edgesdk.fleet.portal.jobs.rows import RETENTION_S
from edgesdk.support.durations import format_count


def check_account(
    database: Database,
    active_jobs: Sequence[sqlite3.Row],
    user: User,
    camera_count: int,
    price: float,
) -> None:
    """Raises PortalError (403) unless *user* may start a job of this size and *price*."""
    running_count = sum(
        len(json.loads(row["cameras"])) for row in active_jobs if row["user"] == user.id
    )
    if camera_count + running_count > user.most_cameras and not user.has_role("admin"):
        raise PortalError(
            f"{format_count(camera_count, 'camera')} requested and {running_count} running: this "
            f"account may use {user.most_cameras} at once",
            status=403,
        )

    if user.most_usd is not None:
        remaining_usd = user.most_usd - recent_cost(database, "user = ?", user.id)
        if price > remaining_usd:
            raise PortalError(
                f"this job counts as ${price:.2f}, its cost on cloud instances: "
                f"${max(0.0, remaining_usd):.2f} are left for this account",
                status=403,
            )


def check_budget(database: Database, budget_usd: float, price: float) -> None:
    """Raises PortalError (409) if instances for *price* would exceed the portal's budget."""
    remaining_usd = budget_usd - recent_cost(database, "rented_usd IS NOT NULL")
    if price > remaining_usd:
        raise PortalError(
            f"this job needs cloud instances for ${price:.2f}: "
            f"${max(0.0, remaining_usd):.2f} are left of the portal's 30-day budget",
            status=409,
        )


def check_capacity(estimate: JobEstimate, *, has_cluster: bool) -> None:
    """Raises PortalError (409) if the job fits nowhere."""
    if estimate.place == "nowhere":
        nodes = f", {estimate.node_cores:g} on the cluster's nodes" if has_cluster else ""
        raise PortalError(
            f"there is not enough capacity: the job needs {estimate.cores:g} cores, and "
            f"{estimate.free_cores:g} are free on this machine{nodes}. Choose fewer cameras or "
            "a lower frame rate",
            status=409,
        )


def recent_cost(database: Database, condition: str, *values: object) -> float:
    """Returns the incurred and committed cost of the last 30 days' jobs that match the SQL
    *condition*. Jobs that used no instances count at cloud prices.
    """
    (total,) = database.read.execute(
        "SELECT total(coalesce(rented_usd, "
        "usd_per_hour * min(seconds, coalesce(ended - created, seconds)) / 3600)) "
        f"FROM job WHERE {condition} AND created > ?",
        [*values, time.time() - RETENTION_S],
    ).fetchone()
    return float(total)
