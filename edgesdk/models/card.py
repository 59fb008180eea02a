"""Loads and validates model cards.

A :class:`ModelCard` is immutable and may be shared between threads. Its :attr:`~ModelCard.digest`
covers the model's behaviour (task, bytes, preprocessing, decoding, labels) but not its location, so
copies of a card in different directories have the same digest.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import Any, Literal

import msgspec

from edgesdk.errors import CardError, ConfigError, DigestMismatch, EdgeError, ModelNotFound
from edgesdk.inference import ModelFile
from edgesdk.inference.model_file import fingerprint, omits_weights
from edgesdk.models.card_schema import (
    AnchorFree,
    BoxesAndScores,
    CardDocument,
    Classify,
    Decode,
    DetectionOutput,
    Embed,
    InputTensor,
    Outputs,
    OutputTensor,
    Raw,
    SsdAnchors,
    SsdNms,
    TflitePostprocess,
    Thresholds,
    Variant,
    YoloAnchors,
)
from edgesdk.models.labels import label_problem, parse_labels
from edgesdk.support.toml import read_text
from edgesdk.support.toml.places import KeyPath
from edgesdk.support.toml.structs import ErrorList, dotted, read_struct

CATALOGUE = Path(__file__).parent / "catalogue"

_TASK_OF = {Classify: "classify", Embed: "embed", Raw: "raw"}


@dataclass(frozen=True, eq=False)
class ModelCard:
    """Describes a model: its document, the location of its files, and its class names.

    Attributes:
        labels: Class names by id. Empty if only the model file has them, or if a classifier has
            several heads.
        heads: For such a classifier, each head's labels by id.
        backbone: The model whose outputs it takes, resolved by the registry.
    """

    document: CardDocument
    path: Path
    directory: Path
    labels: Mapping[int, str]
    decode: Decode
    heads: Mapping[str, Mapping[int, str]] = field(default_factory=dict)
    backbone: ModelCard | None = None

    @property
    def name(self) -> str:
        return self.document.name

    @property
    def task(self) -> str:
        return self.document.task

    @property
    def variants(self) -> tuple[Variant, ...]:
        return self.document.variants

    @property
    def classes(self) -> tuple[str, ...]:
        """Returns the names of all classes, each once."""
        tables = [self.labels, *self.heads.values()]
        return tuple(dict.fromkeys(name for table in tables for name in table.values()))

    @property
    def keypoints(self) -> tuple[int, int] | None:
        """Returns a pose model's points per object and numbers per point; else None."""
        return getattr(self.decode, "keypoints", None) or None

    @cached_property
    def input_size(self) -> tuple[int, int]:
        """Returns width and height in pixels of the image input of the first variant."""
        return size_of(self._image_input())

    @property
    def stretches_images(self) -> bool:
        """Returns whether an image fills that input, whatever its aspect ratio."""
        return self._image_input().resize == "stretch"

    def _image_input(self) -> InputTensor:
        if self.backbone is not None:
            return self.backbone._image_input()
        return next(spec for spec in self.inputs_of(self.variants[0]) if spec.constant is None)

    def inputs_of(self, variant: Variant) -> tuple[InputTensor, ...]:
        return variant.inputs if variant.inputs is not None else self.document.inputs

    def outputs_of(self, variant: Variant) -> dict[str, OutputTensor]:
        """Returns the card's outputs by role."""
        declared = variant.outputs if variant.outputs is not None else self.document.outputs
        return {k: OutputTensor(name=v) if isinstance(v, str) else v for k, v in declared.items()}

    def file_of(self, variant: Variant) -> Path:
        """Returns where the variant's file is, or would be once it is pulled."""
        return self.directory / variant.file

    def is_present(self, variant: Variant) -> bool:
        return self.file_of(variant).is_file()

    @property
    def has_files(self) -> bool:
        """Returns whether the file of any variant is present."""
        return any(map(self.is_present, self.variants))

    @cached_property
    def digest(self) -> str:
        """Returns the hex SHA-256 of everything that determines the model's results; may read its
        files.
        """
        doc = self.document
        variants = [
            (self.sha256_of(v), v.precision, self.inputs_of(v), self.outputs_of(v))
            for v in doc.variants
        ]
        anchors_digest = ""
        if isinstance(self.decode, SsdAnchors) and self.decode.anchors_file:
            anchors_digest = fingerprint(self.directory / self.decode.anchors_file)
        labels: object = sorted(self.labels.items())
        if self.heads:
            labels = [(name, sorted(table.items())) for name, table in sorted(self.heads.items())]
        hashed_fields = [doc.name, doc.task, variants, self.decode, labels, anchors_digest]
        return hashlib.sha256(
            msgspec.msgpack.encode(hashed_fields, order="deterministic")
        ).hexdigest()

    @property
    def similarity(self) -> float | None:
        """Returns an embedder's match threshold; None if the card has none."""
        return self.document.similarity

    @property
    def thresholds(self) -> Thresholds | None:
        """Returns the scores at which a detector's objects are tracked; None for the defaults."""
        return self.document.thresholds or self._catalogue_thresholds

    @property
    def custom_thresholds(self) -> Thresholds | None:
        """Returns the card's thresholds; None if it has none, or the catalogue has the same ones
        for this model.

        Only these are pinned and sent to peers, since a node finds the others in its catalogue.
        """
        thresholds = self.document.thresholds
        if thresholds is None or thresholds == self._catalogue_thresholds:
            return None
        return thresholds

    @cached_property
    def _catalogue_thresholds(self) -> Thresholds | None:
        with suppress(EdgeError):  # another model, or one whose files are missing
            built_in = load_card(CATALOGUE / f"{self.name}.toml")
            if built_in.document.thresholds is not None and built_in.digest == self.digest:
                return built_in.document.thresholds
        return None

    def sha256_of(self, variant: Variant) -> str:
        """Returns the variant's fingerprint in lower case.

        It is the card's ``sha256`` if that covers all of the model's files, and is otherwise
        computed from their bytes.
        """
        if variant.sha256 and not omits_weights(self.file_of(variant), variant.sha256):
            return variant.sha256.lower()
        try:
            return fingerprint(self.file_of(variant))
        except ModelNotFound as error:
            remedy = f"if peers are to run it, give its variant a sha256 in {self.path}"
            if self.is_present(variant):
                remedy = f"it has the weights of {variant.file}, so copy it there too"
            raise ModelNotFound(f"{error}; {remedy}") from None

    def check_file(self, variant: Variant) -> str:
        """Reads the variant's file and returns its fingerprint.

        Raises ModelNotFound if the file is missing, and DigestMismatch if it differs from the card.
        """
        path = self.file_of(variant)
        remedy = f"; run: edgesdk models pull {self.name}" if variant.source else ""
        if not path.exists():
            raise ModelNotFound(f"{self.name}: {path} is missing{remedy}")
        actual = fingerprint(path)
        if (
            variant.sha256
            and actual != variant.sha256.lower()
            and not omits_weights(path, variant.sha256)
        ):
            raise DigestMismatch(
                f"{self.name}: {path} has sha256 {actual}, but its card specifies "
                f"{variant.sha256.lower()}: the file is damaged or a different version{remedy}"
            )
        return actual

    def model_file(self, variant: Variant) -> ModelFile:
        """Returns the variant as a backend's ModelFile. The backend verifies its digest."""
        inputs = {
            spec.name: tuple(1 if d < 0 else d for d in spec.shape)
            for spec in self.inputs_of(variant)
        }
        outputs = tuple(output.name for output in self.outputs_of(variant).values())
        return ModelFile(
            self.file_of(variant),
            self.sha256_of(variant),
            variant.precision or "unknown",
            inputs,
            outputs,
            {spec.name: spec.dtype for spec in self.inputs_of(variant)},
            str(self.decode.__struct_config__.tag),
            is_resized="@" in self.name,
        )


