"""Serializes a model to a byte stream for transfer between nodes, and deserializes it.

The stream starts with a header that contains the model card and the paths and sizes of its files,
followed by the file contents. The ``model`` call returns a chunk of it from a given offset.
"""

from __future__ import annotations

import hashlib
import shutil
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import IO, Annotated, Any, Literal, TypeVar

import msgspec

from edgesdk.errors import DigestMismatch, EdgeError, ModelError, WireError
from edgesdk.inference.model_file import MAX_WEIGHT_FILES, model_files
from edgesdk.models.card import ModelCard, load_card, path_problem
from edgesdk.models.card_schema import SsdAnchors
from edgesdk.models.registry import pin_of
from edgesdk.support import toml

CHUNK_BYTES = 1 << 20
MAX_MODEL_BYTES = 2 << 30
_MAX_CARD_BYTES = 256 << 10
_MAX_HEADER_BYTES = 320 << 10
_MAX_FILES = 64 + MAX_WEIGHT_FILES
_SPARE_BYTES = 64 << 20  # disk space that a transfer leaves free

# File types without code for the host. Opening .pt, .pkl and similar files runs code, and .npy may.
_MODEL_SUFFIXES = {".tflite", ".onnx", ".ort", ".xml", ".bin", ".pb", ".hef", ".rknn"}
_TEXT_SUFFIXES = {".txt", ".names", ".labels", ".csv", ".json", ""}

_LENGTH = struct.Struct("!I")
_Reference = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{16,64}$")]
_Size = Annotated[int, msgspec.Meta(ge=0, le=MAX_MODEL_BYTES + _MAX_HEADER_BYTES)]
_StreamId = Annotated[str, msgspec.Meta(max_length=32)]
_Message = TypeVar("_Message")
_Form = Literal["toml", "json"]
# What reading a card may raise if its file was edited after it was loaded.
_EDITED_CARD_ERRORS = (ValueError, LookupError, TypeError, AttributeError, msgspec.DecodeError)

encoded = msgspec.msgpack.Encoder().encode


class OfferedModel(msgspec.Struct, frozen=True, array_like=True):
    """A model that a node offers: the first 8 bytes of its card's digest, and its name."""

    key: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
    name: Annotated[str, msgspec.Meta(max_length=128)]


class _FileEntry(msgspec.Struct, frozen=True, array_like=True):
    path: Annotated[str, msgspec.Meta(min_length=1, max_length=512)]
    size: Annotated[int, msgspec.Meta(ge=0, le=MAX_MODEL_BYTES)]


class _Header(msgspec.Struct, frozen=True, array_like=True):
    """The header of a stream, preceded by its four-byte length."""

    form: _Form
    card: Annotated[bytes, msgspec.Meta(max_length=_MAX_CARD_BYTES)]
    files: Annotated[tuple[_FileEntry, ...], msgspec.Meta(max_length=_MAX_FILES)]


class ChunkRequest(msgspec.Struct, frozen=True, array_like=True):
    """Asks for up to *length* bytes at *offset* of a model's *stream*.

    *reference* is the model's pin, or the beginning of its card's digest.
    """

    reference: _Reference
    offset: _Size = 0
    stream: _StreamId = ""
    length: Annotated[int, msgspec.Meta(ge=1, le=CHUNK_BYTES)] = CHUNK_BYTES


class ModelChunk(msgspec.Struct, frozen=True, array_like=True):
    """A chunk of *data* at *offset* in a stream of *size* bytes. No data means retry later.

    If the node's stream differs from the requested one, it responds from the start.
    """

    stream: _StreamId
    size: _Size
    offset: _Size = 0
    data: Annotated[bytes, msgspec.Meta(max_length=CHUNK_BYTES)] = b""


@dataclass(frozen=True)
class ModelStream:
    """Reads a model of the registry, card and files, as one stream of bytes.

    *start* is the header with its length. *files* holds the path and size of each file.
    """

    id: str
    name: str
    size: int
    start: bytes
    files: Sequence[tuple[Path, int]]

    @staticmethod
    def from_card(card: ModelCard) -> ModelStream:
        """Lists the files of *card*. Raises EdgeError if peers would not take one of them."""
        return ModelStream._of(card, files_of(card), *_card_without_addresses(card))

    @staticmethod
    def without_weights(card: ModelCard) -> ModelStream:
        """Returns the stream of *card* without its model files. Raises EdgeError and OSError.

        Each variant gets its ``sha256``, so that the card has the same digest without the files.
        """
        form, text = _card_without_addresses(card)
        try:
            document = _parse_card(form, text)
            for table, variant in zip(document["variants"], card.variants, strict=True):
                table["sha256"] = card.sha256_of(variant)
                table.pop("source", None)  # a peer must not decide what a node downloads
        except _EDITED_CARD_ERRORS:
            raise ModelError(f"{card.path} has changed since it was loaded") from None
        return ModelStream._of(card, _text_files(card), "json", msgspec.json.encode(document))

    @staticmethod
    def _of(card: ModelCard, paths: list[str], form: _Form, text: bytes) -> ModelStream:
        files = [(file, file.stat().st_size) for file in map(card.directory.joinpath, paths)]
        sizes = [size for _, size in files]
        entries = tuple(_FileEntry(path, size) for path, size in zip(paths, sizes, strict=True))
        header = encoded(_Header(form, text, entries))
        if (
            len(text) > _MAX_CARD_BYTES
            or len(files) > _MAX_FILES
            or len(header) > _MAX_HEADER_BYTES
        ):
            raise ModelError(f"a card of {len(text)} bytes with {len(files)} files is too large")

        start = _LENGTH.pack(len(header)) + header
        total_bytes = len(start) + sum(sizes)
        return ModelStream(
            hashlib.sha256(start).hexdigest()[:32], card.name, total_bytes, start, files
        )

    def read(self, offset: int, length: int) -> bytes:
        data = self.start[offset : offset + length]
        file_start = len(self.start)
        for path, size in self.files:
            file_offset = offset + len(data) - file_start
            if len(data) < length and 0 <= file_offset < size:
                with path.open("rb") as file:
                    file.seek(file_offset)
                    data += file.read(min(length - len(data), size - file_offset))
            file_start += size
        return data

    def save(self, path: Path) -> None:
        """Writes the whole stream to *path*. Raises OSError, and ModelError if it would not fit."""
        require_room(path.parent, self.size)
        with path.open("wb") as file:
            for offset in range(0, self.size, CHUNK_BYTES):
                file.write(self.read(offset, CHUNK_BYTES))


