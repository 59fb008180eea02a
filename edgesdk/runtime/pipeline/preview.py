"""Provides live previews with results. It does no work while no preview is open."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.yuv import YuvImage
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.runtime.pipeline.results import FrameResult
from edgesdk.support.snapshot import PreviewFrame, PreviewShape
from edgesdk.values import Detections

# Results that arrive at least this often are shown on their own frames. Otherwise the video
# continues between results, with the last boxes drawn on it.
_RESULTS_EVERY_NS = 250_000_000
_IMAGE_INTERVAL_NS = 60_000_000
# Converting a frame costs the dispatcher milliseconds, so an image that nobody has fetched stays.
_UNFETCHED_IMAGE_INTERVAL_NS = 500_000_000
# How long boxes remain after the following frames were dropped or failed.
_BOXES_STAY_NS = 2_000_000_000


@dataclass(frozen=True, slots=True)
class _LatestResults:
    """Holds one application's latest results, by ``"application.output"``."""

    sequence: int
    capture_utc_ns: int
    detections: Mapping[str, Detections]
    measurements: Mapping[str, Any]
    regions: Sequence[Detections]


class LivePreview:
    """Builds the preview of one camera; *close* is called with it when it ends. One that
    *is_small* shows a sub-stream's frames at about their own size. *recorded_frame* returns
    the frame to show instead while the camera is not decoded.

    An application's boxes remain until its next result, since skipped, held and dropped frames add
    no information. Time steps back only once, when results become frequent enough to be shown on
    their own frames.
    """

    def __init__(
        self,
        close: Callable[[LivePreview], None] = lambda preview: None,
        *,
        is_small: bool = False,
        recorded_frame: Callable[[], PreviewFrame | None] = lambda: None,
    ) -> None:
        self.is_small = is_small
        self.frame: PreviewFrame | None = None
        self._close = close
        self._recorded_frame = recorded_frame
        self._latest: dict[str, _LatestResults] = {}
        self._result_ns = -_RESULTS_EVERY_NS
        self._in_step = False
        self._is_fetched = False

    def latest(self) -> PreviewFrame | None:
        self._is_fetched = True
        return self._recorded_frame() or self.frame

    def close(self) -> None:
        self._close(self)

    def update(
        self,
        info: FrameInfo,
        view: FrameView,
        results: Sequence[FrameResult],
        shapes: Mapping[str, Sequence[PreviewShape]],
        now_ns: int,
    ) -> None:
        """Adds a completed frame, with its results: none if it was skipped or held.

        *shapes* has the lines and zones of each application that runs on the camera. Pixels are
        copied, so that no slot of the ring is held.
        """
        previous = self.frame
        if previous is not None and previous.incarnation != info.incarnation:
            previous = None
            self._latest.clear()
        has_results = self._take(info, results)
        if has_results:
            self._in_step = now_ns - self._result_ns < _RESULTS_EVERY_NS
            self._result_ns = now_ns
        elif self._in_step and now_ns - self._result_ns < _RESULTS_EVERY_NS:
            return
        since = None if previous is None else info.capture_utc_ns - previous.capture_utc_ns
        interval_ns = _IMAGE_INTERVAL_NS if self._is_fetched else _UNFETCHED_IMAGE_INTERVAL_NS
        if since is None or since > interval_ns or (has_results and self._in_step):
            self._is_fetched = False
            pixels = _own_pixels(view, self.is_small)
            sequence, captured = info.sequence, info.capture_utc_ns
        elif previous is not None and has_results:
            pixels, sequence, captured = previous.pixels, previous.sequence, previous.capture_utc_ns
        else:
            return
        visible = [latest for app, latest in self._latest.items() if app in shapes]
        self.frame = PreviewFrame(
            info.incarnation,
            sequence,
            captured,
            pixels,
            {name: value for latest in visible for name, value in latest.detections.items()},
            {name: value for latest in visible for name, value in latest.measurements.items()},
            tuple(shape for app_shapes in shapes.values() for shape in app_shapes),
            tuple(regions for latest in visible for regions in latest.regions),
            pixels.shape[1] / view.size[0],
        )

    def _take(self, info: FrameInfo, results: Sequence[FrameResult]) -> bool:
        """Stores the outputs of *results*. Returns whether any were new."""
        new = False
        for result in results:
            app = result.record.app
            before = self._latest.get(app)
            if result.values is not None:
                if before is None or before.sequence < info.sequence:
                    self._latest[app] = _latest_results(info, result, result.values)
                    new = True
            elif before and info.capture_utc_ns - before.capture_utc_ns > _BOXES_STAY_NS:
                del self._latest[app]
        return new