def load_card(path: Path | str, *, directory: Path | None = None) -> ModelCard:
    """Reads and validates a card, without reading the model files.

    *directory* is the base of the card's relative paths, by default its own directory. Raises
    CardError with the file and each invalid key, its value and the expected value.
    """
    path = Path(path)
    root = path.resolve().parent if directory is None else directory
    cards: list[ModelCard] = []

    def check(doc: CardDocument, errors: ErrorList) -> None:
        decode = _decode_of(doc, errors)
        _check_document(doc, decode, errors)
        labels, heads = _labels_of(doc, root, errors)
        cards.append(ModelCard(doc, path, root, labels, decode, heads))

    if not os.path.isfile(path):  # False too where the folder may not be read
        raise CardError(f"{path}: no such file")
    form: Literal["toml", "json"] = "json" if path.suffix == ".json" else "toml"
    try:
        text = read_text(path, most_mib=4, expected="a model card")
        read_struct(text, CardDocument, file=str(path), check=check, form=form)
    except ConfigError as error:
        raise CardError(str(error)) from None
    return cards[0]


def with_size(card: ModelCard, size: str) -> ModelCard:
    """Returns *card* at the *size* of a reference, such as ``@320x320``, which may be empty."""
    return at_size(card, *map(int, size[1:].split("x"))) if size else card


