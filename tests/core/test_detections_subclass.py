"""Selecting rows of a subclass of Detections gives a valid instance of that subclass."""

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from edgesdk.values import Detections

COLUMNS = (
    np.array([[0, 0, 10, 10], [0, 0, 20, 20]], np.float32),
    np.ones(2, np.float32),
    np.zeros(2, np.int32),
    ("car", "bus"),
)


class Measured(Detections):
    @cached_property
    def widths(self):
        return (self.boxes[:, 2] - self.boxes[:, 0]).tolist()


@dataclass(frozen=True, eq=False, slots=True)
class Located(Detections):
    site: str = ""


def test_a_selection_computes_its_own_cached_values():
    detections = Measured(*COLUMNS)
    assert detections.widths == [10, 20]
    assert detections.select([1]).widths == [20]


def test_a_selection_keeps_the_fields_in_slots():
    selected = Located(*COLUMNS, site="yard").select([1])
    assert (selected.site, selected.labels) == ("yard", ("bus",))
