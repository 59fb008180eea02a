"""Defines the keys of a model card and their defaults.

These types are the public schema: ``docs/schemas/model-card.json`` is generated from
:class:`CardDocument`. They hold only the file's content. :mod:`edgesdk.models.card` turns a
document into a usable :class:`~edgesdk.models.card.ModelCard`.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from edgesdk.inference import Quantisation

MAX_SIDE = 8192
MAX_LABELS = 100_000
MAX_LABEL_LENGTH = 256
MAX_KEYPOINTS = 1024
MAX_DETECTIONS = 10_000
MAX_IGNORED = 1000

Name = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$", max_length=100)]
Sha256 = Annotated[str, Meta(pattern=r"^[0-9a-fA-F]{64}$")]
Text = Annotated[str, Meta(max_length=4096)]
Address = Annotated[
    str,
    Meta(
        pattern=r"^(https://[^/\s]+|http://(localhost|127\.0\.0\.1|\[::1\])(:[0-9]+)?"
        r"|hf://[^/\s]+/[^/\s]+)/\S+$",
        max_length=4096,
        description="https://HOST/FILE or hf://OWNER/REPO@REVISION/FILE",
    ),
]
Unit = Annotated[float, Meta(ge=0.0, le=1.0)]
Positive = Annotated[float, Meta(gt=0.0)]
Stride = Annotated[int, Meta(ge=1, le=4096)]
Dimension = Annotated[int, Meta(ge=-1, le=MAX_SIDE)]
Names = Annotated[tuple[str, ...], Meta(max_length=MAX_LABELS)]
# names from id 0; names by id; or, for a classifier with several heads, one list per head
Labels = Names | Annotated[dict[str, str | Names], Meta(max_length=MAX_LABELS)]
# Its default is UNSET, which is not encoded, so that the digests of cards without it stay the same.
KeypointShape = Annotated[
    tuple[Annotated[int, Meta(ge=1, le=MAX_KEYPOINTS)], Literal[2, 3]],
    Meta(description="[points per object, numbers per point]: 2 for x and y, 3 with a confidence"),
]
Columns = Literal[
    "x1 y1 x2 y2 score class",
    "class score x1 y1 x2 y2",
    "image x1 y1 x2 y2 class score",
    "image x1 y1 x2 y2 score class",
    "image y1 x1 y2 x2 score class",
    "image class score x1 y1 x2 y2",
    "cx cy w h score class",
    "cx cy w h score class angle",
]


class _Table(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A table of a card. Unknown keys are errors."""


class PackageSource(_Table, frozen=True):
    """Locates a file inside a package, which is fetched with the user's package client.

    *size* is the file's size in bytes, starting *offset* bytes into the member. *download* is the
    package's size, for the progress bar.
    """

    client: Literal["pip", "npm"]
    package: Annotated[str, Meta(max_length=214)]
    version: Annotated[str, Meta(max_length=64)]
    member: Text
    size: Annotated[int, Meta(gt=0, le=2**31)]
    offset: Annotated[int, Meta(ge=0, le=2**31)] = 0
    download: Annotated[int, Meta(gt=0)] | None = None


class InputTensor(_Table, frozen=True):
    """Describes one input tensor.

    It is an image, unless *constant* sets its values or the card names a ``backbone``. In that case
    it is the backbone's output named by *output*, or by the input's own name.
    """

    shape: Annotated[tuple[Dimension, ...], Meta(min_length=1, max_length=4)]
    name: Text = ""
    layout: Literal["NHWC", "NCHW"] | None = None
    dtype: Literal["uint8", "int8", "float16", "float32", "int32", "int64"] = "float32"
    colour: Literal["RGB", "BGR", "RGBA", "BGRA", "GRAY"] = "RGB"
    resize: Literal["stretch", "letterbox", "crop"] = "stretch"
    interpolation: Literal["linear", "nearest", "area", "cubic"] = "linear"
    pad: Annotated[int, Meta(ge=0, le=255)] | None = None
    align: Literal["centre", "top-left"] | None = None
    crop_fraction: Annotated[float, Meta(gt=0.0, le=1.0)] = 1.0
    mean: float | Annotated[tuple[float, ...], Meta(min_length=1, max_length=4)] | None = None
    scale: float | Annotated[tuple[float, ...], Meta(min_length=1, max_length=4)] | None = None
    quantisation: Quantisation | None = None
    constant: Annotated[tuple[float, ...], Meta(min_length=1, max_length=4096)] | None = None
    output: Text | None = None

    @property
    def channels(self) -> int:
        return 1 if self.colour == "GRAY" else len(self.colour)