def at_size(card: ModelCard, width: int, height: int) -> ModelCard:
    """Returns *card* with another image input size. Whether the model file supports it is checked
    at load time. Raises CardError if it has no image input.
    """
    if card.document.backbone is not None:
        raise CardError(f"{card.path}: it takes the outputs of another model, not images")
    sides = {"H": height, "W": width}

    def resized_input(spec: InputTensor) -> InputTensor:
        shape = spec.shape
        if spec.constant is None:
            axes = (layout_of(spec) or "")[-len(shape) :]
            shape = tuple(sides.get(axis, size) for axis, size in zip(axes, shape, strict=False))
        return msgspec.structs.replace(spec, shape=shape)

    def resized(inputs: tuple[InputTensor, ...] | None) -> Any:
        return None if inputs is None else tuple(map(resized_input, inputs))

    document = msgspec.structs.replace(
        card.document,
        name=f"{card.name}@{width}x{height}",
        inputs=resized(card.document.inputs),
        variants=tuple(
            msgspec.structs.replace(variant, inputs=resized(variant.inputs))
            for variant in card.variants
        ),
    )
    return replace(card, document=document)


def _add(errors: ErrorList, keys: KeyPath, text: str) -> None:
    """Adds an error that names its key."""
    errors.add(keys, f"{dotted(keys)}: {text}" if keys else text)


def _check_document(doc: CardDocument, decode: Decode, errors: ErrorList) -> None:
    """Adds the errors that type checking cannot detect."""
    paths: list[tuple[KeyPath, str | None]] = []
    tables: list[tuple[KeyPath, Variant | CardDocument]] = [((), doc)]
    for i, variant in enumerate(doc.variants):
        tables.append((("variants", i), variant))
        paths.append((("variants", i, "file"), variant.file))
        if variant.source is not None and variant.sha256 is None:
            text = "a variant with a source has to be pinned by sha256"
            _add(errors, ("variants", i, "sha256"), text)

    for keys, table in tables:
        for i, spec in enumerate(table.inputs or ()):
            for key, problem in _input_problems(spec, is_head=doc.backbone is not None):
                key_path: KeyPath = (*keys, "inputs", i, key) if key else (*keys, "inputs", i)
                _add(errors, key_path, problem)
        for role, problem in _role_problems(decode, table.outputs or {}):
            _add(errors, (*keys, "outputs", role), problem)

    if isinstance(decode, SsdAnchors):
        if (decode.anchors is None) == (decode.anchors_file is None):
            text = 'kind = "ssd-anchors" needs either the table [decode.anchors] or anchors_file'
            _add(errors, ("decode",), text)
        paths.append((("decode", "anchors_file"), decode.anchors_file))
    if getattr(decode, "extra", 0) not in (0, extra_columns(decode)):
        text = f"the key points take {extra_columns(decode)} numbers of each box; remove extra"
        _add(errors, ("decode", "extra"), text)

    if doc.golden is not None:
        paths.append((("golden", "input"), doc.golden.input))
        paths.append((("golden", "outputs"), doc.golden.outputs))
    for keys, path in paths:
        if path is not None and (path_error := path_problem(path)):
            _add(errors, keys, path_error)

    if doc.similarity is not None and doc.task != "embed":
        _add(errors, ("similarity",), f'only task = "embed" has a similarity, not {doc.task!r}')
    if doc.thresholds is not None and doc.task != "detect":
        _add(errors, ("thresholds",), f'only task = "detect" has thresholds, not {doc.task!r}')
    if not doc.inputs and any(v.inputs is None for v in doc.variants):
        _add(errors, (), "[[inputs]] is missing: the model's input tensors")


