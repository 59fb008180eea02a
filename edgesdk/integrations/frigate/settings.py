"""Derives the settings with which Frigate uses the pool, keeping its model where possible.

Frigate's own detectors choose, download or convert a model. Its ``zmq`` detector only uploads
``model.path``, so that path must name the file that the previous detector really ran.
"""

from __future__ import annotations

import dataclasses
import os
import re
import shlex
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import msgspec
import yaml
from msgspec.structs import replace

from edgesdk.config import FRIGATE_USER
from edgesdk.errors import EdgeError
from edgesdk.integrations.frigate.bindings import REGISTRY_SUFFIX
from edgesdk.integrations.frigate.cards import DEFAULT_SIDE, MODEL_TYPES, InputForm
from edgesdk.integrations.frigate.config import (
    Attributes,
    DetectorEntry,
    FrigateConfig,
    Labels,
    ModelSection,
)
from edgesdk.integrations.frigate.models import FrigateModels, read_json

if TYPE_CHECKING:
    from edgesdk.models import ModelRegistry

DEFAULT_TIMEOUT_MS = 200
MARGIN_MS = 15
"""Between the answer limit and Frigate's ``request_timeout_ms``."""
CPU_MODEL = "/cpu_model.tflite"
CORAL_MODEL = "/edgetpu_model.tflite"
_OPENVINO_MODEL = ModelSection(
    path="/openvino-model/ssdlite_mobilenet_v2.xml",
    width=300,
    height=300,
    input_tensor="nhwc",
    input_pixel_format="bgr",
    labelmap_path="/openvino-model/coco_91cl_bkgr.txt",
)
_CACHE = "/config/model_cache"
_COCO_80 = "/labelmap/coco-80.txt"
_COCO_DETECTOR = "detect, has class car"
_HAILO_MODEL = "yolov6n.hef"
_HAILO_SIDE = 640
_RKNN_PRESET = "deci-fp16-yolonas_s"
_RKNN_TYPES = {"frigate": "yolo-generic", "deci": "yolonas", "rock": "yolox"}
_ACCELERATORS = {"edgetpu": "Coral", "hailo8l": "Hailo", "hailo": "Hailo", "rknn": "Rockchip NPU"}
_SUPPORTED = {"cpu", "openvino", "onnx", "rocm", "zmq", *_ACCELERATORS}
_SERVER = re.compile(r"tcp://([A-Za-z0-9.-]{1,200}):[0-9]{1,5}")


class _PlusInfo(msgspec.Struct, rename="camel"):
    """The description that Frigate stores beside a Frigate+ model."""

    supported_detectors: list[str]
    type: str
    width: int
    height: int
    input_shape: Any
    pixel_format: Any
    label_map: Labels
    input_data_type: Any = None
    attributes: Attributes | None = None


@dataclass
class FrigateSettings:
    """Holds Frigate's new settings, and what follows from them for the pool.

    Attributes:
        models: Each model, with the number of detectors to list for it.
        lists_models: See :class:`FrigateConfig`.
        timeout_ms: Frigate's ``request_timeout_ms``.
        servers: The ZeroMQ detector servers on other machines that Frigate used so far.
        notes: What the administrator must know or do.
        obstacles: Why Frigate must not be switched yet, each with its remedy.
        users: The ids of the users as whom Frigate may connect to a Unix socket.
    """

    models: list[tuple[ModelSection, int]] = field(default_factory=list)
    lists_models: bool = False
    timeout_ms: int = DEFAULT_TIMEOUT_MS
    servers: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    obstacles: list[str] = field(default_factory=list)
    users: list[int] = field(default_factory=lambda: [FRIGATE_USER])

    @property
    def answer_limit_ms(self) -> int | None:
        """Returns the answer limit that follows from the timeout; None for the default."""
        return None if self.timeout_ms == DEFAULT_TIMEOUT_MS else self.timeout_ms - MARGIN_MS

    def with_answer_limit(self, limit_ms: int | None) -> FrigateSettings:
        """Returns settings with which Frigate waits at least until the answer limit."""
        if limit_ms is None or limit_ms < self.timeout_ms:
            return self
        if not self.lists_models:
            return dataclasses.replace(self, timeout_ms=limit_ms + MARGIN_MS)
        note = (
            f"With models:, Frigate always waits {DEFAULT_TIMEOUT_MS} ms, so it discards later "
            f"responses. Lower the answer limit of {limit_ms} ms."
        )
        return dataclasses.replace(self, notes=[*self.notes, note])

    def to_yaml(self, endpoints: Sequence[str]) -> str:
        """Returns the sections for Frigate's file, with detectors that use *endpoints* in turn."""
        lines = ["models:" if self.lists_models else "detectors:"]
        for model, detectors in self.models:
            count = max(2, len(endpoints), detectors)
            used = [endpoints[number % len(endpoints)] for number in range(count)]
            if self.lists_models:
                devices = [f"zmq:{endpoint}" for endpoint in used]
                first, *rest = _lines(replace(model, devices=devices))
                lines += [f"  - {first}", *(f"    {line}" for line in rest)]
                continue

            timeout = ""
            if self.timeout_ms != DEFAULT_TIMEOUT_MS:
                timeout = f", request_timeout_ms: {self.timeout_ms}"
            for number, endpoint in enumerate(used):
                quoted = msgspec.json.encode(endpoint).decode()
                lines.append(f"  pool{number}: {{type: zmq, endpoint: {quoted}{timeout}}}")
            lines += ["model:", *(f"  {line}" for line in _lines(model))]
        return "\n".join(lines)


