"""Identifies the file of a model by its fingerprint, and checks it before a runtime opens it."""

from __future__ import annotations

import hashlib
import math
import stat
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path, PurePosixPath
from typing import Any

from edgesdk.errors import CardError, DigestMismatch, ModelInvalid, ModelNotFound
from edgesdk.inference.onnx_weights import external_locations

__all__ = [
    "ModelFile",
    "card_shapes",
    "check_file",
    "check_outputs",
    "check_size",
    "fingerprint",
    "model_files",
    "sha256_of",
]

MAX_TENSOR_BYTES = 1 << 30
MAX_WEIGHT_FILES = 1000
# A smaller file is quick to hash, and could change twice within one tick of its timestamps.
_REHASH_BYTES = 32 << 20


def model_files(path: Path) -> tuple[Path, ...]:
    """Returns the files that make up the model at *path*, in the order in which they are hashed.

    Those that an ONNX file names are included even if they are missing. Raises as
    :func:`weight_names`.
    """
    weights = [path.parent / name for name in weight_names(path)]
    if path.suffix.lower() == ".xml":  # an IR may have no weights
        weights = [file for file in weights if file.exists()]
    return (path, *weights)


def real_path(path: Path) -> Path:
    """Returns the target of the link *path*, if the model's weights are links to the files beside
    that; otherwise *path*. Runtimes refuse weights that resolve to another folder."""
    target = path.resolve()
    names = weight_names(path)
    is_beside = all((path.parent / name).resolve() == target.parent / name for name in names)
    return target if names and is_beside and target.suffix == path.suffix else path


def weight_names(path: Path) -> tuple[str, ...]:
    """Returns the files with the weights of the model at *path*, relative to its folder: the
    ``.bin`` of an OpenVINO IR, or the external data of an ONNX file.

    Raises ModelInvalid if it names a file outside that folder, or too many.
    """
    if path.suffix.lower() == ".xml":
        return (path.with_suffix(".bin").name,)
    try:
        if path.suffix.lower() != ".onnx" or not path.is_file():
            return ()
        return _onnx_weight_names(path, _version_of(path))
    except OSError:
        return ()  # reported when the file is hashed or loaded


@lru_cache(maxsize=256)
def _onnx_weight_names(path: Path, version: object) -> tuple[str, ...]:
    try:
        locations = [PurePosixPath(location) for location in external_locations(path)]
    except ValueError:
        return ()  # the runtime explains how it is damaged

    remedy = "export it again with its weights in one file beside it"
    if len(locations) > MAX_WEIGHT_FILES:
        raise ModelInvalid(f"{path} has its weights in {len(locations)} files; {remedy}")
    for location in locations:
        is_inside = not location.is_absolute() and ".." not in location.parts
        if not is_inside or not location.name or "\0" in str(location):
            raise ModelInvalid(
                f"{path} has weights outside its folder, in {str(location)!r}; {remedy}"
            )
    return tuple(sorted({str(location) for location in locations}))


def _version_of(file: Path) -> tuple[int, ...]:
    status = file.stat()
    return status.st_size, status.st_dev, status.st_ino, status.st_ctime_ns


def sha256_of(*paths: Path) -> str:
    """Returns the hex digest of the concatenated bytes of *paths*.

    Raises ModelNotFound if a file is missing, and ModelInvalid if it is not a regular file or
    cannot be read.
    """
    digest = hashlib.sha256()
    try:
        for path in paths:
            if not stat.S_ISREG(path.stat().st_mode):  # reading a pipe would block
                raise ModelInvalid(f"{path}: not a regular file")
            with path.open("rb") as f:
                while chunk := f.read(1 << 20):
                    digest.update(chunk)
    except FileNotFoundError as e:
        raise ModelNotFound(f"{e.filename}: no such file") from None
    except OSError as e:
        raise ModelInvalid(f"{e.filename}: cannot be read: {e.strerror}") from None
    return digest.hexdigest()


def fingerprint(path: Path) -> str:
    """Returns the hex SHA-256 of the model at *path*: of that file, followed by its weights.

    Raises ModelNotFound or ModelInvalid, as :func:`sha256_of` does.
    """
    return _digest(model_files(path))


def has_fingerprint(path: Path, sha256: str) -> bool:
    """Returns whether *sha256* is that of the model at *path*. For an ONNX model with external
    weights it may be that of the ``.onnx`` file alone, as in cards of release 0.4. Raises as
    :func:`fingerprint`."""
    return sha256.lower() == fingerprint(path) or omits_weights(path, sha256)