class OutputTensor(_Table, frozen=True):
    """Describes an output with more detail than its name."""

    name: Text
    quantisation: Quantisation | None = None


Outputs = dict[str, str | OutputTensor]


class Variant(_Table, frozen=True):
    """Describes the model in one format; its *inputs* and *outputs* replace the card's.

    source: a member of a package, an HTTPS URL, or ``hf://OWNER/REPO@REVISION/FILE``. The ``.bin``
    of an OpenVINO IR is expected beside the address of its ``.xml``.
    """

    file: Text
    backend: str | Annotated[tuple[str, ...], Meta(min_length=1)]
    precision: Literal["fp32", "fp16", "bf16", "int8", "int4", "mixed"] | None = None
    sha256: Sha256 | None = None
    inputs: tuple[InputTensor, ...] | None = None
    outputs: Outputs | None = None
    source: PackageSource | Address | None = None

    @property
    def backends(self) -> tuple[str, ...]:
        return (self.backend,) if isinstance(self.backend, str) else tuple(self.backend)


class _Detect(_Table, frozen=True, tag_field="kind"):
    score: Unit = 0.3
    max_detections: Annotated[int, Meta(ge=1, le=MAX_DETECTIONS)] = 300
    class_offset: int = 0
    ignore: Annotated[tuple[int, ...], Meta(max_length=MAX_IGNORED)] = ()


class _DetectWithNms(_Detect, frozen=True):
    iou: Unit = 0.5
    agnostic: bool = False


class SsdNms(_Detect, frozen=True, tag="ssd-nms"):
    """Decodes boxes, scores and classes from a model with built-in NMS (TensorFlow detection API).

    The score may be the fifth number of each box, as in OpenVINO's Training Extensions. With
    *iou*, the model has no NMS, and edgesdk applies it.
    """

    box_order: Literal["yxyx", "xyxy", "xywh", "centre"] = "yxyx"
    normalised: bool | None = None
    iou: Unit | UnsetType = UNSET


class BoxesAndScores(_DetectWithNms, frozen=True, tag="boxes-scores"):
    """Decodes boxes ``[n, boxes, 4]`` and class scores ``[n, boxes, classes]``, and applies NMS.

    This is the output of DETR, YOLO-NAS, PP-YOLOE and YOLOv4 without built-in NMS. With
    *multi_label*, a box is reported for each class that reaches the score, not only for its best.
    """

    box_order: Literal["xyxy", "yxyx", "xywh", "centre"] = "xyxy"
    normalised: bool | None = None
    activation: Literal["none", "sigmoid", "softmax"] = "none"
    background: int | None = None
    multi_label: bool | UnsetType = UNSET


class TflitePostprocess(_Detect, frozen=True, tag="tflite-postprocess"):
    """Decodes the op ``TFLite_Detection_PostProcess``: boxes ymin, xmin, ymax, xmax in [0, 1]."""


class DetectionOutput(_Detect, frozen=True, tag="openvino-detection-output"):
    """OpenVINO's DetectionOutput, ``[1, 1, n, 7]``: image, class, score, box in [0, 1]."""


class Anchors(_Table, frozen=True):
    """Describes the default boxes of an SSD, in the order layer, row, column, box.

    Either one scale per layer with *aspects* (the grid of the TensorFlow detection API, of
    MediaPipe and of the SSD paper, Liu et al. 2016), or *fixed*: boxes per cell with width and
    height 1.
    """

    strides: Annotated[tuple[Stride, ...], Meta(max_length=16)] = ()
    grids: Annotated[tuple[int | tuple[int, int], ...], Meta(max_length=16)] = ()
    min_scale: Positive = 0.2
    max_scale: Positive = 0.95
    scales: Annotated[tuple[Positive, ...], Meta(max_length=16)] = ()
    aspects: Annotated[tuple[Positive, ...], Meta(max_length=16)] = (1.0, 2.0, 0.5, 3.0, 0.3333)
    interpolated_aspect: Annotated[float, Meta(ge=0.0)] = 1.0
    reduce_lowest: bool = False
    fixed: bool = False
    offset: float = 0.5


