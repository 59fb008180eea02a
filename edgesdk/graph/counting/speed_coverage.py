"""Finds the parts of a frame in which a ground gives no speeds, for the editor. Pure."""

from __future__ import annotations

import numpy as np

from edgesdk.graph.operators.objects.ground_map import GroundMap

_COLUMNS = 96
_ROWS = 72


def areas_without_speed(mapping: GroundMap, aspect: float, speed: float) -> list[list[float]]:
    """Returns the rectangles in which *speed*, in metres per second, cannot be measured.

    Each is x1, y1, x2, y2 in [0, 1] of a frame with that *aspect*.
    """
    x, y = np.meshgrid((np.arange(_COLUMNS) + 0.5) / _COLUMNS, (np.arange(_ROWS) + 0.5) / _ROWS)
    points = np.column_stack([x.ravel(), y.ravel()])
    is_blind = (mapping.depths(points) <= 0) | (mapping.speed_floors(points, aspect) > speed)

    rectangles = []
    for row, cells in enumerate(is_blind.reshape(_ROWS, _COLUMNS)):
        edges = np.flatnonzero(np.diff(cells, prepend=False, append=False))
        for start, end in edges.reshape(-1, 2).tolist():
            corners = start / _COLUMNS, row / _ROWS, end / _COLUMNS, (row + 1) / _ROWS
            rectangles.append([round(value, 4) for value in corners])
    return rectangles
