"""Drafts a card for a bare model file, from the runtime's description and the
exporter's metadata.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import tomlkit

from edgesdk.errors import CardError, EdgeError
from edgesdk.inference import IOSpec, ModelFile, Session, Tensors, TensorSpec
from edgesdk.models.bare_file import EDGE_TPU_SUFFIX, open_model_file
from edgesdk.models.drafting import (
    deepstream,
    mediapipe_reader,
    rfdetr_reader,
    teachable_machine,
    ultralytics_reader,
)
from edgesdk.models.drafting.discarded_outputs import discarded_outputs
from edgesdk.models.drafting.label_files import labels_beside
from edgesdk.models.drafting.output_format import OutputFormat, OutputFormatDetector
from edgesdk.models.input_range import (
    CAFFE,
    IMAGENET,
    UNIT,
    Normalisation,
    convention_of,
    input_range,
)
from edgesdk.models.labels import parse_labels
from edgesdk.models.metadata import ExportedFacts, facts_of, sidecar_metadata
from edgesdk.models.postprocess.outputs import real_values
from edgesdk.models.signature import input_quantisation
from edgesdk.support.files import write_atomically

_COCO = Path(__file__).parents[1] / "catalogue" / "coco.txt"  # "id name" on each line
_DARKNET_NAMES = {"motorbike", "aeroplane", "sofa", "tvmonitor"}
_PRECISIONS = {"fp32+int8": "int8"}
_EXPORTER_READERS = (ultralytics_reader, rfdetr_reader)
# DETR's softmax gives even doubtful objects 0.7. Its successors with a sigmoid score like a YOLO.
_DETR_THRESHOLDS = {"high": 0.9, "start": 0.95}


@dataclass(frozen=True, slots=True)
class Draft:
    """Holds a drafted card's text. *missing_keys* lists the keys that the user must still fill in,
    and *doubtful* the assumed values that work as written, and the outputs that are discarded.
    *files* has the text of each file that the card needs beside it, by name.
    """

    text: str
    missing_keys: tuple[str, ...]
    doubtful: tuple[str, ...] = ()
    files: Mapping[str, str] = field(default_factory=dict)

    def write_files(self, folder: Path) -> None:
        """Writes :attr:`files` into the card's *folder*. Raises OSError."""
        for name, text in self.files.items():
            write_atomically(folder / name, text.encode())


def write_draft(model: Path) -> tuple[Path, Draft]:
    """Writes the draft beside the model, as ``STEM.card.toml``.

    An Edge TPU file and its CPU counterpart share one card. Raises CardError if the card exists or
    the directory is not writable.
    """
    source_model = model.with_name(model.name.replace(EDGE_TPU_SUFFIX, ".tflite"))
    model = source_model if source_model.exists() else model
    target = model.with_name(f"{model.stem}.card.toml")
    if target.exists():
        raise CardError(f"{model} has a card already; run: edgesdk models add {target}")
    draft = draft_card(model)
    try:
        draft.write_files(target.parent)
        with target.open("x", encoding="utf-8") as f:
            f.write(draft.text)
    except OSError as e:
        raise CardError(
            f"{target} cannot be written ({e.strerror}); write the card manually"
        ) from e
    return target, draft


def draft_card(path: Path) -> Draft:
    """Loads the model at *path* and drafts a card for it.

    Raises ModelInvalid if the file is damaged or no installed backend reads its format, and
    BackendUnavailable if the backend that does is not working.
    """
    file = ModelFile.of(path)
    session, backends = open_model_file(file)
    try:
        return _Drafting(file, backends, session).draft()
    finally:
        session.unload()


