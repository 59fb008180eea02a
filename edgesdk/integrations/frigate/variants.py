"""Adds further files of the same model to one of Frigate's uploads, for other kinds of device."""

from __future__ import annotations

import hashlib
import json
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.errors import ModelInvalid, ModelNotFound
from edgesdk.integrations.frigate.cards import InputForm, VariantFile, card_document, input_size
from edgesdk.integrations.frigate.models import (
    MAX_MODEL_BYTES,
    FrigateModels,
    ReceivedModel,
    write_if_changed,
)
from edgesdk.models import ModelRegistry
from edgesdk.models.card import load_card
from edgesdk.models.drafting.file_format import format_of, read_signature
from edgesdk.models.validation.verify import VerifyResult, verify

if TYPE_CHECKING:
    from edgesdk.models.card import ModelCard

_CPU_FORMATS = (".onnx", ".tflite", ".xml")


class AddedVariant(NamedTuple):
    """Holds the card with the new variant, and the results of its verification.

    If *compared*, the new file and an earlier one both ran on this machine, and agreed.
    """

    card: ModelCard
    results: list[VerifyResult]
    compared: bool


def add_variant(registry: ModelRegistry, model: str, file: Path) -> AddedVariant:
    """Verifies *file* against the upload *model* on this machine's devices, and stores a copy.

    *model* is the file name that Frigate sent, or the name of one of its cards. A running pool
    loads the variant by itself. Raises ModelInvalid, having stored nothing, if the files disagree.
    """
    models = FrigateModels(registry)
    name, received = _find(models, model)
    parts, suffix, digest = _read_model(file)
    if digest == received.sha256:
        raise ModelInvalid(f"{file} is the file that Frigate uploaded; expected another format")

    folder = models.file(received).parent
    form = models.expected_form(received)
    names = (f"variant-{digest}{suffix}", f"variant-{digest}.bin")
    earlier = [stored for stored in models.files(received) if stored.sha256 != digest]
    # The pool watches the upload's folder, so the trial has its own.
    with tempfile.TemporaryDirectory(dir=folder) as trial:
        for path in folder.iterdir():
            if path.is_file() and path.name not in names:
                Path(trial, path.name).symlink_to(path.absolute())
        for part, data in zip(names, parts, strict=False):
            write_if_changed(Path(trial, part), data)

        try:
            new = VariantFile(names[0], suffix, digest, read_signature(Path(trial, names[0])))
        except ModelInvalid as error:
            raise ModelInvalid(str(error).replace(f"{trial}/{names[0]}", str(file))) from None
        sizes = {size for stored in (*earlier, new) if (size := input_size(stored.signature))}
        if len(sizes) > 1:
            size_list = " and ".join(f"{width}x{height}" for height, width in sorted(sizes))
            raise ModelInvalid(f"{file} and {name} have different input sizes: {size_list}")

        card = Path(trial, "trial.json")
        write_if_changed(card, json.dumps(card_document(name, [*earlier, new], form)).encode())
        results = list(verify(load_card(card)))

    own_results = [result for result in results if result.file == new.file]
    successes = [result for result in own_results if result.outcome in ("runs", "agrees")]
    for result in own_results:
        # A file for an accelerator may fail only because the pool has that device open.
        is_broken = result.outcome == "failed" and not successes and suffix in _CPU_FORMATS
        if result.outcome == "disagrees" or is_broken:
            detail = result.detail.replace(f"{trial}/{names[0]}", str(file))
            raise ModelInvalid(f"{file} was not added to {name}: on {result.backend}: {detail}")

    for part, data in reversed(list(zip(names, parts, strict=False))):  # the weights first
        write_if_changed(folder / part, data)
    others_ran = any(
        other.outcome in ("runs", "agrees") for other in results if other not in own_results
    )
    compared = others_ran and any(result.outcome == "agrees" for result in own_results)
    return AddedVariant(models.card(name, form, received), results, compared)


