"""Lists the parts of a model's outputs that its drafted card does not report."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from numpy.typing import NDArray

from edgesdk.models.drafting.output_format import OutputFormat
from edgesdk.models.metadata import MASK_COEFFICIENTS, ExportedFacts

_REMEDY = 'for undecoded outputs, set task = "raw" and delete [outputs] and [decode]'


def discarded_outputs(
    decoding: OutputFormat, arrays: Mapping[str, NDArray[Any]], facts: ExportedFacts
) -> Iterator[str]:
    """Yields a warning for each kind of result in *arrays*, the model's outputs by name, that
    *decoding* drops."""
    if decoding.task == "raw":
        return
    # A decoder without roles takes all outputs. A single number is a count or the best class.
    used = decoding.outputs.values() or arrays
    unused = [name for name, array in arrays.items() if name not in used and array.size != 1]
    names = " ".join(arrays).lower()
    extra = _unread_columns(decoding, arrays)
    has_coefficients = extra == MASK_COEFFICIENTS and bool(unused)  # the other output is the basis
    has_masks = has_coefficients or "mask" in names
    has_keypoints = facts.keypoints or re.search("kps|kpt|key_?point|landmark", names)
    if decoding.task == "detect" and has_masks:
        yield f"decode (masks are discarded, and only boxes are reported; {_REMEDY})"
    elif decoding.task == "detect" and has_keypoints and "keypoints" not in decoding.options:
        yield f"decode (key points are discarded, and only boxes are reported; {_REMEDY})"
    elif decoding.options.get("extra") == 1 or "angle" in str(decoding.options.get("columns")):
        yield "decode (angles are discarded: oriented boxes are reported as their upright bounds)"
    elif extra:
        yield (
            f"decode ({extra} numbers of each box are discarded; if they are key points, "
            "add keypoints = [COUNT, 2 or 3])"
        )
    elif unused:
        yield f"outputs (discarded: {', '.join(map(repr, unused))}; {_REMEDY})"


def _unread_columns(decoding: OutputFormat, arrays: Mapping[str, NDArray[Any]]) -> object:
    """Returns how many numbers of each box *decoding* does not read."""
    if decoding.kind != "yolo-nmsfree" or "keypoints" in decoding.options:
        return decoding.options.get("extra", 0)
    columns = str(decoding.options.get("columns", "x1 y1 x2 y2 score class")).split()
    return arrays[decoding.outputs["predictions"]].shape[-1] - len(columns)