class Previews:
    """Holds the newest frame of each camera with an open preview.

    *keep* is notified whether a camera's pixels are needed, and whether at full size. *plan*
    returns the running plan.
    """

    def __init__(
        self, keep: Callable[[str, bool, bool], None], plan: Callable[[], ExecutionPlan | None]
    ) -> None:
        self._keep = keep
        self._plan = plan
        self._lock = threading.Lock()
        self._previews: dict[str, set[LivePreview]] = {}

    def open(
        self,
        camera: str,
        *,
        small: bool = False,
        recorded_frame: Callable[[], PreviewFrame | None] = lambda: None,
    ) -> LivePreview:
        """Opens a preview of *camera*; see :class:`LivePreview`."""
        close = partial(self._forget, camera)
        preview = LivePreview(close, is_small=small, recorded_frame=recorded_frame)
        with self._lock:
            self._previews.setdefault(camera, set()).add(preview)
            self._announce(camera)
        return preview

    def resume(self, cameras: Iterable[str]) -> None:
        """Tells *keep* again which of *cameras* have a preview, after a reload."""
        with self._lock:
            for camera in cameras:
                self._announce(camera)

    def _announce(self, camera: str) -> None:
        previews = self._previews.get(camera, ())
        self._keep(camera, bool(previews), not all(preview.is_small for preview in previews))

    def _forget(self, camera: str, preview: LivePreview) -> None:
        with self._lock:
            remaining = self._previews.get(camera, set())
            remaining.discard(preview)
            if not remaining:
                self._previews.pop(camera, None)
            self._announce(camera)

    def show(
        self, camera: str, info: FrameInfo, view: FrameView, results: Sequence[FrameResult]
    ) -> None:
        """Passes a completed frame and its results to the previews of *camera*."""
        with self._lock:
            previews, plan = self._previews.get(camera), self._plan()
            if previews and plan is not None:
                shapes, now = shapes_on(plan, camera), time.monotonic_ns()
                for preview in previews:
                    preview.update(info, view, results, shapes, now)

    def close(self) -> None:
        """Stops updating all previews."""
        with self._lock:
            self._previews.clear()


def _own_pixels(view: FrameView, is_small: bool) -> NDArray[np.uint8]:
    """Returns the frame as BGR or grey, outside the ring."""
    if is_small and view.reduced is not None:
        return view.reduced.undistorted_image()
    if isinstance(view.source, YuvImage):
        return view.image  # the conversion is a copy
    return np.array(view.image[..., ::-1] if view.colour == "RGB" else view.image, order="C")


def shapes_on(plan: ExecutionPlan, camera: str) -> dict[str, list[PreviewShape]]:
    """Returns the lines and zones of *camera*, by the applications that run on it."""
    shapes: dict[str, list[PreviewShape]] = {}
    for app in plan.applications_on(camera):
        outputs: dict[int, list[str]] = {}
        for name, index in plan.outputs[app, camera].items():
            outputs.setdefault(index, []).append(f"{app}.{name}")
        measured: dict[tuple[bool, Any], list[str]] = {}
        for operator in plan.operators:
            if operator.camera != camera or app not in operator.applications or operator.custom:
                continue
            for parameter in ("line", "polygon", "zone"):
                points = operator.params.get(parameter)
                if points is not None:
                    names = measured.setdefault((parameter == "line", points), [])
                    names += outputs.get(operator.index, ())
        shapes[app] = [
            PreviewShape(line, points, tuple(names)) for (line, points), names in measured.items()
        ]
    return shapes


def _latest_results(
    info: FrameInfo, result: FrameResult, values: Mapping[str, Any]
) -> _LatestResults:
    app, outputs = result.record.app, result.record.outputs or {}
    detections = {name: value for name, value in values.items() if isinstance(value, Detections)}
    return _LatestResults(
        info.sequence,
        info.capture_utc_ns,
        {f"{app}.{name}": value for name, value in detections.items()},
        {f"{app}.{name}": outputs[name] for name in values if name not in detections},
        result.regions,
    )