def omits_weights(path: Path, sha256: str) -> bool:
    """Returns whether *sha256* is that of the ONNX file *path* without its external weights."""
    has_weights = path.suffix.lower() == ".onnx" and bool(weight_names(path))
    return has_weights and sha256.lower() == _digest((path,))


def _digest(files: tuple[Path, ...]) -> str:
    try:
        versions = [_version_of(file) for file in files]
    except OSError:
        versions = []  # sha256_of explains it
    if sum(size for size, *_ in versions) < _REHASH_BYTES:
        return sha256_of(*files)
    return _cached_sha256(files, *versions)


@lru_cache(maxsize=256)
def _cached_sha256(files: tuple[Path, ...], *versions: object) -> str:
    """Reads a large model once while it is unchanged, although each load checks it."""
    return sha256_of(*files)


@dataclass(frozen=True, slots=True)
class ModelFile:
    """Describes a model file: a variant of a card, or any file by its path.

    *inputs* and *outputs* may be empty, in which case the file alone defines them. *dtypes* and
    *decode* are for runtimes that do not open the file themselves.

    Attributes:
        sha256: The hex digest of the file, followed by any files with its weights. If it is set,
            ``prepare`` rejects a model that differs.
        precision: The card's precision, such as ``fp32``.
        inputs: The card's input names and shapes at batch size 1. They fix the file's dynamic
            dimensions; -1 leaves one unspecified.
        outputs: The card's output names.
        dtypes: The types of the card's inputs.
        decode: The kind of the card's ``[decode]``.
        is_resized: Whether *inputs* are meant to replace the file's fixed sizes.
    """

    path: Path
    sha256: str = ""
    precision: str = "unknown"
    inputs: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    outputs: tuple[str, ...] = ()
    dtypes: Mapping[str, str] = field(default_factory=dict)
    decode: str = ""
    is_resized: bool = False

    @classmethod
    def of(cls, path: Path | str, **fields: Any) -> ModelFile:
        """Returns the file at *path* with its digest, which costs one read of it."""
        path = Path(path)
        return cls(path, sha256=fingerprint(path), **fields)


def check_file(model: ModelFile) -> None:
    """Raises ModelInvalid where the file cannot be read, DigestMismatch where its
    digest differs.
    """
    try:
        if not model.path.is_file():
            raise ModelInvalid(f"there is no model file at {model.path}")
        if model.path.stat().st_size == 0:
            raise ModelInvalid(f"{model.path} is empty")
    except OSError as error:
        raise ModelInvalid(f"{model.path} cannot be read: {error.strerror}") from error
    if model.sha256 and not has_fingerprint(model.path, model.sha256):
        actual = fingerprint(model.path)
        raise DigestMismatch(
            f"{model.path} has SHA-256 {actual[:16]}…, expected {model.sha256[:16].lower()}…; pull "
            "it again, or correct the card"
        )


def card_shapes(model: ModelFile, inputs: Sequence[Sequence[str]]) -> list[tuple[int, ...] | None]:
    """Returns the card's shape for each of a file's *inputs*, or None where the card has none.

    *inputs* holds the names of each input, in file order. A card may omit the name of its image
    input (it is then ``""``), which matches the first input that no other name matches. Raises
    CardError if the card names an input that the file lacks.
    """
    unmatched = dict(model.inputs)
    unnamed = unmatched.pop("", None)
    shapes = [
        next((unmatched.pop(name) for name in names if name in unmatched), None) for names in inputs
    ]
    if unmatched:
        input_names = ", ".join(repr(names[0]) for names in inputs)
        raise CardError(
            f"the card of {model.path.name} names input {next(iter(unmatched))!r}; the file has "
            f"{input_names}"
        )
    if unnamed is not None and None in shapes:
        shapes[shapes.index(None)] = unnamed
    return shapes


def check_outputs(model: ModelFile, names: Sequence[str]) -> None:
    """Raises CardError where the card names an output that is not among the file's *names*."""
    for name in model.outputs:
        if name not in names:
            raise CardError(
                f"the card of {model.path.name} names output {name!r}; "
                f"the file has {', '.join(map(repr, names))}"
            )


def check_size(path: str, name: str, shape: Sequence[int | None], item_bytes: int) -> None:
    """Raises ModelInvalid for an implausibly large tensor. A file or card of a few bytes can
    request more memory than the machine has.
    """
    size = math.prod(n or 1 for n in shape) * item_bytes
    if size > MAX_TENSOR_BYTES:
        raise ModelInvalid(
            f"{path}: tensor {name!r} of shape {list(shape)} takes {size / 2**30:,.1f} GiB; "
            f"at most {MAX_TENSOR_BYTES >> 30} GiB is allowed"
        )
