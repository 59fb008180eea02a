"""Reads the detectors, models and tracked classes from Frigate's ``config.yml``.

The file holds passwords. Only the known keys of these sections are read, and no error quotes it.
"""

from __future__ import annotations

import codecs
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import yaml
from msgspec import Meta

from edgesdk.errors import UsageError

_MAX_BYTES = 4 << 20
_MAX_KEYS = 20_000  # of one mapping: nested merge keys multiply them
_MAX_TRACKED = 1000  # cameras, and classes of each: aliases multiply them
_ZMQ_DETECTOR = (0, 17)  # the release that added it
_MODELS_FORM = (0, 19)  # the release that moved the detectors into models:
_SECTIONS = ("detectors", "model", "models", "version")
_OTHER_SECTIONS = ("cameras", "mqtt")  # Frigate requires them

_Text = Annotated[str, Meta(max_length=1024, pattern=r"^[^\x00-\x1f]*\Z")]
_Identifier = Annotated[str, Meta(pattern=r"^[\w.-]{1,64}\Z")]
_Side = Annotated[int, Meta(ge=1, le=4096)]
Labels = Annotated[dict[int, _Text], Meta(max_length=4096)]
Attributes = Annotated[
    dict[_Text, Annotated[list[_Text], Meta(max_length=256)]], Meta(max_length=256)
]


class ModelSection(msgspec.Struct, kw_only=True, omit_defaults=True):
    """Frigate's ``model:``, or one entry of its ``models:``. None: the key is absent."""

    scene: _Text | None = None
    devices: Annotated[list[_Text], Meta(max_length=64)] | None = None
    path: _Text | None = None
    model_type: _Identifier | None = None
    width: _Side | None = None
    height: _Side | None = None
    input_tensor: Literal["nhwc", "nchw", "hwnc", "hwcn"] | None = None
    input_pixel_format: Literal["rgb", "bgr", "yuv"] | None = None
    input_dtype: Literal["int", "float", "float_denorm"] | None = None
    labelmap_path: _Text | None = None
    labelmap: Labels | None = None
    attributes_map: Attributes | None = None


class DetectorEntry(msgspec.Struct, kw_only=True):
    """One of Frigate's detectors. *endpoint* and the timeout apply to the type ``zmq``."""

    type: _Identifier = "cpu"
    device: Any = None  # only compared
    model_path: _Text | None = None
    endpoint: _Text | None = None
    request_timeout_ms: Annotated[int, Meta(ge=1, le=600_000)] | None = None


class _Sections(msgspec.Struct):
    detectors: Annotated[dict[Any, DetectorEntry | None], Meta(max_length=64)] | None = None
    model: ModelSection | None = None
    models: Annotated[list[ModelSection], Meta(max_length=16)] | None = None


@dataclass(frozen=True)
class FrigateConfig:
    """Holds each model of the file with its detectors.

    Attributes:
        folder: The file's directory, which is ``/config`` in Frigate's container.
        lists_models: Whether this Frigate takes ``models:`` instead of ``detectors:`` and
            ``model:``.
        predates_zmq: Whether the file's ``version`` is of a Frigate without the ``zmq`` detector.
        tracked: The classes in ``objects.track``, of all cameras.
        owner: The id of the user who owns the file, or else its directory; 0 if root owns both.
    """

    folder: Path
    models: list[tuple[ModelSection, list[DetectorEntry]]]
    lists_models: bool = False
    predates_zmq: bool = False
    tracked: tuple[str, ...] = ()
    owner: int = 0

    def on_host(self, path: str) -> Path | None:
        """Returns the file of this machine that Frigate knows as *path*, if it can be found."""
        relative = path.lstrip("/")
        candidates = (self.folder / relative.removeprefix("config/"), self.folder.parent / relative)
        return next(filter(os.path.isfile, (*candidates, Path("/", relative))), None)


class _Loader(yaml.SafeLoader):
    """Accepts what Frigate's YAML 1.2 parser accepts."""

    def compose_node(self, parent: Any, index: Any) -> Any:
        if not self.check_event(yaml.AliasEvent):  # an anchor may be redefined
            self.anchors.pop(self.peek_event().anchor, None)  # type: ignore[no-untyped-call]
        return super().compose_node(parent, index)

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        super().flatten_mapping(node)
        if len(node.value) > _MAX_KEYS:
            raise yaml.MarkedYAMLError(problem_mark=node.start_mark)

    def children(self, node: yaml.Node | None) -> dict[str, yaml.Node]:
        """Returns the values of a mapping by key; nothing for another node."""
        if not isinstance(node, yaml.MappingNode):
            return {}
        self.flatten_mapping(node)
        return {key.value: value for key, value in node.value if isinstance(key, yaml.ScalarNode)}

    def construct_bool(self, node: yaml.ScalarNode) -> bool | str:
        """Leaves yes, no, on and off as strings."""
        text: str = node.value
        return text.lower() == "true" if text.lower() in ("true", "false") else text


