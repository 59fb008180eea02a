"""Describes models as the JSON documents of ``edgesdk models``."""

from __future__ import annotations

from typing import Any

import msgspec

from edgesdk.models import ModelCard, RegisteredModel


def describe_model(card: ModelCard, origin: str) -> dict[str, Any]:
    """Returns a model's row in ``models list --json``."""
    variants = [
        {
            "file": variant.file,
            "path": str(card.file_of(variant)),
            "backends": variant.backends,
            "precision": variant.precision or "",
            "sha256": variant.sha256,
            "present": card.is_present(variant),
            "pullable": variant.source is not None,
        }
        for variant in card.variants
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
        "labels": {str(label_id): name for label_id, name in card.labels.items()},
        "heads": {head: list(names.values()) for head, names in card.heads.items()},
        "present": any(variant["present"] for variant in variants),
        "variants": variants,
        "problem": "",
    }


def describe_entry(entry: RegisteredModel) -> dict[str, Any]:
    """Like :func:`describe_model`, for a model whose card may be invalid."""
    if entry.card is not None:
        return describe_model(entry.card, entry.origin)
    return {
        "name": entry.name,
        "origin": entry.origin,
        "card": str(entry.path),
        "task": "",
        "licence": "",
        "description": "",
        "labels": {},
        "heads": {},
        "quality": None,
        "class_quality": {},
        "quality_source": "",
        "present": False,
        "variants": [],
        "problem": entry.problem,
    }


def describe_card(command: str, card: ModelCard, origin: str) -> dict[str, Any]:
    """Describes the whole card; its digest is null while a file that it depends on is missing."""
    first_variant = card.variants[0]
    has_digest = all(variant.sha256 or card.is_present(variant) for variant in card.variants)
    return {
        "schema": 1,
        "command": command,
        "model": describe_model(card, origin),
        "digest": card.digest if has_digest else None,
        "decode": type(card.decode).__struct_config__.tag,
        "inputs": [msgspec.to_builtins(spec) for spec in card.inputs_of(first_variant)],
        "outputs": {role: output.name for role, output in card.outputs_of(first_variant).items()},
    }
