"""Defines what the loop yields: a frame with its results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.yuv import YuvImage
from edgesdk.errors import EdgeError
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.place import did_you_mean
from edgesdk.support.images.preview import PreviewFrame, PreviewShape
from edgesdk.values import Detections, JpegImage

State = Literal["ok", "late", "failed", "dropped", "skipped"]


class MissingOutput(KeyError):
    """A KeyError whose message is printed without quotes."""

    def __str__(self) -> str:
        return str(self.args[0])


@dataclass(eq=False, repr=False)
class RunResult:
    """Holds one frame and the application's outputs for it. It owns its data, so it can be kept.

    ``result["tracks"]`` returns an output as a value of :mod:`edgesdk.values`, or as a list of
    events. An application that returns a single stream has the one output ``"output"``. In a
    notebook, a result displays as :meth:`plot`.

    Attributes:
        info: The frame's number, size and capture times.
        state: ``ok``; ``late`` if a live frame missed its deadline; ``failed`` if a model or an
            operator failed. With ``every_frame``, also ``skipped`` (by sampling or a gate) and
            ``dropped``.
        reason: Why the frame failed or was dropped, or None.
        seconds: The capture time since the first frame of the loop.
        path: The frame's file if the source is images or a list of videos, or None.
        models: The names of the models that analysed the frame, such as one of a list.
    """

    info: FrameInfo
    state: State
    reason: str | None
    seconds: float
    _pixels: NDArray[np.uint8] | YuvImage
    _outputs: Mapping[str, Any]
    _latest: Mapping[str, Any] = field(default_factory=dict)  # by "application.output"
    _shapes: Sequence[PreviewShape] = ()
    path: Path | None = None
    models: tuple[str, ...] = ()

    @cached_property
    def frame(self) -> NDArray[np.uint8]:
        """The frame that was analysed: uint8 BGR ``[height, width, 3]``. It is writable."""
        if isinstance(self._pixels, YuvImage):
            self._pixels = self._pixels.to_bgr()
        return self._pixels

    @property
    def index(self) -> int:
        """The frame's position in the source, from 0."""
        return self.info.sequence - 1

    @property
    def outputs(self) -> Mapping[str, Any]:
        """The outputs of this frame by name. Raises EdgeError if the frame has failed, so that a
        failure cannot pass as an empty scene."""
        if self.state == "failed":
            raise EdgeError(f"frame {self.index} failed: {self.reason}")
        return self._outputs

    def __getitem__(self, name: str) -> Any:
        if name in self.outputs:
            return self._outputs[name]
        present = ", ".join(self._outputs) or f"none, because it was {self.state}"
        hint = did_you_mean(str(name), self._outputs) or ";"
        raise MissingOutput(f"frame {self.index} has no output {name!r}{hint} it has {present}")

    def __contains__(self, name: object) -> bool:
        return name in self.outputs

    __iter__ = None  # or Python would iterate by calling __getitem__ with numbers

    def get(self, name: str, default: Any = None) -> Any:
        """Returns the output *name*, or *default* if it was not computed for this frame."""
        return self.outputs.get(name, default)

    def plot(self) -> NDArray[np.uint8]:
        """Returns a copy of :attr:`frame` with boxes, ids, key points, zones, lines and counts.

        An output that was not computed for this frame is drawn with its last value.

        Examples:
            >>> result = next(edge.run(people, "clip.mp4"))
            >>> cv2.imwrite("first.jpg", result.plot())
            True
        """
        from edgesdk.node.web.drawing import annotate

        detections = {}
        measurements = {}
        for name, value in self._latest.items():
            if isinstance(value, Detections):
                detections[name] = value
            else:
                measurements[name] = value.to_json() if hasattr(value, "to_json") else value
        info = self.info
        identity = info.incarnation, info.sequence, info.capture_utc_ns
        preview = PreviewFrame(*identity, self.frame, detections, measurements, self._shapes)
        return annotate(preview, f"failed: {self.reason}" if self.state == "failed" else "")

    def _repr_jpeg_(self) -> bytes:
        return JpegImage.encode(self.plot()).jpeg

    def __repr__(self) -> str:
        source = f"frame {self.index}" if self.path is None else str(self.path)
        details = self.reason or ", ".join(map(_describe, self._outputs.items()))
        return f"<RunResult of {source}, {self.state}{': ' if details else ''}{details}>"


def _describe(output: tuple[str, Any]) -> str:
    name, value = output
    if isinstance(value, Detections):
        return f"{name}={len(value)} detections"
    summary = getattr(value, "fields", None) or getattr(value, "labels", None)
    return f"{name}={summary or type(value).__name__!s:.80}"