_Loader.add_constructor("tag:yaml.org,2002:bool", _Loader.construct_bool)


def read_frigate_config(path: Path) -> FrigateConfig:
    """Reads Frigate's configuration file, or the one in the directory *path*. Raises UsageError."""
    try:
        if path.is_dir():
            candidates = (path / name for name in ("config.yml", "config.yaml"))
            path = next((file for file in candidates if file.exists()), path / "config.yml")
        with path.open("rb") as file:
            raw = file.read(_MAX_BYTES + 1)
        owner = path.stat().st_uid or path.absolute().parent.stat().st_uid
    except OSError as error:
        raise UsageError(f"cannot read Frigate's configuration {path}: {error.strerror}") from None
    if len(raw) > _MAX_BYTES:
        raise UsageError(f"{path} is larger than {_MAX_BYTES >> 20} MiB; expected config.yml")

    document = _parse(path, raw)
    try:
        sections = msgspec.convert(document, _Sections, strict=False)
    except msgspec.ValidationError as error:
        key = str(error).rpartition(" `$.")[2].rstrip("`").replace("[...]", ".*")
        raise UsageError(f"{path}: {key} has a value that Frigate does not accept") from None

    folder = path.absolute().parent
    tracked = document["tracked"]
    if sections.models:
        models_with_detectors = [
            (model_entry, list(map(_detector_of, model_entry.devices or ["cpu"])))
            for model_entry in sections.models
        ]
        return FrigateConfig(
            folder, models_with_detectors, lists_models=True, tracked=tracked, owner=owner
        )

    detectors = [entry or DetectorEntry() for entry in (sections.detectors or {"": None}).values()]
    version = document.get("version")
    numbers = re.findall(r"\d{1,4}", str(version)) if isinstance(version, str | float) else []
    release = tuple(map(int, numbers[:2]))
    return FrigateConfig(
        folder,
        [(sections.model or ModelSection(), detectors)],
        lists_models=release >= _MODELS_FORM,
        predates_zmq=bool(release) and release < _ZMQ_DETECTOR,
        tracked=tracked,
        owner=owner,
    )


def _parse(path: Path, raw: bytes) -> dict[str, Any]:
    """Returns the top-level sections that concern detection, and the classes as ``tracked``. The
    other sections are never constructed."""
    is_utf16 = raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        loader = _Loader(raw.decode("utf-16" if is_utf16 else "utf-8-sig", errors="replace"))
        root = loader.get_single_node()
        nodes = loader.children(root)
        if not nodes.keys() & {"detectors", "model", "models", *_OTHER_SECTIONS}:
            raise UsageError(
                f"{path} is not a Frigate configuration: it has no cameras:, mqtt: or detectors:"
            )
        sections = {key: loader.construct_document(nodes[key]) for key in _SECTIONS if key in nodes}
        return sections | {"tracked": _tracked_classes(loader, root)}
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)
        where = f", line {mark.line + 1}, column {mark.column + 1}" if mark else ""
        raise UsageError(
            f"{path}{where}: invalid YAML; check the file in Frigate's configuration editor"
        ) from None


def _tracked_classes(loader: _Loader, root: yaml.Node | None) -> tuple[str, ...]:
    cameras = list(loader.children(loader.children(root).get("cameras")).values())
    classes: dict[str, None] = {}
    for section in (root, *cameras[:_MAX_TRACKED]):
        track = loader.children(loader.children(section).get("objects")).get("track")
        if not isinstance(track, yaml.SequenceNode):
            continue
        for item in track.value[:_MAX_TRACKED]:
            if isinstance(item, yaml.ScalarNode) and re.fullmatch(r"[\w .'-]{1,64}", item.value):
                classes[item.value] = None
    return tuple(classes) or ("person",)  # Frigate's default


def _detector_of(device: str) -> DetectorEntry:
    """Parses an entry of ``devices:``, such as ``edgetpu:usb`` or ``zmq:tcp://mac:5555``."""
    kind, _, address = device.partition(":")
    valid_kind = kind if re.fullmatch(r"\w{1,64}", kind) else "unknown"
    return DetectorEntry(
        type=valid_kind, device=address, endpoint=address if kind == "zmq" else None
    )
