"""Reads model cards, fetches model files, and converts frames to tensors and tensors to values.

:class:`ModelRegistry` finds a :class:`ModelCard` by reference. A :class:`Codec` encodes frames for
one of its variants and decodes the backend's outputs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from edgesdk.models.card import ModelCard, load_card
from edgesdk.models.card_schema import Variant

if TYPE_CHECKING:
    from edgesdk.inference.artifacts import default_cache
    from edgesdk.models.codec import Codec
    from edgesdk.models.preprocess import Geometry
    from edgesdk.models.registry import ModelRegistry, RegisteredModel

__all__ = [
    "Codec",
    "Geometry",
    "ModelCard",
    "ModelRegistry",
    "RegisteredModel",
    "Variant",
    "default_cache",
    "load_card",
]

# A process that only reads cards needs no codec, and an accelerator's worker needs no registry.
_LATE = {
    "Codec": "edgesdk.models.codec",
    "Geometry": "edgesdk.models.preprocess",
    "ModelRegistry": "edgesdk.models.registry",
    "RegisteredModel": "edgesdk.models.registry",
    "default_cache": "edgesdk.inference.artifacts",
}


def __getattr__(name: str) -> Any:
    if name in _LATE:
        import importlib

        return getattr(importlib.import_module(_LATE[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
