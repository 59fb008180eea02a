"""Applies and undoes the updates of a camera. It is cheap enough for the node's own process."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from edgesdk.errors import UsageError
from edgesdk.history.corrections.report import (
    CorrectionReport,
    StoredReport,
    read_report,
    write_report,
)
from edgesdk.runtime.pipeline.score_heads import AdaptedModel, check_heads, read_heads, write_heads


def confirm_update(state: Path, camera: str) -> StoredReport:
    """Applies the update of *camera* that awaits confirmation, and returns its report.

    *state* is the node's folder. Raises UsageError if there is none or it is outdated, and OSError.
    """
    stored = read_report(state, camera)
    if stored is None or stored.proposal is None:
        raise UsageError(f"no update of {camera} awaits confirmation; learn from its marks first")

    adapted = read_heads(state, camera).get(stored.card_digest, AdaptedModel(name=stored.model))
    if (adapted.head and adapted.head.digest) != stored.compared_with:
        raise UsageError(
            f"{camera} has been updated since this result was tested; learn from its marks again"
        )

    write_heads(state, camera, stored.card_digest, adapted.accept(stored.proposal))
    stored = replace(stored, outcome="accepted", proposal=None)
    write_report(state, camera, stored)
    return stored


def withdraw_marks(state: Path, camera: str, group_ids: Sequence[str]) -> None:
    """Brings the report of *camera* up to date with marks that were taken back. Raises OSError.

    An update that awaits confirmation is discarded if it has learned from one of them.
    """
    stored = read_report(state, camera)
    if stored is None or not group_ids:
        return
    if stored.proposal and stored.learned_from and stored.learned_from.isdisjoint(group_ids):
        return

    suspects = [suspect for suspect in stored.report.suspects if suspect.id not in group_ids]
    concerns = ["A mark has been taken back since this result. Learn from the marks again."]
    if stored.proposal is not None:
        report = CorrectionReport(
            created_ns=stored.report.created_ns,
            marks=0,
            corrected_marks=0,
            concerns=concerns,
            suspects=suspects,
        )
        write_report(
            state, camera, replace(stored, report=report, outcome="refused", proposal=None)
        )
    elif suspects != stored.report.suspects or stored.outcome == "accepted":
        report = replace(stored.report, suspects=suspects, concerns=concerns)
        write_report(state, camera, replace(stored, report=report))


def undo_update(state: Path, camera: str, card_digest: str | None = None) -> str:
    """Reverts the latest update of *camera*, or that of one model. Returns its card's digest.

    Raises UsageError if there is none, and OSError.
    """
    check_heads(state)
    models = read_heads(state, camera)
    digests = [
        digest for digest in models if models[digest].all_heads and card_digest in (None, digest)
    ]
    if not digests:
        subject = "no model is" if card_digest is None else "this model is not"
        raise UsageError(f"{subject} adapted to {camera}, so there is nothing to undo")

    latest = max(digests, key=lambda digest: models[digest].all_heads[-1].seen_ns)
    write_heads(state, camera, latest, models[latest].undo())

    stored = read_report(state, camera)
    if stored is not None and stored.card_digest == latest:
        write_report(state, camera, replace(stored, outcome="undone", proposal=None))
    return latest