def default_settings() -> FrigateSettings:
    """Returns settings that work in every installation: the model in Frigate's image."""
    return FrigateSettings([(ModelSection(path=CPU_MODEL), 1)])


def settings_for(config: FrigateConfig, registry: ModelRegistry) -> FrigateSettings:
    """Converts *config* to use the pool.

    Records in *registry*'s cache the models' input formats and where OpenVINO weights are, and
    downloads a catalogue model if Frigate's cannot be kept. Raises ModelError if the cache cannot
    be written.
    """
    settings = FrigateSettings(lists_models=config.lists_models)
    if config.owner not in (0, FRIGATE_USER):
        # From 0.19, Frigate gives /config to its user. An earlier one still has that upgrade ahead,
        # and a file of the caller's may be a copy.
        is_certain = config.lists_models and config.owner != os.geteuid()
        settings.users = [config.owner] if is_certain else [config.owner, FRIGATE_USER]
    if config.predates_zmq:
        settings.obstacles.append(
            "This file was written for a Frigate that has no zmq detector. First upgrade Frigate "
            "to 0.17 or later and start it once, then run this command again."
        )

    converter = _Converter(config, registry, settings)
    for model, detectors in config.models:
        new = converter.convert(replace(model, devices=None), detectors)
        settings.models.append((new, _detector_count(detectors)))
        # The pool then loads the model before its first request, even if the file hides its size.
        if form := configured_form(new):
            with suppress(EdgeError):  # the first request reveals it too
                FrigateModels(registry).add_form(upload_name(new), form)

    _take_over_servers(config, settings)
    settings.notes[:] = dict.fromkeys(settings.notes)
    return settings


def _take_over_servers(config: FrigateConfig, settings: FrigateSettings) -> None:
    """Copies the timeout and the remote servers of Frigate's ``zmq`` detectors to *settings*."""
    zmq_detectors: list[DetectorEntry] = []
    for _, detectors in config.models:
        zmq_detectors += [detector for detector in detectors if detector.type == "zmq"]

    if zmq_detectors and not config.lists_models:
        timeouts = [detector.request_timeout_ms or DEFAULT_TIMEOUT_MS for detector in zmq_detectors]
        settings.timeout_ms = max(2 * MARGIN_MS, *timeouts)

    endpoints = [detector.endpoint or "" for detector in zmq_detectors]
    settings.servers = list(dict.fromkeys(filter(_is_remote, endpoints)))
    for server in settings.servers:
        settings.notes.append(
            f"The detector server {server} is now a device of the pool. After you have changed "
            f"Frigate's file, start edgesdk serve with --detector-server {server} to keep it."
        )