def require_room(folder: Path, size: int) -> None:
    """Raises ModelError unless a stream of *size* bytes can be stored and unpacked in *folder*."""
    free = shutil.disk_usage(folder).free
    if free < 2 * size + _SPARE_BYTES:
        raise ModelError(
            f"not enough disk space for a model in {folder}: {2 * size >> 20} MiB are needed, "
            f"{free >> 20} MiB are free"
        )


def _parse_card(form: _Form, text: bytes) -> Any:
    return msgspec.json.decode(text) if form == "json" else toml.loads(text.decode("utf-8-sig"))


def _card_without_addresses(card: ModelCard) -> tuple[_Form, bytes]:
    """Returns the form and text of *card* without the addresses of its files.

    They may be private, and do not enter the digest. A peer receives the files themselves.
    """
    text = card.path.read_bytes()
    form: _Form = "json" if card.path.suffix == ".json" else "toml"
    try:
        document = _parse_card(form, text)
        removed = []
        for variant in document["variants"]:
            if isinstance(variant.get("source"), str):
                removed.append(variant.pop("source"))
    except _EDITED_CARD_ERRORS:
        return form, text  # edited since it was loaded: the receiver's check reports that
    return ("json", msgspec.json.encode(document)) if removed else (form, text)


def unpacked(stream: Path, folder: Path, reference: str) -> ModelCard:
    """Writes a stream's files below *folder* and returns the card, if it is the one asked for."""
    try:
        with stream.open("rb") as file:
            card = load_card(_unpack(file, folder))
        received = {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}
        if received != {card.path.name, *files_of(card)}:
            raise DigestMismatch(
                f"{card.name}: the files do not match those listed in its model card"
            )
        if not card.digest.startswith(reference) and pin_of(card) != reference:
            raise DigestMismatch(f"{card.name} has the digest {card.digest}, not {reference}")
        for variant in card.variants:
            if card.is_present(variant):
                card.check_file(variant)
        return card
    except EdgeError as error:  # any error here is caused by the sender's data
        raise DigestMismatch(str(error)) from None


def _unpack(file: IO[bytes], folder: Path) -> Path:
    (length,) = _LENGTH.unpack(file.read(_LENGTH.size).ljust(_LENGTH.size, b"\0"))
    header = decoded(file.read(min(length, _MAX_HEADER_BYTES)), _Header)
    folder.mkdir(parents=True)
    card_path = folder / f"card.{header.form}"
    card_path.write_bytes(header.card)

    weights: set[Path] = set()
    for entry in header.files:
        path = folder / entry.path
        if path not in weights:
            _check_path(entry.path)
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("xb") as target:
            remaining = entry.size
            while remaining and (data := file.read(min(remaining, CHUNK_BYTES))):
                target.write(data)
                remaining -= len(data)
        weights.update(model_files(path)[1:])
    return card_path


def files_of(card: ModelCard) -> list[str]:
    """Returns the paths of the files of *card*, relative to its folder.

    The present variants, labels and anchors come first, and then the variants' weights. Raises
    WireError if a file's type cannot be transferred.
    """
    present = [variant for variant in card.variants if card.is_present(variant)]
    for variant in present:
        _check_path(variant.file)
    paths = sorted({*(str(Path(variant.file)) for variant in present), *_text_files(card)})

    # Weights may have any name, so a receiver accepts them only after the model that names them.
    weights: set[str] = set()
    for variant in present:
        files = model_files(card.file_of(variant))
        weights.update(str(path.relative_to(card.directory)) for path in files)
    return paths + sorted(weights - set(paths))


def _text_files(card: ModelCard) -> list[str]:
    texts = [card.document.labels_file]
    if isinstance(card.decode, SsdAnchors):
        texts.append(card.decode.anchors_file)
    paths = sorted({text for text in texts if text})
    for path in paths:
        _check_path(path)
    return paths


def _check_path(path: str) -> None:
    """Raises ModelError for a path outside the directory or a file type that can hold code."""
    problem = path_problem(path)
    if not problem and PurePosixPath(path).suffix.lower() not in _MODEL_SUFFIXES | _TEXT_SUFFIXES:
        problem = f"{path!r}: this file type cannot be transferred between nodes"
    if problem:
        raise WireError(problem)


def decoded(body: Any, kind: type[_Message]) -> _Message:
    if not isinstance(body, bytes):
        raise WireError(f"expected a model message as bytes, got {type(body).__name__}")
    try:
        return msgspec.msgpack.decode(body, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise WireError(f"malformed model message: {error}") from None
