"""Fits and scores many homographies between two views of one floor at once. Pure."""

from __future__ import annotations

import numpy as np

from edgesdk.history.overlaps.steps import Array

_MAX_STRETCH = 30.0  # of an area, relative to the people on it
_MAX_VAGUENESS = 6.0  # the factor by which a vague depth may reduce an error
_RIDGE = 1e-9  # keeps the equations of a straight path solvable
_BATCH_ELEMENTS = 16_000  # the intermediate arrays then stay in the CPU's cache


def normal_equations(first: Array, second: Array) -> Array:
    """Returns the 81 least-squares terms for each set of positions ``[sets, positions, 3]``.

    The sum of several sets' terms describes their union.
    """
    source = first.astype(np.float64)
    source[..., 2] = 1
    source /= np.sqrt(first[..., 2:] * second[..., 2:])  # a large box is less exact
    zeros = np.zeros_like(source)
    for_x = np.concatenate([source, zeros, -second[..., :1] * source], axis=2)
    for_y = np.concatenate([zeros, source, -second[..., 1:2] * source], axis=2)
    rows = np.concatenate([for_x, for_y], axis=1)
    return np.reshape(rows.transpose(0, 2, 1) @ rows, (-1, 81))


def fit_homographies(equations: Array) -> Array:
    """Returns a 3x3 matrix for each row of *equations*."""
    matrices = equations.reshape(-1, 9, 9)
    ridge = _RIDGE * (1 + np.trace(matrices, axis1=1, axis2=2))[:, None, None] * np.eye(9)

    # Fixing the scale at the positions' centre is safe, because that is never on the horizon.
    centres = np.zeros((len(matrices), 9, 1))
    centres[:, 6:, 0] = matrices[:, 2, :3]
    solutions = np.linalg.solve(matrices + ridge, centres)
    solutions /= np.linalg.norm(solutions, axis=1, keepdims=True) + _RIDGE
    return solutions.reshape(-1, 3, 3).astype(np.float32)


def step_errors(homographies: Array, first: Array, second: Array, limit: float) -> Array:
    """Returns ``[homographies, steps]``: the squared error of each pair of steps, as a share of
    that of *limit* box heights, and at most 1."""
    matrices = homographies.transpose(1, 2, 0)
    first_starts = np.ascontiguousarray(first[:, 0].T)
    second_starts = np.ascontiguousarray(second[:, 0].T)
    errors = np.empty((len(homographies), len(first)), np.float32)
    batch_size = 1 + _BATCH_ELEMENTS // (1 + len(first))
    for start in range(0, len(homographies), batch_size):
        batch = slice(start, start + batch_size)
        errors[batch] = squared_errors(matrices[:, :, batch, None], first_starts, second_starts)

    # Few steps begin at the same place, so only those have their ends compared.
    near = np.nonzero(errors < limit**2)
    fits, steps = near
    at_end = squared_errors(matrices[:, :, fits], first[steps, -1].T, second[steps, -1].T)
    errors[near] = np.maximum(errors[near], at_end)
    return np.asarray(np.fmin(errors / limit**2, 1))


def squared_errors(matrix: Array, first: Array, second: Array) -> Array:
    """Returns how far two positions must move to agree (the Sampson error), in box heights.

    This allows for the vague depth of a low camera. The leading axes are those of one matrix or
    position, and the others are broadcast.
    """
    x, y, height = first
    other_x, other_y, other_height = second
    with np.errstate(all="ignore"):
        mapped_x, mapped_y, depth = (row[0] * x + row[1] * y + row[2] for row in matrix)
        mapped_x /= depth
        mapped_y /= depth
        error_x = (mapped_x - other_x) / other_height
        error_y = (mapped_y - other_y) / other_height

        scale = height / other_height / depth
        x_by_x = (matrix[0, 0] - mapped_x * matrix[2, 0]) * scale
        x_by_y = (matrix[0, 1] - mapped_x * matrix[2, 1]) * scale
        y_by_x = (matrix[1, 0] - mapped_y * matrix[2, 0]) * scale
        y_by_y = (matrix[1, 1] - mapped_y * matrix[2, 1]) * scale
        stretch = x_by_x * y_by_y - x_by_y * y_by_x

        in_second_view = error_x**2 + error_y**2
        errors = in_second_view + (y_by_x * error_x - x_by_x * error_y) ** 2
        errors += (y_by_y * error_x - x_by_y * error_y) ** 2
        errors /= 1 + x_by_x**2 + x_by_y**2 + y_by_x**2 + y_by_y**2 + stretch**2

        # Without this limit, a strong shear would match any two positions on one straight path.
        errors = np.maximum(errors, in_second_view / _MAX_VAGUENESS**2)

        # Two cameras above one floor neither mirror nor collapse it.
        return np.where((stretch > 1 / _MAX_STRETCH) & (stretch < _MAX_STRETCH), errors, np.inf)