def _decode_of(doc: CardDocument, errors: ErrorList) -> Decode:
    if doc.decode is not None:
        task = _TASK_OF.get(type(doc.decode), "detect")
        if task != doc.task and doc.task != "raw":
            text = f'this decoder is for the task "{task}", but the card specifies "{doc.task}"'
            _add(errors, ("decode", "kind"), text)
        return doc.decode
    if doc.task == "detect":
        _add(errors, (), '[decode] is missing: task = "detect" requires a box decoder')
    defaults: dict[str, Decode] = {"classify": Classify(), "embed": Embed()}
    return defaults.get(doc.task, Raw())


def path_problem(text: str) -> str | None:
    """Returns why *text* is invalid as a path in a card, or None. Paths must stay below the card's
    directory.
    """
    path = PurePosixPath(text)
    if text and "\0" not in text and not path.is_absolute() and ".." not in path.parts:
        return None
    expected = "a path inside the card's directory, relative to it (a symbolic link is allowed)"
    return f"{text!r}: expected {expected}"


def layout_of(spec: InputTensor) -> str | None:
    """Returns NHWC or NCHW: from the card, or else from the position of the channels."""
    if spec.layout is not None:
        return spec.layout
    if spec.shape[-1] == spec.channels:
        return "NHWC"
    return "NCHW" if len(spec.shape) > 2 and spec.shape[-3] == spec.channels else None


def size_of(spec: InputTensor) -> tuple[int, int]:
    """Returns width and height of an image input, with a batch axis or without."""
    axis = (layout_of(spec) or "NHWC").index("H") - 4  # from the end: N may be absent
    return spec.shape[axis + 1], spec.shape[axis]


def _input_problems(spec: InputTensor, *, is_head: bool) -> Iterator[tuple[str, str]]:
    """Yields each invalid key with its error. If *is_head*, the input is a backbone's output."""
    if spec.constant is not None:
        if not spec.name:
            yield "", "an input with a constant needs its name"
        return
    if is_head:
        if not spec.name or min(spec.shape[1:], default=1) < 1:
            yield (
                "",
                "an input from a backbone needs its name, and only the batch dimension may be -1",
            )
        return
    if spec.output is not None:
        yield "output", "this input is another model's output; name that model as the backbone"

    layout = layout_of(spec)
    channels = spec.channels
    shape = list(spec.shape)
    if len(shape) not in (3, 4):
        text = "an image has 4 dimensions, such as [1, 300, 300, 3], or 3 without a batch"
        yield "shape", f"{shape}: {text}"
    elif layout is None:
        text = f"neither NHWC nor NCHW with {channels} channels ({spec.colour}); set layout"
        yield "shape", f"{shape}: {text}"
    elif shape[layout.index("C") - 4] != channels:
        axis = layout.index("C") - 4 + len(shape)
        text = f"{spec.colour} in {layout} has {channels} channels, at index {axis}"
        yield "shape", f"{shape}: {text}"
    elif shape[0] == 0 or min(shape[1:]) < 1:
        text = "height and width are numbers; only the first dimension (batch) may be -1"
        yield "shape", f"{shape}: {text}"

    for key, value in (("mean", spec.mean), ("scale", spec.scale)):
        if isinstance(value, tuple) and len(value) != channels:
            yield (
                key,
                f"{list(value)}: expected {channels} numbers, one per channel of {spec.colour}",
            )
    if 0 in (spec.scale if isinstance(spec.scale, tuple) else (spec.scale,)):
        yield "scale", "must not be 0: pixel values are divided by it"
    if spec.dtype in ("int32", "int64"):
        yield "dtype", f"{spec.dtype!r}: an image is uint8, int8, float16 or float32"
    if spec.quantisation is not None and spec.dtype not in ("uint8", "int8"):
        yield "quantisation", f"only uint8 and int8 are quantised, not {spec.dtype}"


