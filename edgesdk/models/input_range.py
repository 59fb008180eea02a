"""Derives the normalisation of a quantised image input. Pure.

Its integers stand for real values, by the file's scale and zero point. The range that they cover
is that of the calibration images, which exporters do not always normalise as the model needs.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from edgesdk.inference import Quantisation

# A fraction of the range: calibration images do not quite reach black and white.
_RANGE_TOLERANCE = 0.04
# The quantisation levels by which an input may differ without affecting results.
_MAX_ERROR_LEVELS = 2.0
_LARGEST_NORMALISED = 30.0  # a range that ends above this is on the scale of pixel values


class Normalisation(NamedTuple):
    """Defines ``value = (pixel - mean) / scale``, with one number or one per channel."""

    mean: tuple[float, ...]
    scale: tuple[float, ...]

    def ends(self) -> np.ndarray[tuple[int, ...], np.dtype[np.float64]]:
        """Returns the values of black and of white: ``[2, channels]``."""
        return np.asarray((np.array([[0.0], [255.0]]) - self.mean) / self.scale)

    def __str__(self) -> str:
        parts = {"mean": self.mean, "scale": self.scale}
        numbers = {key: list(v) if len(v) > 1 else v[0] for key, v in parts.items() if any(v)}
        return " and ".join(f"{key} = {value}" for key, value in numbers.items())


UNIT = Normalisation((0.0,), (255.0,))
PIXELS = Normalisation((0.0,), (1.0,))
IMAGENET = Normalisation((123.675, 116.28, 103.53), (58.395, 57.12, 57.375))
CAFFE = Normalisation((103.939, 116.779, 123.68), (1.0,))
"""Its channels are in the order BGR."""
# From the narrowest range to the widest.
_CONVENTIONS = (
    UNIT,
    Normalisation((127.5,), (127.5,)),
    IMAGENET,
    PIXELS,
    Normalisation((128.0,), (1.0,)),
    CAFFE,
)


class InputRange(NamedTuple):
    """Holds the real values that an input's integers cover, and the likely normalisation.

    Attributes:
        is_certain: The exporter's convention or the range determines the normalisation.
        is_plain: Unchanged pixels (minus 128 for int8) amount to that normalisation.
    """

    low: float
    high: float
    normalisation: Normalisation
    is_certain: bool
    is_plain: bool

    def __str__(self) -> str:
        return f"the quantised input covers {self.low:.3g} to {self.high:.3g}"


def input_range(
    dtype: str,
    quantisation: Quantisation,
    convention: Normalisation | None = None,
    channels: int = 3,
) -> InputRange:
    """Describes an image input of *dtype*. *convention* is the exporter's, if it is known."""
    limits = np.iinfo(dtype)
    low = (limits.min - quantisation.zero_point) * quantisation.scale
    high = (limits.max - quantisation.zero_point) * quantisation.scale
    slack = _RANGE_TOLERANCE * (high - low)
    candidates = [option for option in _CONVENTIONS if len(option.mean) in (1, channels)]
    covered = [
        o for o in candidates if low - slack <= o.ends().min() and o.ends().max() <= high + slack
    ]

    # If only one of the convention and the range is normalised, the model normalises by itself.
    is_range_normalised = high < _LARGEST_NORMALISED
    if convention and (convention.ends().max() < _LARGEST_NORMALISED) == is_range_normalised:
        normalisation = convention
        is_certain = True
    else:
        normalisation = max(
            covered, key=lambda option: np.ptp(option.ends()), default=candidates[0]
        )
        ends = normalisation.ends()
        is_matching = bool(max(abs(ends.min() - low), abs(ends.max() - high)) <= slack)
        # Symmetric quantisation gives 0 to 1 and -1 to 1 the same range.
        is_symmetric = dtype == "int8" and quantisation.zero_point == 0
        is_certain = is_matching and len(normalisation.mean) == 1 and not is_symmetric

    error_levels = np.abs(normalisation.ends() - [[low], [high]]).max() / quantisation.scale
    return InputRange(low, high, normalisation, is_certain, bool(error_levels <= _MAX_ERROR_LEVELS))


def convention_of(decoder: str, version: object = None) -> Normalisation | None:
    """Returns the normalisation that models with this ``[decode]`` kind and version have."""
    if decoder == "yolox" or version == "x":
        return PIXELS
    return UNIT if decoder.startswith("yolo") else None