def is_awaited(registry: ModelRegistry, name: str) -> bool:
    """Returns whether Frigate's configuration names a file *name* that it has not uploaded yet."""
    models = FrigateModels(registry)
    return name not in models and models.configured_form(name) is not None


def add_waiting_variant(registry: ModelRegistry, name: str, file: Path) -> list[VerifyResult]:
    """Runs *file* on this machine's devices, and stores a copy as a variant of the next upload of
    *name*, for which :func:`is_awaited` holds. Returns the results.

    Raises ModelInvalid, having stored nothing, if it does not fit Frigate's configuration.
    """
    models = FrigateModels(registry)
    form = models.configured_form(name)
    assert form is not None
    parts, suffix, digest = _read_model(file)
    with tempfile.TemporaryDirectory() as folder:
        card = trial_card(file, form, Path(folder))
        if (size := card.input_size) != (form.width, form.height):
            raise ModelInvalid(
                f"{file} takes {size[0]}x{size[1]} images, but Frigate's configuration has "
                f"{form.width}x{form.height} for {name}"
            )
        results = [replace(result, file=file.name) for result in verify(card)]

    outcomes = {result.outcome for result in results}
    if suffix in _CPU_FORMATS and "failed" in outcomes and not outcomes & {"runs", "agrees"}:
        detail = next(result.detail for result in results if result.outcome == "failed")
        raise ModelInvalid(f"{file} was not added to {name}: {detail}")
    for part_suffix, data in reversed(list(zip((suffix, ".bin"), parts, strict=False))):
        write_if_changed(models.waiting_folder(name) / f"variant-{digest}{part_suffix}", data)
    return results


def trial_card(file: Path, form: InputForm | None, folder: Path) -> ModelCard:
    """Stores *file* in the empty *folder* as the pool would store Frigate's upload, and returns its
    card for requests of *form*, by default the likeliest. Raises EdgeError."""
    models = FrigateModels(ModelRegistry(folder))
    parts, suffix, _ = _read_model(file)
    if suffix == ".xml":
        models.add_weights(file)
    received = models.store(file.resolve().name, parts[0])
    return models.card(file.name, form or models.expected_form(received), received)


def remove_variants(registry: ModelRegistry, model: str) -> int:
    """Deletes the pool's copies of the variants of the upload *model*, and returns their number."""
    models = FrigateModels(registry)
    paths = models.variants_for(model if is_awaited(registry, model) else _find(models, model)[0])
    for path in paths:
        for file in (path, path.with_suffix(".bin"), path.with_name(f"{path.name}.signature")):
            file.unlink(missing_ok=True)
    return len(paths)


def _find(models: FrigateModels, model: str) -> tuple[str, ReceivedModel]:
    for name in reversed(models.names()):
        received = models[name]
        if model == name or models.file(received).with_name(f"{Path(model).name}.json").is_file():
            return name, received
    uploads = ", ".join(models.names()) or "none yet; run edgesdk serve --frigate-config first"
    raise ModelNotFound(
        f"Frigate has not uploaded a model {model!r} to this machine and user; uploads: {uploads}"
    )


def _read_model(file: Path) -> tuple[list[bytes], str, str]:
    """Returns the content of *file* and of its weights, if any; its format; and its SHA-256."""
    parts = [_read(file)]
    if not (suffix := format_of(parts[0])):
        raise ModelInvalid(f"{file} is not an ONNX, TensorFlow Lite, OpenVINO, Hailo or RKNN file")
    if suffix == ".xml":
        parts.append(_read(file.with_suffix(".bin")))
    return parts, suffix, hashlib.sha256(b"".join(parts)).hexdigest()


def _read(path: Path) -> bytes:
    try:
        if not path.is_file() or path.stat().st_size > MAX_MODEL_BYTES:
            raise ModelNotFound(f"{path}: expected a file of at most {MAX_MODEL_BYTES >> 20} MiB")
        return path.read_bytes()
    except OSError as error:
        raise ModelNotFound(f"cannot read {path}: {error.strerror}") from None