def roles_of(decode: Decode) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns the required and the optional roles of *decode*."""
    match decode:
        case SsdNms() | TflitePostprocess():
            return ("boxes", "scores", "classes"), ("count",)
        case DetectionOutput():
            return ("detections",), ()
        case SsdAnchors() | BoxesAndScores():
            return ("boxes", "scores"), ()
        case Classify():
            return ("scores",), ()
        case Embed():
            return ("vector",), ()
        case Raw() | AnchorFree() | YoloAnchors():  # all that there are
            return (), ()
        case _:
            return ("predictions",), ()


def extra_columns(decode: Decode) -> int:
    """Returns how many numbers follow the scores in each row that *decode* reads."""
    points, numbers = getattr(decode, "keypoints", None) or (0, 0)
    return points * numbers or getattr(decode, "extra", 0)


def _role_problems(decode: Decode, outputs: Outputs) -> Iterator[tuple[str, str]]:
    """Finds roles that *decode* does not have, and two roles on one tensor."""
    if isinstance(decode, Raw | Classify):  # a classifier's heads have any names
        return
    valid_roles = [role for roles in roles_of(decode) for role in roles]
    names: dict[str, str] = {}
    for role, output in outputs.items():
        name = output.name if isinstance(output, OutputTensor) else output
        if role not in valid_roles:
            yield role, f"this decoder has no such role; it has {', '.join(valid_roles)}"
        elif name in names:
            yield role, f"{name!r} is already the role {names[name]!r}"
        names[name] = role


def _labels_of(
    doc: CardDocument, root: Path, errors: ErrorList
) -> tuple[dict[int, str], dict[str, dict[int, str]]]:
    """Returns the labels by id, and those of each head if the card has a list per head."""
    if doc.labels is not None and doc.labels_file is not None:
        _add(errors, ("labels_file",), "labels are given twice: as labels and as labels_file")

    heads: dict[str, dict[int, str]] = {}
    labels: dict[int, str] = {}
    if isinstance(doc.labels, dict):
        for text, label in doc.labels.items():
            if isinstance(label, tuple):
                heads[text] = dict(enumerate(label))
            elif re.fullmatch(r"-?[0-9]{1,9}", text):
                labels[int(text)] = label
            else:
                _add(errors, ("labels", text), f"{text!r}: expected an integer id")
    elif doc.labels is not None:
        labels = dict(enumerate(doc.labels))
    elif doc.labels_file is not None:
        try:
            labels = read_labels(root, doc.labels_file)
        except (CardError, ConfigError) as e:
            _add(errors, ("labels_file",), f"{doc.labels_file!r}: {e}")

    if heads and (labels or doc.task != "classify"):
        text = "per-head label lists are for classifiers only, and every head needs one"
        _add(errors, ("labels",), text)

    for table in (labels, *heads.values()):
        if problem := label_problem(table):
            _add(errors, ("labels" if doc.labels is not None else "labels_file",), problem)
            break
    return labels, heads


def read_labels(root: Path, name: str) -> dict[int, str]:
    """Reads the label file *name* in the folder *root*. Raises CardError and ConfigError."""
    path = root / name
    if problem := path_problem(name):
        raise CardError(problem)
    if not path.exists():
        raise CardError(f"there is no such file in {root}")
    if not path.is_file():  # reading a pipe would block
        raise CardError("not a regular file")
    return parse_labels(read_text(path, most_mib=8, expected="a label file"), str(path))
