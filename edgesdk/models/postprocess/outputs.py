"""Assigns output tensors to a decoder's roles.

Outputs are bound by the names in the card. A role that the card omits is taken from the file or
inferred from shape and dtype, once at load time, and is logged. The output order is never used,
because it differs between builds of one model.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import CardError, InferFailed
from edgesdk.inference import Quantisation
from edgesdk.models.card import ModelCard, roles_of
from edgesdk.models.card_schema import AnchorFree, Classify, SsdNms, Variant, YoloAnchors

NOT_FINITE = "its output is not finite"


@dataclass(frozen=True)
class Binding:
    """Holds tensor names by role. *inferred* has those that the card omits."""

    names: Mapping[str, str]
    inferred: Mapping[str, str]
    quantisation: Mapping[str, Quantisation]


def bind_outputs(card: ModelCard, variant: Variant, tensors: Mapping[str, Any]) -> Binding:
    """Binds the roles of *card* to *tensors*: specs of a session, or arrays, by name.

    :raises CardError: a named output is missing, or a role cannot be inferred from shapes.
    """
    names: dict[str, str] = {}
    quantisation: dict[str, Quantisation] = {}
    for role, output in card.outputs_of(variant).items():
        tensor_name = _find(output.name, tensors)
        if tensor_name is None:
            raise CardError(
                f"{card.path}: outputs.{role} = {output.name!r} is not in {variant.file}, "
                f"which has {_listing(tensors)}"
            )
        names[role] = tensor_name
        if output.quantisation is not None:
            quantisation[role] = output.quantisation

    required, optional = roles_of(card.decode)
    if isinstance(card.decode, Classify) and (names or card.heads):
        required = tuple(card.heads) or tuple(names)
    missing = [r for r in (*required, *optional) if r not in names]
    free = {name: tensor for name, tensor in tensors.items() if name not in names.values()}
    inferred = _fill_roles(missing, free, are_heads=bool(card.heads))

    boxes = {**names, **inferred}.get("boxes")
    width = tensors[boxes].shape[-1:] if boxes else (4,)
    if width == (5,) and "scores" in inferred:  # the fifth number is the score; these are masks
        del inferred["scores"]

    unbound = [r for r in required if r not in names and r not in inferred]
    if unbound == ["scores"] and isinstance(card.decode, SsdNms) and width in ((5,), (None,), ()):
        unbound = []  # or the runtime does not know the shape yet
    if unbound:
        raise CardError(
            f"{card.path}: cannot determine which output is {' and '.join(unbound)}; name it under "
            f"[outputs]. {variant.file} has {_listing(tensors)}"
        )

    bound = {**names, **inferred}
    # Decoders without roles take all outputs, by name.
    by_name = {name: name for name in tensors if isinstance(card.decode, AnchorFree | YoloAnchors)}
    for role, name in (bound or by_name).items():
        stated = getattr(tensors[name], "quantisation", None)
        if stated is not None:
            quantisation.setdefault(role, stated)
    return Binding(bound, inferred, quantisation)


def _fill_roles(
    missing: Sequence[str], free: Mapping[str, Any], *, are_heads: bool
) -> dict[str, str]:
    """Assigns the *free* tensors to the *missing* roles: as the runtime states, then by a head's
    name, then by shape and dtype."""
    inferred = {}
    for name, tensor in free.items():
        stated_role = getattr(tensor, "role", "")
        if stated_role in missing:
            inferred[stated_role] = name

    if are_heads:
        for head in missing:
            if tensor_name := _find(head, free):
                inferred[head] = tensor_name

    if len(inferred) < len(missing):
        unresolved = [role for role in missing if role not in inferred]
        unused = {name: tensor for name, tensor in free.items() if name not in inferred.values()}
        inferred |= infer_roles(unresolved, unused)
    return inferred


def real_values(array: NDArray[Any], quantisation: Quantisation | None) -> NDArray[Any]:
    """Returns an output's real values, as float32 if it was quantised or float16."""
    if quantisation is not None and array.dtype.kind in "iu":
        values = array.astype(np.float32)
        values -= quantisation.zero_point
        values *= quantisation.scale
        return values
    return array.astype(np.float32) if array.dtype == np.float16 else array