class SsdAnchors(_DetectWithNms, frozen=True, tag="ssd-anchors"):
    """Decodes raw box encodings and class scores against anchors, and applies NMS.

    *variances* divide the encodings of centre and size (10, 10, 5, 5, or as Caffe writes it 0.1,
    0.1, 0.2, 0.2: numbers below 1 multiply), in the order x, y, w, h. The anchors come from
    *anchors*, or from *anchors_file* (text, one ``cy cx h w`` in [0, 1] per line).
    """

    anchors: Anchors | None = None
    anchors_file: Text | None = None
    box_coding: Literal["yxhw", "xywh", "corners"] = "yxhw"
    variances: Annotated[tuple[Positive, ...], Meta(min_length=4, max_length=4)] = (
        10.0,
        10.0,
        5.0,
        5.0,
    )
    exponential: bool = True
    unit: Positive = 1.0
    activation: Literal["sigmoid", "softmax", "none"] = "sigmoid"
    background: int | None = None


class YoloV5(_DetectWithNms, frozen=True, tag="yolo-v5"):
    """Decodes ``[n, boxes, 5 + classes]``: cx, cy, w, h, objectness, class scores.

    *extra* counts the numbers after the scores: 32 for masks, or 1 for the angle of an oriented
    box. A pose model has *keypoints* there instead.
    """

    iou: Unit = 0.45
    normalised: bool | None = None
    extra: Annotated[int, Meta(ge=0, le=1024)] = 0
    keypoints: KeypointShape | UnsetType = UNSET


class YoloV8(_DetectWithNms, frozen=True, tag="yolo-v8"):
    """Decodes ``[n, 4 + classes, boxes]`` (v8, v9, v11), or transposed: cx, cy, w, h, class scores.

    *extra* counts the numbers after the scores: 32 for masks, or 1 for the angle of an oriented
    box. A pose model has *keypoints* there instead.
    """

    iou: Unit = 0.45
    normalised: bool | None = None
    extra: Annotated[int, Meta(ge=0, le=1024)] = 0
    keypoints: KeypointShape | UnsetType = UNSET


class YoloNmsFree(_Detect, frozen=True, tag="yolo-nmsfree"):
    """Decodes a model that needs no NMS: one row per box, with its score and class.

    *columns* names a row's columns. The default is the first layout (YOLO v10, 26, or exported with
    NMS), or the third for ``[boxes, 7]`` (v7 with ``--end2end``). A pose model's *keypoints* follow
    them; other further columns are ignored. With *iou*, NMS is applied, as exports for DeepStream
    need.
    """

    normalised: bool | None = None
    columns: Columns | None = None
    keypoints: KeypointShape | UnsetType = UNSET
    iou: Unit | UnsetType = UNSET


class YoloX(_DetectWithNms, frozen=True, tag="yolox"):
    """Decodes ``[n, boxes, 5 + classes]`` against a grid of *strides* (Ge et al. 2021)."""

    iou: Unit = 0.45
    strides: Annotated[tuple[Annotated[int, Meta(ge=1, le=4096)], ...], Meta(max_length=8)] = (
        8,
        16,
        32,
    )
    decoded: bool = False


class AnchorFree(_DetectWithNms, frozen=True, tag="anchor-free"):
    """Decodes per-stride outputs ``[n, cells, 4]`` and ``[n, cells, classes]``, or maps ``[n, 4,
    rows, columns]`` (YuNet, SCRFD, NanoDet, YOLOv8 for NPUs). It uses all of the model's outputs.

    *box_coding* is either offset and exponential size as in YOLOX, or distances to the four sides
    from *offset* in the cell. With several *bins*, a distance is their softmax-weighted mean.
    """

    iou: Unit = 0.45
    strides: Annotated[tuple[Stride, ...], Meta(min_length=1, max_length=8)] = (8, 16, 32)
    box_coding: Literal["offsets", "distances"] = "offsets"
    offset: Unit = 0.0
    bins: Annotated[int, Meta(ge=1, le=64)] = 1
    scores_first: bool = False
    activation: Literal["none", "sigmoid"] = "none"


