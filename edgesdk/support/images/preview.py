"""Defines the live preview of a camera, which the runtime fills and the web UI draws."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from edgesdk.values import Detections


@dataclass(frozen=True)
class PreviewShape:
    """Describes a line or zone of an application: *points* are (x, y) in [0, 1] of the frame.

    *outputs* lists the outputs that use it, as ``"application.output"``. It is empty for a gate's
    zone.
    """

    is_line: bool
    points: Sequence[Sequence[float]]
    outputs: Sequence[str] = ()


@dataclass(frozen=True, eq=False)
class PreviewFrame:
    """Holds a frame and the most recent results.

    Attributes:
        pixels: uint8, BGR ``[h, w, 3]`` or grey ``[h, w]``. Do not write to it.
        detections: By ``"application.output"``.
        measurements: ``to_json()`` of the other outputs, with the same keys.
        shapes: The applications' lines and zones.
        regions: The regions that detectors processed, labelled by kind.
        scale: The size of *pixels*, relative to the frame that the boxes refer to.
    """

    incarnation: int
    sequence: int
    capture_utc_ns: int
    pixels: NDArray[np.uint8]
    detections: Mapping[str, Detections] = field(default_factory=dict)
    measurements: Mapping[str, Any] = field(default_factory=dict)
    shapes: Sequence[PreviewShape] = ()
    regions: Sequence[Detections] = ()
    scale: float = 1.0


class Preview(Protocol):
    """A live preview of one camera. The runtime retains the newest result until
    :meth:`close`.
    """

    def latest(self) -> PreviewFrame | None:
        """Returns the newest frame with the newest results, or None before the first frame.

        Never blocks, and returns the same object until there is an update.
        """

    def close(self) -> None:
        """Ends the preview; idempotent."""


class PreviewStyle(NamedTuple):
    """large: use full-screen resolution. regions: draw the detectors' regions. shapes: draw the
    lines and zones."""

    large: bool = False
    regions: bool = False
    shapes: bool = True


class PeerImage(NamedTuple):
    """Holds a JPEG that a peer has drawn. *capture_utc_ns* is None for a placeholder."""

    jpeg: bytes
    capture_utc_ns: int | None