class _Drafting:
    """Builds one draft from the model's metadata, and from a test run on noise where that is not
    enough.
    """

    def __init__(self, file: ModelFile, backends: list[str], session: Session) -> None:
        self._file = file
        self._backends = backends
        self._spec: IOSpec = session.describe()
        self._metadata = dict(self._spec.metadata)
        for reader in _EXPORTER_READERS:
            self._metadata = reader.read_metadata(file, self._metadata)
        has_nms = any(tensor.role for tensor in self._spec.outputs)
        count = self._metadata.get("num_classes", "")
        self._nms_classes = int(count) if count.isdecimal() else 0
        self._mediapipe = mediapipe_reader.read_statement(
            file.path, self._nms_classes if has_nms else 0
        )
        self._metadata |= self._mediapipe.metadata
        self._facts: ExportedFacts = facts_of(sidecar_metadata(file.path) | self._metadata)
        self._missing_keys: list[str] = []
        self._doubtful = list(self._mediapipe.doubtful)
        self._image, self._layout = _image_of(self._spec.inputs)
        self._shape: list[int] = []
        self._decoding = self._recognise_format(session)

    def draft(self) -> Draft:
        path = self._file.path
        facts = self._facts
        decoding = self._decoding
        if decoding.assumption:
            self._doubtful.append(decoding.assumption)

        # Hugging Face calls each file "model", in a folder with the model's name
        folder = path.parent.parent if path.parent.name == "onnx" else path.parent
        stem = folder.resolve().name if path.stem == "model" else path.stem
        name = re.sub(r"[^A-Za-z0-9._-]+", "-", stem).strip("-._") or "model"

        precision = _PRECISIONS.get(self._spec.precision, self._spec.precision)
        lines = [
            f"# Drafted from {path.name}. Check it, then run: edgesdk models verify {name}",
            "schema = 1",
            f"name = {_toml(name)}",
            f"task = {_toml(decoding.task)}",
            *self._labels(decoding),
        ]
        if facts.quality is not None:
            lines.append(f"quality = {facts.quality}  # published for models of this size")
        if _has_detr_outputs(decoding) and decoding.options.get("activation") == "softmax":
            lines.append(f"thresholds = {_toml(_DETR_THRESHOLDS)}  # DETR's scores are high")
        lines += [
            "",
            "[[variants]]",
            f"file = {_toml(path.name)}",
            f"backend = {_toml(self._suitable_backends(precision))}",
            *([f"precision = {_toml(precision)}"] if precision in _KNOWN_PRECISIONS else []),
            f"sha256 = {_toml(self._file.sha256)}",
            "",
            *self._edge_tpu(),
            *self._inputs(decoding),
        ]
        lines += self._outputs_and_decode(decoding)
        text = "\n".join(lines).rstrip() + "\n"
        return Draft(text, tuple(self._missing_keys), tuple(self._doubtful), self._mediapipe.files)

    def _suitable_backends(self, precision: str) -> list[str]:
        # OpenVINO loses many of the objects of Model Maker's 8-bit exports.
        if self._mediapipe.files and precision == "int8" and "litert" in self._backends:
            return ["litert"]
        return self._backends

    def _outputs_and_decode(self, decoding: OutputFormat) -> list[str]:
        facts = self._facts
        lines = []
        if decoding.outputs:
            lines.append("[outputs]")
            lines += [f"{_key(role)} = {_toml(name)}" for role, name in decoding.outputs.items()]
            lines.append("")

        if decoding.kind:
            lines += ["[decode]", f"kind = {_toml(decoding.kind)}"]
            lines += [f"{key} = {_toml(value)}" for key, value in decoding.options.items()]
            if facts.score is not None and decoding.task == "detect":
                lines.append(f"score = {facts.score:.4g}")
            takes_iou = decoding.kind.startswith("yolo-v") and "iou" not in decoding.options
            if facts.iou is not None and takes_iou:
                lines.append(f"iou = {facts.iou:.4g}")
        return lines

    def _edge_tpu(self) -> list[str]:
        """Returns the variant that edgetpu_compiler made of the file, if that lies beside it."""
        compiled = self._file.path.with_name(f"{self._file.path.stem}{EDGE_TPU_SUFFIX}")
        if self._file.path.suffix != ".tflite" or not compiled.exists():
            return []
        return ["[[variants]]", f"file = {_toml(compiled.name)}", 'backend = "coral"', ""]

    def _recognise_format(self, session: Session) -> OutputFormat:
        """Infers the decoder from the model's outputs for noise, or from zeros if it cannot run.

        A file with dynamic height and width gets the exporter's size, or a common default.
        """
        roles = {t.role: t.name for t in self._spec.outputs if t.role}
        shape = [n or 0 for n in self._image.shape] if self._image else []
        axes = (-3, -2) if self._layout == "NHWC" else (-2, -1)
        is_dynamic = bool(shape) and min(shape[i] for i in axes) < 1
        if not is_dynamic:
            sizes = [(0, 0)]  # one run, at the file's size
        elif self._facts.size:
            sizes = [self._facts.size]
        else:
            sizes = [(640, 640)] if self._facts.yolo else [(224, 224), (640, 640)]

        batch_axis = 0 if len(shape) == 4 else None
        for size in sizes:
            # Assume one image and three channels where the file leaves them open.
            self._shape = [n or (1 if i == batch_axis else 3) for i, n in enumerate(shape)]
            if is_dynamic:
                for i, side in zip(axes, size, strict=False):
                    self._shape[i] = shape[i] or side
            outputs = self._outputs_for_noise(session)
            arrays = outputs or {
                t.name: np.zeros([n or 0 for n in t.shape], t.dtype) for t in self._spec.outputs
            }
            if len(self._shape) == 4 and self._shape[0] > 1:  # one image of a batch is enough
                arrays = {n: a[:1] for n, a in arrays.items()}
            output_format = self._format_of(arrays, tried=bool(outputs))
            if roles:
                output_format = OutputFormat("detect", "tflite-postprocess", roles)
            elif outputs and output_format.task in ("classify", "embed"):
                break

        self._doubtful += discarded_outputs(output_format, arrays, self._facts)
        if is_dynamic and not self._facts.size:
            width, height = self._size()
            self._doubtful.append(
                f"inputs.shape (the file accepts any size; {width} x {height} is assumed)"
            )
        return output_format

    def _format_of(self, arrays: Tensors, *, tried: bool) -> OutputFormat:
        """Returns the format that the exporter states, or else the one that *arrays* suggest."""
        if self._mediapipe.output_format is not None:
            return self._mediapipe.output_format

        for reader in _EXPORTER_READERS:
            stated: OutputFormat | None = reader.read_format(self._metadata, arrays)
            if stated is not None:
                return stated

        guess = OutputFormatDetector(
            arrays,
            self._facts,
            self._size(),
            tried=tried,
            batched=len(self._shape) != 3,
            name=self._file.path.stem,
        ).detect()
        if self._image is None:
            return guess

        path = self._file.path
        guess = teachable_machine.revise_format(guess, arrays, self._image, path)
        return deepstream.revise_format(guess, arrays, self._size(), self._image.name, path.name)

    def _size(self) -> tuple[int, int]:
        """Width and height of the image input."""
        axes = (-2, -3) if self._layout == "NHWC" else (-1, -2)
        return (self._shape[axes[0]], self._shape[axes[1]]) if self._shape else (0, 0)

    def _outputs_for_noise(self, session: Session) -> Tensors:
        """Returns the model's outputs for noise; empty if it cannot run."""
        if self._image is None:
            return {}
        noise = np.random.default_rng(5).random(self._shape, np.float32)
        dtype = np.dtype(self._image.dtype)
        feeds: Tensors = {
            self._image.name: (noise * 255 if dtype.kind in "iu" else noise).astype(dtype)
        }
        for spec in self._spec.inputs:
            if spec is not self._image:
                constant = self._constant(spec)
                if constant is None:
                    return {}
                shape = self._constant_shape(spec)
                feeds[spec.name] = np.resize(np.array(constant, spec.dtype), shape)
        try:
            outputs = session.infer(feeds)
        except EdgeError:
            return {}
        quantisation = {t.name: t.quantisation for t in self._spec.outputs}
        return {name: real_values(array, quantisation.get(name)) for name, array in outputs.items()}

    def _constant_shape(self, spec: TensorSpec) -> list[int]:
        """Returns an auxiliary input's shape. With three axes, open sizes are the image's."""
        sides = [1, *reversed(self._size())] if len(spec.shape) == 3 else [1] * len(spec.shape)
        return [n or side for n, side in zip(spec.shape, sides, strict=True)]

    def _constant(self, spec: TensorSpec) -> list[int] | None:
        """Returns the value of an auxiliary input: the image's size or scale."""
        width, height = self._size()
        name = spec.name.lower()
        count = math.prod(n or 1 for n in spec.shape)
        if "mask" in name:  # DETR's mask: the whole image is valid
            return [1]
        if count == 2 and "scale" in name:
            return [1, 1]
        if count == 2 and "orig" in name:  # RT-DETR and D-FINE
            return [width, height]
        if count == 2 and ("size" in name or "shape" in name):
            return [height, width]
        return [height, width, 1] if count == 3 and "info" in name else None

    @staticmethod
    def _resize(decoding: OutputFormat, *, yolo: bool) -> str:
        is_paddle = str(decoding.options.get("columns")).startswith("class")
        if not yolo or is_paddle:
            return "stretch"
        return "crop" if decoding.task == "classify" else "letterbox"

    def _labels(self, decoding: OutputFormat) -> list[str]:
        labels = self._facts.labels
        is_coco_sized = decoding.classes in (80, 91)  # 91: with the ids that COCO left out
        has_one_head = decoding.task == "classify" and len(decoding.outputs) == 1
        if not labels and (decoding.task == "detect" or has_one_head):
            labels, notes = labels_beside(self._file.path, decoding, self._nms_classes)
            is_coco = decoding.task == "detect" and _is_respelled_coco(labels)
            if is_coco and not decoding.has_label_file:
                labels = {}  # applications ask for COCO's spelling
            else:
                self._doubtful += notes
        if not labels and is_coco_sized and decoding.task == "detect":
            labels = parse_labels(_COCO.read_text())
            if decoding.classes == 80:
                labels = dict(enumerate(labels.values()))
            text = f"labels (the file has none; {decoding.classes} classes are usually COCO's)"
            self._doubtful.append(text)
        if ultralytics_reader.has_ambiguous_labels(self._metadata):
            text = "labels (without the export's metadata.yaml, underscores are taken for spaces)"
            self._doubtful.append(text)
        if (labels and len(decoding.outputs) == 1) or (decoding.task == "detect" and labels):
            # A list must name every class.
            if list(labels) == list(range(len(labels))) and "ignore" not in decoding.options:
                return [f"labels = {_toml(list(labels.values()))}"]
            return [f"labels = {{ {', '.join(f'{i} = {_toml(n)}' for i, n in labels.items())} }}"]
        if decoding.task in ("detect", "classify"):
            text = "labels (the file has none; without them classes are named by number)"
            self._doubtful.append(text)
        return []

    def _inputs(self, decoding: OutputFormat) -> list[str]:
        tensors = self._spec.inputs
        facts = self._facts
        image = self._image
        if image is None:
            tensor_list = ", ".join(f"{t.name!r} {list(t.shape)}" for t in tensors) or "nothing"
            self._missing_keys.append(
                f"inputs (the file declares {tensor_list}; an image is expected)"
            )
            return ["[[inputs]]", "shape = []", ""]

        is_yolo = decoding.kind.startswith("yolo") or facts.yolo
        pixels = decoding.pixels
        is_openvino_ir = "MO_version" in self._spec.metadata  # it includes the normalisation
        # pixels as OpenCV has them: OpenVINO's zoo, YOLOX and YuNet
        takes_raw_pixels = (
            decoding.kind in ("yolox", "openvino-detection-output")
            or (decoding.kind == "anchor-free" and not decoding.options)
            or (is_openvino_ir and decoding.options.get("version") in ("v3", "v4"))
        )
        is_from_zoo = takes_raw_pixels or (is_openvino_ir and not is_yolo)

        channels = self._shape[self._layout.index("C") - 4]
        colour = "GRAY" if channels == 1 else facts.colour or ("BGR" if is_from_zoo else "RGB")
        normalisation, quantised_lines = self._quantised_normalisation(image, decoding, channels)
        colour = "BGR" if normalisation is CAFFE else colour
        colour = str(pixels.get("colour", colour)) if channels == 3 else colour
        colour += "A" if channels == 4 else ""
        resize = facts.resize or pixels.get("resize") or self._resize(decoding, yolo=is_yolo)

        lines = [
            "[[inputs]]",
            f"name = {_toml(image.name)}",
            f"layout = {_toml(self._layout)}",
            *([f"dtype = {_toml(image.dtype)}"] if image.dtype in _IMAGE_DTYPES else []),
            f"shape = {self._shape}",
            f"colour = {_toml(colour)}",
            f"resize = {_toml(resize)}",
            *([f"align = {_toml(pixels['align'])}"] if "align" in pixels else []),
            *([f"crop_fraction = {facts.crop_fraction:.4g}"] if facts.crop_fraction else []),
        ]

        if image.dtype.startswith("float") and pixels and not (facts.mean or facts.scale):
            lines += [f"{key} = {_toml(pixels[key])}" for key in ("mean", "scale") if key in pixels]
        elif image.dtype.startswith("float"):
            if facts.mean:
                lines.append(f"mean = {_toml(facts.mean)}")
            if facts.scale or (is_yolo and not takes_raw_pixels):
                lines.append(f"scale = {_toml(facts.scale or 255.0)}")
            elif not facts.mean and not is_from_zoo:
                lines += self._usual_scale(decoding)

        is_stated = facts.mean or facts.scale or facts.yolo or (is_openvino_ir and is_from_zoo)
        is_listed = any(re.match(r"inputs\.[\w ]*scale", doubt) for doubt in self._doubtful)
        if image.dtype.startswith("float") and not is_stated and not is_listed:
            self._doubtful.append(_SCALE_GUESS)
        lines += [*quantised_lines, ""]
        return lines + self._constant_inputs()

    def _constant_inputs(self) -> list[str]:
        """Returns the tables of the inputs other than the image."""
        lines = []
        for spec in self._spec.inputs:
            if spec is self._image:
                continue
            constant = self._constant(spec)
            if constant is None:
                text = f"inputs.constant (the value of the input {spec.name!r} {list(spec.shape)})"
                self._missing_keys.append(text)
            lines += [
                "[[inputs]]",
                f"name = {_toml(spec.name)}",
                f"dtype = {_toml(spec.dtype)}",
                f"shape = {self._constant_shape(spec)}",
                f"constant = {constant or [0]}",
                "",
            ]
        return lines

    def _quantised_normalisation(
        self, image: TensorSpec, decoding: OutputFormat, channels: int
    ) -> tuple[Normalisation | None, list[str]]:
        """Returns the normalisation of a quantised input, and the card's lines if it needs any."""
        quantisation = image.quantisation or input_quantisation(self._file.path)
        if image.dtype not in ("uint8", "int8") or quantisation is None:
            return None, []

        facts = self._facts
        convention = convention_of(decoding.kind, decoding.options.get("version"))
        if facts.mean or facts.scale:
            convention = Normalisation(facts.mean or (0.0,), facts.scale or (1.0,))
        elif facts.yolo:
            convention = convention or UNIT
        elif decoding.pixels.keys() & {"mean", "scale"}:
            defaults: dict[str, Any] = {"mean": 0.0, "scale": 1.0, **decoding.pixels}
            convention = Normalisation(
                *(tuple(np.ravel(defaults[k]).tolist()) for k in ("mean", "scale"))
            )

        real_range = input_range(image.dtype, quantisation, convention, channels)
        is_declared = facts.yolo or bool(facts.mean or facts.scale)
        if not real_range.is_certain or not (real_range.is_plain or is_declared):
            self._doubtful.append(
                f"inputs.mean and scale ({real_range}, so {real_range.normalisation} is assumed; "
                "compare it with the preprocessing in training, or run edgesdk models eval)"
            )

        if real_range.is_plain:
            return None, []
        mean, scale = real_range.normalisation
        return real_range.normalisation, [
            *([f"mean = {_toml(mean)}"] if any(mean) else []),
            f"scale = {_toml(scale)}",
            f"quantisation = {{ scale = {quantisation.scale!r}, "
            f"zero_point = {quantisation.zero_point} }}",
        ]

    def _usual_scale(self, decoding: OutputFormat) -> list[str]:
        """Returns the usual normalisation for this kind of model, since most files do not declare
        one.
        """
        is_detector = decoding.task == "detect"
        is_keras = self._layout == "NHWC" and not is_detector
        if self._shape[self._layout.index("C") - 4] != 3:
            lines = ["scale = 255.0"]
        elif decoding.kind == "anchor-free" or is_keras:  # the former as in SCRFD
            lines = ["mean = 127.5", "scale = 127.5"]
        elif is_detector and not _has_detr_outputs(decoding):
            lines = ["scale = 255.0"]
        else:  # PyTorch's classifiers, and MMDetection's and DETR's detectors
            lines = [f"mean = {_toml(IMAGENET.mean)}", f"scale = {_toml(IMAGENET.scale)}"]
        return lines