class YoloAnchors(_DetectWithNms, frozen=True, tag="yolo-anchors"):
    """Decodes the maps ``[n, boxes * (5 + classes), rows, columns]`` of an anchor-based YOLO
    without its last layer, one per stride and in any axis order.

    *version* selects the formulas and default anchors. *anchors* overrides these with widths and
    heights in pixels, finest stride first. Set *activation* to none if the model has a sigmoid.
    Version ``x`` is YOLOX with one map per stride, as exported for Rockchip; it has no anchors.
    """

    iou: Unit = 0.45
    version: Literal["v3", "v4", "v5", "v7", "x"] = "v5"
    anchors: Annotated[tuple[Positive, ...], Meta(max_length=256)] = ()
    activation: Literal["sigmoid", "none"] = "sigmoid"


class Classify(_Table, frozen=True, tag_field="kind", tag="classify"):
    """Decodes one score per class, for one or more heads. ``auto`` applies softmax if a score
    exceeds 1.
    """

    activation: Literal["auto", "softmax", "sigmoid", "none"] = "auto"
    class_offset: int = 0
    top: Annotated[int, Meta(ge=1, le=1000)] = 5


class Embed(_Table, frozen=True, tag_field="kind", tag="embed"):
    """Decodes one vector, normalised to unit length unless *normalise* is false."""

    normalise: bool = True


class Raw(_Table, frozen=True, tag_field="kind", tag="raw"):
    """Leaves the outputs undecoded."""


Decode = (
    SsdNms
    | BoxesAndScores
    | TflitePostprocess
    | DetectionOutput
    | SsdAnchors
    | YoloV5
    | YoloV8
    | YoloNmsFree
    | YoloX
    | AnchorFree
    | YoloAnchors
    | Classify
    | Embed
    | Raw
)


class Golden(_Table, frozen=True):
    """Names the input, a .npy file, and the expected outputs that ``models verify`` compares."""

    outputs: Text
    input: Text | None = None
    tolerance: Positive = 1e-3


class Thresholds(_Table, frozen=True):
    """Holds a detector's defaults for ``high`` and ``start`` of ``track``."""

    high: Annotated[float, Meta(ge=0.1, le=1.0)]
    start: Annotated[float, Meta(ge=0.1, le=1.0)]


class CardDocument(_Table, frozen=True):
    """Describes a model card as it is written.

    *quality* is in [0, 1]: a detector's mAP 50-95 on COCO or on custom data, or a classifier's
    accuracy. Requirements rank models by it. *class_quality* is the AP 50-95 by class name, which
    requirements for those classes use instead. *quality_source* states who measured the figures and
    on which data.

    *backbone* is the model, with the task ``raw``, whose outputs this one takes instead of images:
    a name, or a card's path relative to this one. All heads on one backbone share its inference.

    *similarity* is an embedder's match threshold: the cosine similarity from which two cameras'
    views show one person.
    """

    schema: Literal[1]
    name: Name
    task: Literal["detect", "classify", "embed", "raw"]
    variants: Annotated[tuple[Variant, ...], Meta(min_length=1, max_length=64)]
    inputs: Annotated[tuple[InputTensor, ...], Meta(max_length=16)] = ()
    outputs: Outputs = {}
    decode: Decode | None = None
    labels: Labels | None = None
    labels_file: Text | None = None
    licence: Text = ""
    description: Text = ""
    homepage: Text = ""
    golden: Golden | None = None
    quality: Unit | None = None
    backbone: Text | None = None
    class_quality: Annotated[dict[str, Unit], Meta(max_length=MAX_LABELS)] = {}
    quality_source: Text = ""
    similarity: Annotated[float, Meta(ge=-1, le=1)] | None = None
    thresholds: Thresholds | None = None
