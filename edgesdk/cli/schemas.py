"""Generates the JSON Schemas (draft 2020-12) of six documents from their Python types.

``python -m edgesdk.cli.schemas FOLDER`` writes one file per document; docs/tools/generate.py calls
it.
"""

from __future__ import annotations

import importlib
import json
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from edgesdk.support.durations import DURATION_FORM
from edgesdk.support.listen import LISTEN_FORM

DOCUMENTS = {
    "result": "edgesdk.support.records:ResultRecord",
    "run": "edgesdk.support.records:RunSummary",
    "plan": "edgesdk.planner.documents:PlanDocument",
    "error": "edgesdk.support.records:ErrorDocument",
    "model-card": "edgesdk.models.card_schema:CardDocument",
    "config": "edgesdk.config:Config",
}
"""The documents by name: first those that edgesdk writes, then those it reads."""

_INPUT_DOCUMENTS = ("model-card", "config")
_WITH_OUTPUTS = ("result", "run")

_MARKUP = re.compile(r"(?::\w+:)?`+~?([^`]*)`+")
_REF = "#/$defs/{name}"


_Keypoints = Annotated[
    Any,
    msgspec.Meta(
        description="In an output with keypoint_count: that many [x, y, confidence], in pixels of "
        "the original frame. Otherwise an application's own column, of any type."
    ),
]


class DetectionItem(msgspec.Struct, kw_only=True):
    """Describes one detection or track; its further columns are further keys."""

    box: tuple[float, float, float, float]
    score: float
    label_id: int
    label: str
    track_id: int | None
    keypoints: _Keypoints = msgspec.UNSET


class DetectionsOutput(msgspec.Struct, kw_only=True):
    """Lists detections. Boxes are ``x1, y1, x2, y2``: float pixels of the original frame."""

    type: Literal["detections"]
    items: list[DetectionItem]
    keypoint_count: int | msgspec.UnsetType = msgspec.UNSET


class ClassificationItem(msgspec.Struct, kw_only=True):
    label_id: int
    label: str
    score: float


class ClassificationOutput(msgspec.Struct, kw_only=True):
    """Lists classes, best first; ``heads`` has such items by head, where there are several."""

    type: Literal["classification"]
    items: list[ClassificationItem]


class EmbeddingOutput(msgspec.Struct, kw_only=True):
    type: Literal["embedding"]
    vector: list[float]


class RawArray(msgspec.Struct, kw_only=True):
    """Holds *data* in C order."""

    shape: list[int]
    dtype: str
    data: list[Any]


class RawOutput(msgspec.Struct, kw_only=True):
    type: Literal["raw"]
    arrays: dict[str, RawArray]


_OUTPUTS = {
    "detections": DetectionsOutput,
    "classification": ClassificationOutput,
    "embedding": EmbeddingOutput,
    "raw": RawOutput,
}


def schema(name: str) -> dict[str, Any]:
    """Makes the JSON Schema of the document *name*, one of :data:`DOCUMENTS`."""
    module, _, class_name = DOCUMENTS[name].partition(":")
    document = getattr(importlib.import_module(module), class_name)
    outputs = [*_OUTPUTS.values()] if name in _WITH_OUTPUTS else []
    _, parts = msgspec.json.schema_components(
        [document, *outputs], schema_hook=_custom_type, ref_template=_REF
    )

    output_types = {
        "DetectionItem",
        "ClassificationItem",
        "RawArray",
        *(o.__name__ for o in outputs),
    }
    for part_name, part in parts.items():
        part.pop("title", None)
        _make_portable(part)
        fields = part.get("properties", {})
        if fields and name in _INPUT_DOCUMENTS:
            part["additionalProperties"] = False
        elif fields and part_name not in output_types:
            part["required"] = list(fields)
            for field in fields.values():
                field.pop("default", None)
        if outputs:
            _refer_to_output_schema(fields.get("outputs", {}))

    root_schema = parts.pop(class_name)
    if outputs:
        parts["Output"] = _output()
    defs = {"$defs": dict(sorted(parts.items()))} if parts else {}
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": name,
        **root_schema,
        **defs,
    }


def _refer_to_output_schema(field: dict[str, Any]) -> None:
    """Types the values of a field ``outputs``, which may be optional, as ``Output``."""
    for alternative in (field, *field.get("anyOf", ())):
        if alternative.get("type") == "object" and not alternative.get("additionalProperties"):
            alternative["additionalProperties"] = {"$ref": _REF.format(name="Output")}


_BOUNDS = {"minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"}


def _make_portable(part: Any) -> None:
    """Removes markup from descriptions, and converts regular expressions to ECMA-262.

    Whole-number bounds become integers. Meta(ge=0) and Meta(ge=0.0) are equal in typing's cache, so
    the type would otherwise depend on import order.
    """
    if isinstance(part, dict):
        for bound in _BOUNDS & part.keys():
            if isinstance(part[bound], float) and part[bound].is_integer():
                part[bound] = int(part[bound])
        if isinstance(part.get("description"), str):
            plain_text = _MARKUP.sub(r"\1", part["description"])
            part["description"] = " ".join(plain_text.split())
        if isinstance(part.get("pattern"), str):
            part["pattern"] = part["pattern"].replace(r"\Z", "$")
        for value in part.values():
            _make_portable(value)
    elif isinstance(part, list):
        for element in part:
            _make_portable(element)


def _output() -> dict[str, Any]:
    return {
        "description": "An output value, tagged by type. A measurement's type is its kind (count, "
        "line_count, window ...) and its keys are its fields. A custom operator's value is "
        "its return value.",
        "allOf": [
            {
                "if": {"properties": {"type": {"const": name}}, "required": ["type"]},
                "then": {"$ref": _REF.format(name=kind.__name__)},
            }
            for name, kind in _OUTPUTS.items()
        ],
    }


def _custom_type(kind: type[Any]) -> dict[str, Any]:
    forms = dict.fromkeys(("Delay", "Duration", "Latency"), DURATION_FORM)
    forms["ListenAddress"] = LISTEN_FORM
    if kind.__name__ in forms:
        return {"type": "string", "description": forms[kind.__name__]}
    if kind is object:
        return {"description": "any value"}
    raise NotImplementedError(kind)


def main(arguments: Sequence[str]) -> int:
    """Writes the schemas into the folder that *arguments* names; returns the exit code."""
    if len(arguments) != 1:
        print("usage: python -m edgesdk.cli.schemas FOLDER", file=sys.stderr)
        return 2
    folder = Path(arguments[0])
    folder.mkdir(parents=True, exist_ok=True)
    for name in DOCUMENTS:
        text = json.dumps(schema(name), indent=1, ensure_ascii=False) + "\n"
        (folder / f"{name}.json").write_text(text, encoding="utf-8")
    for file in folder.glob("*.json"):
        if file.stem not in DOCUMENTS:
            file.unlink()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
