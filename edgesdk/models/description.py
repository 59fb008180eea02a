"""Describes models as the JSON documents of ``edgesdk models``."""

from __future__ import annotations

from typing import Any

import msgspec

from edgesdk.models import ModelCard, RegisteredModel


def describe_model(card: ModelCard, origin: str) -> dict[str, Any]:
    """Returns a model's row in ``models list --json``."""
    variants = [
        {
            "file": v.file,
            "path": str(card.file_of(v)),
            "backends": v.backends,
            "precision": v.precision or "",
            "sha256": v.sha256,
            "present": card.is_present(v),
            "pullable": v.source is not None,
        }
        for v in card.variants
    ]
    return {
        "name": card.name,
        "origin": origin,
        "task": card.task,
        "licence": card.document.licence,
        "description": card.document.description,
        "quality": card.document.quality,
        "class_quality": card.document.class_quality,
        "quality_source": card.document.quality_source,
        "card": str(card.path),
        "labels": {str(i): name for i, name in card.labels.items()},
        "heads": {head: list(names.values()) for head, names in card.heads.items()},
        "present": any(v["present"] for v in variants),
        "variants": variants,
        "problem": "",
    }


def describe_entry(entry: RegisteredModel) -> dict[str, Any]:
    """Like :func:`describe_model`, for a model whose card may be invalid."""
    if entry.card is not None:
        return describe_model(entry.card, entry.origin)
    empty: dict[str, Any] = {
        "task": "",
        "licence": "",
        "description": "",
        "labels": {},
        "heads": {},
    }
    empty |= {"quality": None, "class_quality": {}, "quality_source": ""}
    entry_facts = {"name": entry.name, "origin": entry.origin, "card": str(entry.path)}
    return {**entry_facts, **empty, "present": False, "variants": [], "problem": entry.problem}


def describe_card(command: str, card: ModelCard, origin: str) -> dict[str, Any]:
    """Describes the whole card; its digest is null while a file that it depends on is missing."""
    variant = card.variants[0]
    complete = all(v.sha256 or card.is_present(v) for v in card.variants)
    return {
        "schema": 1,
        "command": command,
        "model": describe_model(card, origin),
        "digest": card.digest if complete else None,
        "decode": type(card.decode).__struct_config__.tag,
        "inputs": [msgspec.to_builtins(spec) for spec in card.inputs_of(variant)],
        "outputs": {role: output.name for role, output in card.outputs_of(variant).items()},
    }
