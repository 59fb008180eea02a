"""Decodes the requests of Frigate's ``zmq`` detector and encodes its responses. Pure.

The protocol is defined by ``frigate/detectors/plugins/zmq_ipc.py``: a JSON header and a tensor are
answered by 20 rows of class, score, ymin, xmin, ymax, xmax.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from operator import itemgetter
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.core.images import tensor_to_pixels
from edgesdk.errors import UsageError
from edgesdk.integrations.frigate.cards import InputForm
from edgesdk.models.preprocess import Geometry, InputImage
from edgesdk.runtime.execution.request import ImageRegion

if TYPE_CHECKING:
    from edgesdk.integrations.detection import Answer
    from edgesdk.models.card import ModelCard

_ROWS = 20
_ROW = struct.Struct("6f")
EMPTY_RESPONSE = bytes(_ROW.size * _ROWS)
_MAX_HEADER_BYTES = 4096
_MAX_SIDE = 4096
_DTYPES = ("uint8", "int8", "float16", "float32")
_DFINE_IOU = 0.4

_Side = Annotated[int, msgspec.Meta(ge=1, le=_MAX_SIDE)]
_Box = Sequence[float]


class RequestHeader(msgspec.Struct):
    """The first frame of every message."""

    model_request: bool = False
    model_data: bool = False
    model_name: Annotated[str, msgspec.Meta(max_length=255, pattern=r"^[^\x00-\x1f]*\Z")] = ""
    shape: tuple[_Side, _Side, _Side, _Side] | None = None
    dtype: Annotated[str, msgspec.Meta(max_length=16)] = ""
    model_type: Annotated[str, msgspec.Meta(max_length=32)] = ""


def read_header(frames: Sequence[memoryview]) -> RequestHeader:
    """Raises UsageError if the message has no valid header."""
    try:
        if not frames or len(frames[0]) > _MAX_HEADER_BYTES:
            raise msgspec.ValidationError("no header")
        return msgspec.json.decode(frames[0], type=RequestHeader)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise UsageError(f"a request from Frigate cannot be read: {error}") from None


def read_tensor(header: RequestHeader, frames: Sequence[memoryview]) -> NDArray[Any]:
    """Returns a request's tensor without copying it. Raises UsageError unless it is one image."""
    shape = header.shape
    if shape is None or header.dtype not in _DTYPES:
        raise UsageError(f"Frigate sent a tensor of shape {shape} and type {header.dtype!r}")
    dtype = np.dtype(header.dtype)
    received_bytes = len(frames[1]) if len(frames) > 1 else 0
    if (
        shape[0] != 1
        or 3 not in (shape[1], shape[3])
        or received_bytes != dtype.itemsize * math.prod(shape)
    ):
        raise UsageError(
            f"Frigate sent {received_bytes} bytes for one image of shape {list(shape)}"
        )
    return np.frombuffer(frames[1], np.uint8 if dtype.kind == "i" else dtype).reshape(shape)


def scale_of(tensor: NDArray[Any]) -> int:
    """Returns what the pixels of a float *tensor* were divided by, 1 or 255; 0 if the image is
    black or white, which does not reveal it."""
    sampled_rows = tensor.reshape(-1, max(tensor.shape[2:]))[::8]
    if sampled_rows.max() > 1:
        return 1
    return 255 if (sampled_rows % 1).any() else 0


def form_of(header: RequestHeader, tensor: NDArray[Any], scale: int) -> InputForm:
    """Describes a request. *scale* applies only to floats."""
    shape = tensor.shape
    channels_first = shape[1] == 3 and shape[3] != 3
    height, width = shape[2:] if channels_first else shape[1:3]
    dtype, scale = ("float32", scale) if tensor.dtype.kind == "f" else ("uint8", 1)
    return InputForm(header.model_type, height, width, channels_first, dtype, scale)


def image_of(tensor: NDArray[Any], form: InputForm, card: ModelCard) -> InputImage | ImageRegion:
    """Wraps a request's tensor for the model *card*.

    Frigate's floats are bytes, optionally divided by 255, so a peer can be sent the bytes.
    """
    if card.input_size == (form.width, form.height):
        geometry = Geometry(form.width, form.height, 0.0, 0.0, 1.0, 1.0)
        return InputImage(tensor, geometry, form.scale)
    # Frigate's Hailo detector resizes its input, so configurations with another size exist.
    pixels = tensor_to_pixels(tensor[0], planar=form.channels_first, scale=form.scale)
    colour = card.inputs_of(card.variants[0])[0].colour  # Frigate already applied it
    return ImageRegion(pixels, "BGR" if colour.startswith("BGR") else "RGB")


def rows_of(answer: Answer, form: InputForm) -> bytes:
    """Encodes Frigate's response: ``[20, 6]`` float32 of class, score, ymin, xmin, ymax, xmax."""
    detections = answer.detections
    if detections is None or not len(detections):
        return EMPTY_RESPONSE
    entries = zip(
        detections.scores.tolist(),
        detections.label_ids.tolist(),
        detections.boxes.tolist(),
        strict=True,
    )
    best = sorted(entries, key=itemgetter(0), reverse=True)
    if form.model_type == "dfine":
        best = _apply_nms(best)
    height = form.height
    width = form.width
    rows = [
        _ROW.pack(label, score, y1 / height, x1 / width, y2 / height, x2 / width)
        for score, label, (x1, y1, x2, y2) in best[:_ROWS]
    ]
    return b"".join(rows).ljust(len(EMPTY_RESPONSE), b"\0")


def _apply_nms(ranked: list[tuple[float, int, _Box]]) -> list[tuple[float, int, _Box]]:
    """Applies the class-agnostic NMS of Frigate's ``post_process_dfine``, as of 0.18."""
    survivors: list[tuple[float, int, _Box]] = []
    for candidate in ranked:
        if len(survivors) < _ROWS and all(
            _overlap(candidate[2], box) <= _DFINE_IOU for *_, box in survivors
        ):
            survivors.append(candidate)
    return survivors


def _overlap(a: _Box, b: _Box) -> float:
    """Returns the IoU of two boxes, which are given by their corners."""
    width, height = (min(a[i + 2], b[i + 2]) - max(a[i], b[i]) for i in (0, 1))
    intersection = max(0.0, width) * max(0.0, height)
    if not intersection:
        return 0.0
    areas = sum((box[2] - box[0]) * (box[3] - box[1]) for box in (a, b))
    return intersection / (areas - intersection)
