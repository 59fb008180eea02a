"""Defines how the integers of a quantised tensor map to real numbers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

import msgspec

from edgesdk.support import deprecated


class _TakesChannels(msgspec.StructMeta):
    """Accepts the deprecated call ``Quantisation(scales, zero_points, axis=0)`` too.

    Adding fields is not possible: they would change the digests of model cards.
    """

    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        former = "scales" in kwargs or (args and isinstance(args[0], Sequence))
        return _of_channels(*args, **kwargs) if former else super().__call__(*args, **kwargs)


class Quantisation(
    msgspec.Struct, frozen=True, forbid_unknown_fields=True, metaclass=_TakesChannels
):
    """Defines ``real = (stored - zero_point) * scale``, for all values of an input or output."""

    scale: Annotated[float, msgspec.Meta(gt=0.0)]
    zero_point: int = 0

    @property
    def scales(self) -> tuple[float, ...]:
        """Deprecated: use ``scale``."""
        deprecated.warn("Quantisation.scales")
        return self._channels()[0]

    @property
    def zero_points(self) -> tuple[int, ...]:
        """Deprecated: use ``zero_point``."""
        deprecated.warn("Quantisation.zero_points")
        return self._channels()[1]

    @property
    def axis(self) -> int:
        """Deprecated: one pair holds for the whole tensor."""
        deprecated.warn("Quantisation.axis")
        return self._channels()[2]

    def _channels(self) -> tuple[tuple[float, ...], tuple[int, ...], int]:
        return (self.scale,), (self.zero_point,), 0


class _PerChannel(Quantisation, frozen=True, kw_only=True):
    """Remembers the arguments of a deprecated call that one pair cannot express."""

    channels: tuple[tuple[float, ...], tuple[int, ...], int]

    def _channels(self) -> tuple[tuple[float, ...], tuple[int, ...], int]:
        return self.channels


def _of_channels(
    scales: Sequence[float], zero_points: Sequence[int], axis: int = 0
) -> Quantisation:
    deprecated.warn("Quantisation.scales")
    channels = tuple(scales), tuple(zero_points), axis
    if len(scales) != 1:
        # No release has dequantised per channel: such values stay as they are stored.
        return _PerChannel(1.0, 0, channels=channels)
    pair = scales[0], zero_points[0] if zero_points else 0
    return _PerChannel(*pair, channels=channels) if axis else Quantisation(*pair)
