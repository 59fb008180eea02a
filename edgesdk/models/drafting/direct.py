"""Provides the card of a model file or an address that an application names directly.

The card is drafted as by ``edgesdk models add``, but in the cache, and it is not registered.
"""

from __future__ import annotations

import functools
import logging
import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.errors import CardError, ModelNotFound
from edgesdk.inference.model_file import fingerprint, has_fingerprint
from edgesdk.models.bare_file import EDGE_TPU_SUFFIX, check_not_pytorch
from edgesdk.models.card import ModelCard, load_card
from edgesdk.models.drafting.importing import (
    CONFIGS,
    import_address,
    import_file,
    model_in,
    recall_import,
)
from edgesdk.models.labels import LABEL_FILE, LABEL_FILES
from edgesdk.models.metadata import exporter_sidecars
from edgesdk.models.remote import Progress
from edgesdk.support.model_references import MODEL_LIST_HINT
from edgesdk.support.redaction import redact

if TYPE_CHECKING:
    from edgesdk.models.drafting.card_draft import Draft
    from edgesdk.models.drafting.importing import SavedDraft

log = logging.getLogger(__name__)

# Raise it when drafting corrects a wrong card, so that the cached drafts of files are made again.
_DRAFTING_REVISION = 4
# Its drafts stay in use, although a new one may be better, since operator ids depend on them.
_KEPT_REVISION = 3


def card_of_address(address: str, cache: Path, progress: Progress) -> ModelCard:
    """Returns the card of the model at *address*. Only the first call needs the network.

    Raises as :func:`~edgesdk.models.drafting.importing.import_address`, and CardError if the draft
    is incomplete.
    """
    card, draft = recall_import(address, cache) or import_address(address, cache, progress)
    return _load_draft(card, draft, redact(address.partition("?")[0]), f"edit {card}")


def card_of_file(path: Path, cache: Path) -> ModelCard:
    """Returns the card of the model file at *path*, as the file is now.

    That is ``STEM.card.toml`` beside it if that describes this version of the file, and otherwise a
    draft. Raises ModelError, or BackendError if no backend loads the file.
    """
    check_not_pytorch(path)
    model = model_in(path, cache).absolute()
    if not os.path.isfile(model):
        problem = "no such file"
        if "," in str(path):
            problem += f"; {MODEL_LIST_HINT}"
        elif len(path.parts) == 2 and not os.path.exists(path.parts[0]):
            problem += f"; for a Hugging Face repository, write hf://{path}"
        raise ModelNotFound(f"{path}: {problem}")

    # An Edge TPU file and its CPU counterpart share one card.
    counterpart = model.with_name(model.name.replace(EDGE_TPU_SUFFIX, ".tflite"))
    model = counterpart if counterpart.exists() else model
    remedy = f"run edgesdk models add {shlex.quote(str(path))} and edit the card that it writes"
    if (card_path := model.with_name(f"{model.stem}.card.toml")).exists():
        own_card = load_card(card_path)
        digests = [variant.sha256 for variant in own_card.variants if variant.file == model.name]
        if any(not digest or has_fingerprint(model, digest) for digest in digests):
            return own_card
        remedy = f"update file and sha256 in {card_path.name}"
        _warn_once(f"{card_path} is not used, because it describes another file than {model.name}")

    identity = _identity(model, _DRAFTING_REVISION, LABEL_FILES)
    card, draft = (
        recall_import(identity, cache)
        or recall_import(_identity(model, _KEPT_REVISION, (LABEL_FILE,)), cache)
        or import_file(model, cache, identity)
    )
    return _load_draft(card, draft, str(path), remedy)


def _load_draft(card: Path, draft: Draft | SavedDraft, reference: str, remedy: str) -> ModelCard:
    # The user who edited a draft has seen its gaps.
    if card.read_bytes() == draft.text.encode():
        if draft.missing_keys:
            raise CardError(
                f"{reference} lacks some of what a card needs: {'; '.join(draft.missing_keys)}. "
                f"To complete it, {remedy}"
            )
        if draft.doubtful:
            _warn_once(
                f"{reference}: check its drafted card: {'; '.join(draft.doubtful)}. To correct it, "
                f"{remedy}"
            )
    return load_card(card)


def _identity(model: Path, revision: int, label_files: tuple[str, ...]) -> str:
    """Returns a text that changes with every file that the draft of *model* is made from."""
    folder = model.parent.parent if model.parent.name == "onnx" else model.parent
    compiled = model.with_name(f"{model.stem}{EDGE_TPU_SUFFIX}")
    configs = [folder / name for name in CONFIGS]
    sidecars = [model.with_name(name) for name in (*exporter_sidecars(model.name), *label_files)]
    others = filter(os.path.isfile, (compiled, *configs, *sidecars))
    files = " ".join(f"{file} {fingerprint(file)}" for file in (model, *others))
    return f"{revision} {files}"


@functools.lru_cache(maxsize=256)
def _warn_once(message: str) -> None:
    log.warning("%s", message)
