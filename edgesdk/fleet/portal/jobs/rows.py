"""The states of a job's database row, and its description for the API."""

from __future__ import annotations

import json
import sqlite3
from typing import Any

from edgesdk.support.model_references import is_address
from edgesdk.support.redaction import redact_url

__all__ = ["ACTIVE", "RETENTION_S", "described", "described_without_results", "is_of_others"]

ACTIVE = ("starting", "running", "stopping")
"""States of a job whose process should be running or is stopping."""

RETENTION_S = 30 * 86400.0
"""The retention of results, and the period of spending limits."""


def _redacted(table: dict[str, Any]) -> dict[str, Any]:
    """Returns *table* without the credentials of its addresses."""

    def redacted(value: Any) -> Any:
        if isinstance(value, list):
            return [redacted(item) for item in value]
        return redact_url(value) if isinstance(value, str) and is_address(value) else value

    return {key: redacted(value) for key, value in table.items()}


def is_of_others(row: sqlite3.Row, user: int | None, tag: str) -> bool:
    """Returns whether the job *row* may be another customer's, for the account *user* with *tag*.

    Jobs of admins and of accounts without a tag are no customer's. A removed account may have been
    one, since releases up to 0.10 stored no tag with a job.
    """
    if not tag or row["user"] == user:
        return False
    return (row["tag"] or row["owner_tag"]) not in ("", tag)


def described(row: sqlite3.Row) -> dict[str, Any]:
    """Returns the summary of a job for the API."""
    names = (
        "id",
        "program",
        "fps",
        "seconds",
        "state",
        "reason",
        "created",
        "started",
        "ended",
        "owner",
        "rented_usd",
    )
    return {
        **{name: row[name] for name in names},
        "params": json.loads(row["params"], object_hook=_redacted),
        "trial": bool(row["trial"]),
        "on_nodes": bool(row["on_nodes"]),
        "cameras": len(json.loads(row["cameras"])),
        "kept_until": row["ended"] + RETENTION_S if row["ended"] else row["ended"],
    }


def described_without_results(row: sqlite3.Row) -> dict[str, Any]:
    """Returns the summary of a job for an owner who may no longer see one of its cameras."""
    reason = (
        "your account cannot see one of its cameras, so it has no results for you; ask an admin"
    )
    return {**described(row), "reason": reason, "kept_until": None, "withheld": True}