def _detector_count(detectors: Sequence[DetectorEntry]) -> int:
    """Returns one detector per device plus one, so that no device idles between requests."""
    devices: set[object] = set()
    for number, detector in enumerate(detectors):
        if detector.type in _ACCELERATORS:  # each has a device of its own, even if none is named
            devices.add(number)
        elif detector.type != "zmq":
            device = detector.device if isinstance(detector.device, str | int) else None
            devices.add((detector.type, device))
        elif _is_remote(detector.endpoint or ""):
            devices.add(detector.endpoint)
    return max(len(detectors), len(devices) + 1)


class _Converter:
    """Finds the ``model:`` section for each model of *config*, and adds advice to *settings*."""

    def __init__(
        self, config: FrigateConfig, registry: ModelRegistry, settings: FrigateSettings
    ) -> None:
        self._config = config
        self._registry = registry
        self._add_note = settings.notes.append
        self._add_obstacle = settings.obstacles.append

    def convert(self, model: ModelSection, detectors: Sequence[DetectorEntry]) -> ModelSection:
        # An accelerator's file is the one to upload; the others become its variants.
        ranked = sorted(detectors, key=lambda d: (d.type not in _ACCELERATORS, d.type == "cpu"))
        usable = [
            detector
            for detector in ranked
            if detector.type in _SUPPORTED or detector.type.endswith("_tfl")
        ]
        for kind in dict.fromkeys(detector.type for detector in ranked if detector not in usable):
            self._add_note(f"The pool cannot use the model or the hardware of the {kind} detector.")
        if not usable:
            return self._substitute(model)

        kind = usable[0].type
        path = usable[0].model_path or model.path
        converted = self._for_detector(replace(model, path=path), kind)
        if converted.input_tensor in ("hwnc", "hwcn"):
            # The pool transposes it as the file requires.
            converted = replace(converted, input_tensor="nhwc")
        if kind in _ACCELERATORS:
            self._add_note(f"The pool takes over the {_ACCELERATORS[kind]} when Frigate restarts.")

        variant_paths = [
            detector.model_path
            for detector in usable[1:]
            if detector.model_path not in (None, converted.path)
        ]
        if converted.path == CORAL_MODEL and CPU_MODEL not in variant_paths:
            variant_paths.append(CPU_MODEL)
        for variant_path in dict.fromkeys(variant_paths):
            self._offer_variant(converted.path or "", variant_path or "")
        return converted

    def _for_detector(self, model: ModelSection, kind: str) -> ModelSection:
        if model.path and model.path.startswith("plus://"):
            model = self._plus(model, kind)
        if kind in ("hailo8l", "hailo"):
            return self._hailo(model)
        if kind == "rknn":
            return self._rknn(model)
        if not model.path and kind == "openvino":
            fields = msgspec.to_builtins(replace(model, path=None))
            model = replace(_OPENVINO_MODEL, **fields)
        if not model.path:
            return replace(model, path=CORAL_MODEL if kind == "edgetpu" else CPU_MODEL)
        return self._openvino(model, model.path) if model.path.lower().endswith(".xml") else model

    def _plus(self, model: ModelSection, kind: str) -> ModelSection:
        """Frigate rejects ``plus://`` unless the model's description lists the ``zmq`` detector."""
        path = f"{_CACHE}/{(model.path or '').removeprefix('plus://')}"
        file = self._config.on_host(f"{path}.json")
        info = None if file is None else read_json(file, _PlusInfo)
        if not info:
            self._add_note(
                "The description of the Frigate+ model is not in model_cache beside the file. If "
                "Frigate reports that the model does not support the detector type zmq, run this "
                "command again with the config.yml in Frigate's own config directory."
            )
            return model

        if "zmq" in info.supported_detectors and kind != "rknn":
            return model
        self._add_note(
            "Frigate does not allow this plus:// model with a zmq detector, so the settings name "
            "its downloaded file. To update it, let Frigate download the new model with your "
            "previous detector, and run this command again."
        )
        return replace(
            model,
            path=path,
            model_type=info.type,
            width=info.width,
            height=info.height,
            input_tensor=info.input_shape,
            input_pixel_format=info.pixel_format,
            input_dtype=info.input_data_type or model.input_dtype,
            labelmap_path=None,
            labelmap={**info.label_map, **(model.labelmap or {})},
            attributes_map={**(info.attributes or {}), **(model.attributes_map or {})} or None,
        )

    def _hailo(self, model: ModelSection) -> ModelSection:
        path = model.path or ""
        if path and not path.startswith(("http://", "https://", "www.")):
            return model
        # Only the file's name: a URL may hold credentials.
        name = PurePosixPath(urlsplit(path).path).name if path.endswith(".hef") else _HAILO_MODEL
        candidates = (f"{_CACHE}/{name}", f"{_CACHE}/hailo/{name}")
        host_path = next(filter(self._config.on_host, candidates), None)
        if host_path is None:
            self._add_note(
                f"Check that Frigate has downloaded {candidates[0]}; it was not found here."
            )
        model = replace(model, path=host_path or candidates[0])
        if name != _HAILO_MODEL:
            return model
        labels = model.labelmap_path or _COCO_80
        return replace(model, width=_HAILO_SIDE, height=_HAILO_SIDE, labelmap_path=labels)

    def _rknn(self, model: ModelSection) -> ModelSection:
        path = model.path or _RKNN_PRESET
        if path.endswith(".rknn") or path.startswith("plus://"):
            return model
        with_pixel_input = replace(model, input_tensor="nhwc", input_dtype=None)
        if "/" in path:  # Frigate has converted this ONNX file
            converted = str(PurePosixPath(path).with_suffix(".rknn"))
            if self._config.on_host(converted) is None:
                self._add_note(
                    f"Check that Frigate has created {converted}; it was not found here."
                )
            self._offer_variant(converted, path)
            return replace(with_pixel_input, path=converted)
        cache = self._config.folder / "model_cache" / "rknn_cache"
        files = sorted(
            file.name for file in cache.glob("*.rknn") if file.name.startswith(f"{path}-")
        )
        name = files[-1] if files else f"{path}-{_rockchip_soc()}-v2.3.2-2.rknn"
        if not files:
            self._add_note(
                f"Check the name of {name} in {_CACHE}/rknn_cache; it was not found here."
            )
        kind = _RKNN_TYPES.get(path.partition("-")[0], model.model_type)
        return replace(with_pixel_input, path=f"{_CACHE}/rknn_cache/{name}", model_type=kind)

    def _openvino(self, model: ModelSection, path: str) -> ModelSection:
        xml = self._config.on_host(path)
        if xml is not None and self._config.on_host(f"{path[:-4]}.bin") is not None:
            FrigateModels(self._registry).add_weights(xml)
            self._add_note(f"The pool reads the model's weights from {xml.with_suffix('.bin')}.")
            return model
        folder = PurePosixPath("/", path).parent
        target = self._config.folder / str(folder).lstrip("/").removeprefix("config").lstrip("/")
        copy = shlex.join(["docker", "cp", f"frigate:{folder}/.", str(target)])
        self._add_note(
            f"Frigate does not upload the weights of {PurePosixPath(path).name}, and they were not "
            "found on this machine. To keep that model instead, copy it out of the container and "
            f"run this command again before you change Frigate's file: {copy}"
        )
        return self._substitute(model)

    def _substitute(self, model: ModelSection) -> ModelSection:
        """Returns the section of a COCO detector that the pool provides, or else of Frigate's."""
        if _has_custom_labels(model):
            self._add_note("Your label map was left out: the new model has other classes.")

        coco = self._registry.resolve("yolox-nano")
        try:
            obtained = self._registry.obtain(_COCO_DETECTOR)
        except EdgeError:
            self._add_note(
                "No catalogue model could be downloaded, so the settings use Frigate's CPU model. "
                "For a GPU or NPU, run edgesdk models pull yolox-nano, then this command again."
            )
            self._check_classes(model, "Frigate's CPU model", coco.classes)
            return ModelSection(scene=model.scene, path=CPU_MODEL, labelmap=self._vehicles(truck=7))

        card = obtained.card
        if obtained.fallback:
            self._add_note(obtained.fallback)
        self._check_classes(model, card.name, card.classes)
        self._add_note(
            f"The settings use the pool's model {card.name}; Frigate needs no file for it."
        )

        width, height = card.input_size
        is_bgr = card.inputs_of(card.variants[0])[0].colour.startswith("BGR")
        is_coco = card.labels == coco.labels
        # Frigate compares labels with objects.track, where they are in lower case.
        labels = {id_: name.lower() for id_, name in card.labels.items()}
        return ModelSection(
            scene=model.scene,
            path=f"/{card.name}{REGISTRY_SUFFIX}",
            model_type="yolox" if card.decode.__struct_config__.tag == "yolox" else None,
            width=width,
            height=height,
            input_pixel_format="bgr" if is_bgr else "rgb",
            labelmap_path=_COCO_80 if is_coco else None,
            labelmap=self._vehicles(bus=5, truck=7) if is_coco else labels,
        )

    def _vehicles(self, **ids: int) -> dict[int, str] | None:
        """Returns a label map for those of the classes that are tracked: Frigate's label files
        rename them to car."""
        return {id_: name for name, id_ in ids.items() if name in self._config.tracked} or None

    def _check_classes(self, model: ModelSection, substitute: str, classes: Sequence[str]) -> None:
        """Reports the tracked classes that the substitute for *model* lacks."""
        labels = {name.lower() for name in classes}
        missing = [name for name in self._config.tracked if name not in labels]
        if not missing:
            return
        text = f"Frigate tracks {', '.join(missing)}, which {substitute} does not detect"
        coco = self._registry.resolve("yolox-nano").classes
        is_custom = _has_custom_labels(model) or (model.path or "").startswith("plus://")
        if is_custom or any(name in coco for name in missing):
            self._add_obstacle(f"{text}; use a model that does, or remove them from objects.track")
        else:  # the previous model had the COCO classes too
            self._add_note(f"{text}.")

    def _offer_variant(self, uploaded: str, variant_path: str) -> None:
        name = PurePosixPath(variant_path).name
        if "://" in variant_path or not name:
            return
        file = self._config.on_host(variant_path)
        copy = "" if file else shlex.join(["docker", "cp", f"frigate:{variant_path}", "."]) + " && "
        uploaded_name = PurePosixPath(uploaded).name
        add = ["edgesdk", "models", "variant", uploaded_name, str(file or name)]
        if not FrigateModels(self._registry).variants_for(uploaded_name):
            self._add_note(
                f"If {name} is the same model, other devices can run it. Add it now: "
                f"{copy}{shlex.join(add)}"
            )