_SCALE_GUESS = (
    "inputs.mean and scale (the file has none, so common values are assumed; if few objects are "
    "detected, try scale = 255, mean = 127.5 with scale = 127.5, or neither)"
)
_IMAGE_DTYPES = ("uint8", "int8", "float16", "float32")  # a model gets others all the same
_KNOWN_PRECISIONS = ("fp32", "fp16", "bf16", "int8", "int4", "mixed")


# the minimum side of an image, since other tensors can also have a dimension of three or four
_MIN_IMAGE_SIDE = 8


def _is_respelled_coco(labels: dict[int, str]) -> bool:
    """Returns whether *labels* are COCO's 80 classes as Darknet names them, or with capitals,
    underscores or hyphens."""
    plain_labels = {
        number: name.lower().replace("_", " ").replace("-", " ") for number, name in labels.items()
    }
    if len(labels) == 80 and _DARKNET_NAMES.issubset(plain_labels.values()):
        return True

    coco_labels = dict(enumerate(parse_labels(_COCO.read_text()).values()))
    return labels != coco_labels and plain_labels == coco_labels


def _has_detr_outputs(decoding: OutputFormat) -> bool:
    return bool({"pred_boxes", "dets"} & {*decoding.outputs.values()})


def _image_of(tensors: tuple[TensorSpec, ...]) -> tuple[TensorSpec | None, str]:
    """Returns the image input and its layout. Some have no batch axis."""
    for axes in (4, 3):
        for tensor in tensors:
            if len(tensor.shape) == axes:
                *_, first, second, last = tensor.shape
                if last in (1, 3, 4) and _are_image_sides(first, second):
                    return tensor, "NHWC"
                if first in (1, 3, 4) and _are_image_sides(second, last):
                    return tensor, "NCHW"
    for tensor in tensors:  # Hugging Face's exporter leaves all open
        if len(tensor.shape) == 4 and not any(tensor.shape[1:]):
            return tensor, "NCHW"
    return None, ""


def _are_image_sides(*sizes: int | None) -> bool:
    """Returns whether each of *sizes* is dynamic, or large enough for an image."""
    return all(not size or size >= _MIN_IMAGE_SIDE for size in sizes)


def _key(text: str) -> str:
    return text if re.fullmatch(r"[A-Za-z0-9_-]+", text) else _toml(text)


def _toml(value: Any) -> str:
    """Formats a TOML value on one line."""
    if isinstance(value, tuple) and len(value) == 1:
        value = value[0]
    if isinstance(value, float):
        return f"{value:.6g}" if value % 1 else f"{value:.1f}"
    if isinstance(value, dict):
        return f"{{ {', '.join(f'{_key(k)} = {_toml(v)}' for k, v in value.items())} }}"
    return str(tomlkit.item(value).as_string())
