"""The number of classes comes from the output tensors, however few the labels name."""

from __future__ import annotations

import numpy as np
import pytest

from edgesdk.models.card_schema import AnchorFree
from edgesdk.models.postprocess.strides import decode_cells

CAR = [0.0, 0.0, 0.9, *[0.0] * 17]
MASKS = [1.5, -2.0] * 16
KEY_POINTS = [0.4, -1.2, 3.0] * 17


def decoded(kind: AnchorFree, least: int | None, *outputs: list[float]) -> list[int] | None:
    """Returns the classes found where one cell of a 64 x 64 input has the values *outputs*."""
    arrays = []
    for side in (8, 4, 2):
        for values in ([1.0] * 4 * kind.bins, *outputs):
            array = np.zeros((len(values), side, side), np.float32)
            array[:, 1, 1] = values if side == 4 else 0
            arrays.append(array)
    found = decode_cells(kind, arrays, (64, 64), least, 0.5)
    return None if found is None else found[2].tolist()


@pytest.mark.parametrize("least", [None, 1, 3, 20])
@pytest.mark.parametrize("bins", [1, 16])
@pytest.mark.parametrize("beside", [[], [[0.9]], [[0.9], MASKS]], ids=["alone", "sum", "masks"])
def test_partial_labels_do_not_change_the_class(
    least: int | None, bins: int, beside: list[list[float]]
) -> None:
    kind = AnchorFree(box_coding="distances", bins=bins, activation="none")
    assert decoded(kind, least, CAR, *beside) == [2]


@pytest.mark.parametrize("least", [None, 1, 3])
def test_objectness_is_not_taken_for_the_only_class(least: int | None) -> None:
    kind = AnchorFree(box_coding="offsets", bins=1, activation="none")
    assert decoded(kind, least, [0.9], CAR) == [2]


@pytest.mark.parametrize("least", [None, 1])
@pytest.mark.parametrize("beside", [MASKS, KEY_POINTS], ids=["masks", "key points"])
def test_masks_and_key_points_are_not_classes(least: int | None, beside: list[float]) -> None:
    kind = AnchorFree(box_coding="distances", bins=16, activation="none")
    assert decoded(kind, least, [0.9], beside) == [0]


def test_labels_beyond_the_tensor_do_not_fit() -> None:
    kind = AnchorFree(box_coding="distances", bins=16, activation="none")
    assert decoded(kind, 21, CAR, [0.9]) is None