def _has_custom_labels(model: ModelSection) -> bool:
    standard = (None, _OPENVINO_MODEL.labelmap_path, _COCO_80)
    return bool(model.labelmap) or model.labelmap_path not in standard


def upload_name(model: ModelSection) -> str:
    """Returns the name under which Frigate uploads *model*."""
    return PurePosixPath(model.path or "").name


def configured_form(model: ModelSection) -> InputForm | None:
    """Returns the format of Frigate's requests for *model*; None if its section does not tell."""
    path = model.path or ""
    kind = (model.model_type or "ssd").replace("-", "")
    if kind not in MODEL_TYPES or path.startswith("plus://") or path.endswith(REGISTRY_SUFFIX):
        return None
    return InputForm(
        model_type=kind,
        height=model.height or DEFAULT_SIDE,
        width=model.width or DEFAULT_SIDE,
        channels_first=model.input_tensor == "nchw",
        dtype="uint8" if model.input_dtype in (None, "int") else "float32",
        scale=255 if model.input_dtype == "float" else 1,
    )


def _lines(model: ModelSection) -> list[str]:
    """Formats *model* as block YAML, with label maps in flow style to keep them short."""
    lines = []
    for key in model.__struct_fields__:
        if (value := getattr(model, key)) is not None:
            style = None if isinstance(value, dict) else False
            text = yaml.safe_dump({key: value}, default_flow_style=style, allow_unicode=True)
            lines += text.splitlines()
    return lines


def _is_remote(endpoint: str) -> bool:
    """Returns whether *endpoint* is a server on another machine, and so cannot be this pool."""
    match = _SERVER.fullmatch(endpoint)
    if match is None or match[1].endswith(".internal") or "." not in match[1]:
        return False  # a name that only containers can resolve
    try:
        with socket.socket() as probe:
            probe.bind((match[1], 0))
    except (OSError, UnicodeError):
        return True
    return False


def _rockchip_soc() -> str:
    try:
        return Path("/proc/device-tree/compatible").read_text().rpartition(",")[2].strip("\0")
    except (OSError, ValueError):
        return "rk3588"
