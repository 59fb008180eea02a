"""Validates batch sizes on images for which a model returns a result.

A backend tries each size on noise (:func:`edgesdk.inference.session.rows_agree`). A detector finds
nothing in noise, so that check passes for an export whose NMS handles only the first image.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import product
from typing import Any

import numpy as np

from edgesdk.errors import CardError, InferFailed, InputMismatch, ModelInvalid
from edgesdk.inference.backend import Tensors
from edgesdk.inference.session import Run, close
from edgesdk.models.card_schema import Classify, Embed, Raw
from edgesdk.models.codec import Codec
from edgesdk.models.validation.probe import (
    ProbeBox,
    golden_image,
    input_image,
    probe_boxes,
    unmatched,
)

log = logging.getLogger(__name__)

_TOLERANCE = 0.05  # of a score: a runtime may use other kernels for a batch


@dataclass(frozen=True, eq=False)
class _Probe:
    """Holds a codec input and the model's unbatched result for it."""

    image: Any
    outputs: Tensors
    boxes: list[ProbeBox]

    @property
    def best(self) -> float:
        return self.boxes[0].score if self.boxes else 0.0


def validate_batches(codec: Codec, run: Run, sizes: Sequence[int]) -> dict[int, bool]:
    """Returns the *sizes* at which each image gets the same result as alone, each with whether the
    outputs are also bit-identical. Size 1 is always included.

    A model with no result for any test image is not batched. Errors of *run* on a single image are
    propagated.
    """
    larger = [size for size in sizes if size > 1]
    is_raw_head = codec.features is not None and isinstance(codec.card.decode, Raw)
    if not larger or is_raw_head or isinstance(codec.card.decode, Classify | Embed):
        return dict.fromkeys(sizes, True)  # outputs vary with noise, so the backend's check holds

    valid = {1: True}
    probes = _choose_probes(codec, run)
    if probes is None:
        log.info(
            "%s runs without batching: it returns no result for any test image, so batches "
            "cannot be validated; to enable them, set golden.input in its card to an image with "
            "objects",
            codec.card.name,
        )
        return valid

    for size in larger:
        # Each row holds a result once beside equal rows and once beside different ones.
        layouts = product(probes, repeat=2)
        with suppress(InferFailed, InputMismatch, ModelInvalid):
            verdicts = [_compare(codec, run, (pair * size)[:size]) for pair in layouts]
            if all(agrees for agrees, _ in verdicts):
                valid[size] = all(identical for _, identical in verdicts)

    if invalid_sizes := [size for size in larger if size not in valid]:
        log.warning(
            "%s runs without batches of %s: batched results differ from single-image results; to "
            "enable them, export the model without built-in NMS",
            codec.card.name,
            ", ".join(map(str, invalid_sizes)),
        )
    return valid


def probe_inputs(codec: Codec) -> Iterator[Any]:
    """Yields test images for ``Codec.encode``."""
    if codec.features is not None:
        yield codec.features.example()
        return
    width, height = codec.size
    with suppress(CardError):  # `models verify` reports a broken golden input
        yield input_image(codec.card, width, height), "RGB", None
    yield np.ascontiguousarray(255 - golden_image(width, height)[:, ::-1]), "RGB", None
    for level in (0, 255):
        yield np.full((height, width, 3), level, np.uint8), "RGB", None


def _choose_probes(codec: Codec, run: Run) -> tuple[_Probe, _Probe] | None:
    """Returns a test image with a result and one whose result differs most; None without one."""
    is_raw = isinstance(codec.card.decode, Raw)
    probes = []
    for image in probe_inputs(codec):
        feeds, geometries = codec.encode([image], codec.batch)
        outputs = run(feeds)
        with suppress(InferFailed):  # a model may divide by the contrast of a blank image
            boxes = [] if is_raw else probe_boxes(codec, outputs, geometries)[0]
            probes.append(_Probe(image, outputs, boxes))

    if is_raw:  # where an output differs between two images, it is not empty for both
        first = probes[0]
        return next(((first, other) for other in probes if _all_differ(first, other)), None)
    probes.sort(key=lambda probe: probe.best)
    return (probes[-1], probes[0]) if probes and probes[-1].boxes else None


def _all_differ(a: _Probe, b: _Probe) -> bool:
    return not any(close(array, b.outputs[name]) for name, array in a.outputs.items())


def _compare(codec: Codec, run: Run, rows: Sequence[_Probe]) -> tuple[bool, bool]:
    """Runs *rows* as one batch; returns whether the results agree, and whether bit by bit."""
    feeds, geometries = codec.encode([row.image for row in rows], len(rows) * codec.batch)
    outputs = run(feeds)
    expected = {name: [row.outputs[name] for row in rows] for name in outputs}
    if any(
        len({a.shape[1:] for a in arrays}) > 1 or not arrays[0].ndim for arrays in expected.values()
    ):
        return False, False

    pairs = [(outputs[name], np.concatenate(arrays)) for name, arrays in expected.items()]
    # A file exported for several images has padding rows, which a batch lays out differently.
    is_comparable = codec.batch == 1
    is_identical = is_comparable and all(np.array_equal(*pair) for pair in pairs)
    if isinstance(codec.card.decode, Raw):
        return is_comparable and all(close(*pair) for pair in pairs), is_identical
    decoded = probe_boxes(codec, outputs, geometries)
    return all(map(_same_boxes, (row.boxes for row in rows), decoded)), is_identical


def _same_boxes(single: list[ProbeBox], batched: list[ProbeBox]) -> bool:
    min_score = max((box.score for box in single + batched), default=0.0) / 2
    return not any(
        unmatched(boxes, others, min_score=min_score, tolerance=_TOLERANCE)
        for boxes, others in ((single, batched), (batched, single))
    )