def not_finite(model: str) -> InferFailed:
    """Returns the error for NaN or infinity in place of a result. Its detail is ``NOT_FINITE``."""
    return InferFailed(
        f"{model}: {NOT_FINITE} (NaN or infinity); save a frame of this camera as scene.npy "
        'beside the card, add golden = { input = "scene.npy", outputs = "scene.json" } to the '
        f"card, and run: edgesdk models verify {model} --record",
        detail=NOT_FINITE,
    )


def _find(name: str, tensors: Mapping[str, Any]) -> str | None:
    """The tensor that *name* means: runtimes add ``:0`` to TensorFlow's names, or drop it."""
    for candidate in (name, f"{name}:0", name.removesuffix(":0")):
        if candidate in tensors:
            return candidate
    return next((n for n, t in tensors.items() if name in getattr(t, "aliases", ())), None)


# Exporters' names for the outputs after NMS. A model may also have raw boxes or masks.
_CONVENTIONAL_NAMES = (
    {
        "boxes": "detection_boxes",
        "scores": "detection_scores",
        "classes": "detection_classes",
        "count": "num_detections",
    },
    {"boxes": "boxes", "scores": "scores", "classes": "labels"},
)


def infer_roles(missing: Sequence[str], tensors: Mapping[str, Any]) -> dict[str, str]:
    """Returns tensor names by role, from shapes and dtypes. An ambiguous role is omitted."""
    by_short_name = {name.removesuffix(":0"): name for name in tensors}
    for convention in _CONVENTIONAL_NAMES:
        if set(convention.values()) <= set(by_short_name):
            return {
                role: by_short_name[name] for role, name in convention.items() if role in missing
            }

    shapes = {n: tuple(t.shape) for n, t in tensors.items()}
    if len(missing) == 1 and len(shapes) == 1 and "count" not in missing:  # masks are no count
        return {missing[0]: next(iter(shapes))}
    box_rank = max((len(s) for s in shapes.values() if s[-1:] and s[-1] in _BOX_WIDTHS), default=0)
    rules: dict[str, Callable[[str], bool]] = {
        "boxes": lambda n: len(shapes[n]) == max(box_rank, 2) and shapes[n][-1] in _BOX_WIDTHS,
        "detections": lambda n: shapes[n][-1:] == (7,),
        "predictions": lambda n: len(shapes[n]) == 3,
        "count": lambda n: (
            (len(shapes[n]) == 1 or shapes[n] in ((1, 1), ()))
            and not (_name_suggests_role("classes", n) or _name_suggests_role("scores", n))
        ),
        "classes": lambda n: (
            np.dtype(tensors[n].dtype).kind in "iu" or _name_suggests_role("classes", n)
        ),
        "scores": lambda n: np.dtype(tensors[n].dtype).kind == "f",
        "vector": lambda n: len(shapes[n]) >= 2,
    }

    inferred: dict[str, str] = {}
    unassigned = set(shapes)
    for role in rules:
        if role in missing:
            fitting = [n for n in unassigned if rules[role](n)]
            if len(fitting) > 1:
                fitting = [n for n in fitting if _name_suggests_role(role, n)]
            if len(fitting) == 1:
                inferred[role] = fitting[0]
                unassigned.discard(fitting[0])
        if role == "boxes" and role in inferred:  # masks have more axes than boxes
            unassigned = {n for n in unassigned if len(shapes[n]) <= len(shapes[inferred[role]])}
    return inferred


_HINTS = {
    "boxes": ("box", "dets", "regress", "location"),
    "count": ("num", "count"),
    "classes": ("class", "label"),
    "scores": ("score", "conf", "prob", "logit", "class"),
}


def _name_suggests_role(role: str, name: str) -> bool:
    return any(hint in name.lower() for hint in _HINTS.get(role, ()))


# 5: with the score; 16, 18: followed by 6 or 7 key points, as MediaPipe has them
_BOX_WIDTHS = (4, 5, 16, 18)


def _listing(tensors: Mapping[str, Any]) -> str:
    return ", ".join(f"{n!r} {list(t.shape)} {t.dtype}" for n, t in tensors.items())
