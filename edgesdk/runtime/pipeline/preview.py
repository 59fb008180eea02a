"""Provides live previews with results. It does no work while no preview is open."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.firmware.main_stream_images import MainStreamImage
from edgesdk.core.yuv import YuvImage
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.runtime.delivery.results import FrameResult
from edgesdk.support.images.preview import PreviewFrame, PreviewShape
from edgesdk.support.time_units import MILLISECOND, SECOND
from edgesdk.values import Detections

# Results that arrive at least this often are shown on their own frames. Otherwise the video
# continues between results, with the last boxes drawn on it.
_FREQUENT_RESULTS_NS = 250 * MILLISECOND
_IMAGE_INTERVAL_NS = 60 * MILLISECOND
# Converting a frame costs the dispatcher milliseconds, so an image that nobody has fetched stays.
_UNFETCHED_IMAGE_INTERVAL_NS = 500 * MILLISECOND
# How long boxes remain after the following frames were dropped or failed.
_MAX_BOX_AGE_NS = 2 * SECOND


@dataclass(frozen=True, slots=True)
class _LatestResults:
    """Holds one application's latest results, by ``"application.output"``."""

    sequence: int
    capture_utc_ns: int
    detections: Mapping[str, Detections]
    measurements: Mapping[str, Any]
    regions: Sequence[Detections]


class LivePreview:
    """Builds the preview of one camera.

    An application's boxes remain until its next result, since skipped, held and dropped frames add
    no information. The video jumps back only once, when results become frequent enough to be shown
    on their own frames.

    Args:
        on_close: Called with the preview when it is closed.
        is_small: Shows a sub-stream's frames at about their own size.
        recorded_frame: Returns the frame to show instead while the camera is not decoded.
        main_image: Returns the image to show in place of a firmware's small frame.
    """

    def __init__(
        self,
        on_close: Callable[[LivePreview], None] = lambda preview: None,
        *,
        is_small: bool = False,
        recorded_frame: Callable[[], PreviewFrame | None] = lambda: None,
        main_image: Callable[[], MainStreamImage | None] = lambda: None,
    ) -> None:
        self.is_small = is_small
        self.frame: PreviewFrame | None = None
        self._on_close = on_close
        self._recorded_frame = recorded_frame
        self._main_image = main_image
        self._large_frame: PreviewFrame | None = None  # with the last main image
        self._results_by_app: dict[str, _LatestResults] = {}
        self._last_result_ns = -_FREQUENT_RESULTS_NS
        self._are_results_frequent = False
        self._is_image_fetched = False

    def latest(self) -> PreviewFrame | None:
        self._is_image_fetched = True
        frame = self.frame
        image = None if self.is_small else self._main_image()
        if frame is None or image is None:
            self._large_frame = None
            return self._recorded_frame() or frame

        if self._large_frame is None or self._large_frame.pixels is not image.pixels:
            self._large_frame = _on_main_image(frame, image)
        return self._large_frame

    def close(self) -> None:
        self._on_close(self)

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
            self._results_by_app.clear()

        has_new_results = self._store_results(info, results)
        is_last_result_recent = now_ns - self._last_result_ns < _FREQUENT_RESULTS_NS
        if has_new_results:
            self._are_results_frequent = is_last_result_recent
            self._last_result_ns = now_ns
        elif self._are_results_frequent and is_last_result_recent:
            return  # only frames with results are shown

        shows_own_frame = has_new_results and self._are_results_frequent
        if previous is None or shows_own_frame or self._is_image_outdated(previous, info):
            self._is_image_fetched = False
            pixels = _copy_pixels(view, self.is_small)
            self.frame = self._compose(info, pixels, view, shapes)
        elif has_new_results:
            self.frame = self._compose(previous, previous.pixels, view, shapes)

    def _is_image_outdated(self, shown_frame: PreviewFrame, info: FrameInfo) -> bool:
        max_age_ns = _IMAGE_INTERVAL_NS if self._is_image_fetched else _UNFETCHED_IMAGE_INTERVAL_NS
        return info.capture_utc_ns - shown_frame.capture_utc_ns > max_age_ns

    def _compose(
        self,
        image_source: FrameInfo | PreviewFrame,
        pixels: NDArray[np.uint8],
        view: FrameView,
        shapes: Mapping[str, Sequence[PreviewShape]],
    ) -> PreviewFrame:
        """Combines the *pixels* of *image_source* with the running applications' latest results."""
        detections: dict[str, Detections] = {}
        measurements: dict[str, Any] = {}
        regions: list[Detections] = []
        for app, latest in self._results_by_app.items():
            if app in shapes:
                detections.update(latest.detections)
                measurements.update(latest.measurements)
                regions.extend(latest.regions)

        frame_width, _ = view.size
        scale = pixels.shape[1] / frame_width
        return PreviewFrame(
            image_source.incarnation,
            image_source.sequence,
            image_source.capture_utc_ns,
            pixels,
            detections,
            measurements,
            tuple(chain.from_iterable(shapes.values())),
            tuple(regions),
            scale,
        )

    def _store_results(self, info: FrameInfo, results: Sequence[FrameResult]) -> bool:
        """Stores the outputs of *results*. Returns whether any were new."""
        has_new_results = False
        for result in results:
            app = result.record.app
            stored = self._results_by_app.get(app)
            if result.values is not None:
                if stored is None or stored.sequence < info.sequence:
                    self._results_by_app[app] = _latest_results(info, result, result.values)
                    has_new_results = True
            elif stored and info.capture_utc_ns - stored.capture_utc_ns > _MAX_BOX_AGE_NS:
                del self._results_by_app[app]
        return has_new_results


class Previews:
    """Holds the open previews of all cameras. Thread-safe.

    *keep_pixels* is called with a camera, whether its pixels are needed, and whether at full size.
    *plan* returns the running plan.
    """

    def __init__(
        self,
        keep_pixels: Callable[[str, bool, bool], None],
        plan: Callable[[], ExecutionPlan | None],
    ) -> None:
        self._keep_pixels = keep_pixels
        self._plan = plan
        self._lock = threading.Lock()
        self._previews: dict[str, set[LivePreview]] = {}

    def open(
        self,
        camera: str,
        *,
        small: bool = False,
        recorded_frame: Callable[[], PreviewFrame | None] = lambda: None,
        main_image: Callable[[], MainStreamImage | None] = lambda: None,
    ) -> LivePreview:
        """Opens a preview of *camera*; see :class:`LivePreview`."""
        on_close = partial(self._forget, camera)
        preview = LivePreview(
            on_close, is_small=small, recorded_frame=recorded_frame, main_image=main_image
        )
        with self._lock:
            self._previews.setdefault(camera, set()).add(preview)
            self._announce(camera)
        return preview

    def resume(self, cameras: Iterable[str]) -> None:
        """Reports to ``keep_pixels`` again which of *cameras* have a preview, after a reload."""
        with self._lock:
            for camera in cameras:
                self._announce(camera)

    def _announce(self, camera: str) -> None:
        previews = self._previews.get(camera, ())
        needs_full_size = not all(preview.is_small for preview in previews)
        self._keep_pixels(camera, bool(previews), needs_full_size)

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
            previews = self._previews.get(camera)
            plan = self._plan()
            if previews and plan is not None:
                shapes = shapes_on(plan, camera)
                now_ns = time.monotonic_ns()
                for preview in previews:
                    preview.update(info, view, results, shapes, now_ns)

    def close(self) -> None:
        """Stops updating all previews."""
        with self._lock:
            self._previews.clear()


def _on_main_image(frame: PreviewFrame, image: MainStreamImage) -> PreviewFrame:
    """Returns the results of a small *frame* on *image*, which may have another aspect ratio."""
    if image.capture_utc_ns - frame.capture_utc_ns > _MAX_BOX_AGE_NS:  # the ring has stopped
        frame = replace(frame, detections={}, regions=())

    y_scale, x_scale = np.divide(image.pixels.shape[:2], frame.pixels.shape[:2]).tolist()
    stretch = y_scale / x_scale
    return replace(
        frame,
        capture_utc_ns=image.capture_utc_ns,
        pixels=image.pixels,
        detections={name: _stretched(boxes, stretch) for name, boxes in frame.detections.items()},
        regions=[_stretched(boxes, stretch) for boxes in frame.regions],
        scale=x_scale,
    )


def _stretched(detections: Detections, y_scale: float) -> Detections:
    boxes = detections.boxes * np.array([1, y_scale, 1, y_scale], np.float32)
    keypoints = detections.keypoints
    if keypoints is not None:
        keypoints = keypoints * np.array([1, y_scale, 1], np.float32)
    return replace(detections, boxes=boxes, keypoints=keypoints)


def _copy_pixels(view: FrameView, is_small: bool) -> NDArray[np.uint8]:
    """Returns the frame as BGR or grey, outside the ring."""
    if is_small and view.reduced is not None:
        return view.reduced.undistorted_image()
    if isinstance(view.source, YuvImage):
        return view.image  # the conversion is a copy
    return np.array(view.image[..., ::-1] if view.colour == "RGB" else view.image, order="C")


def shapes_on(plan: ExecutionPlan, camera: str) -> dict[str, list[PreviewShape]]:
    """Returns the lines and zones of *camera*, by the applications that run on it."""
    return {app: _shapes_of(plan, app, camera) for app in plan.applications_on(camera)}


def _shapes_of(plan: ExecutionPlan, app: str, camera: str) -> list[PreviewShape]:
    """Returns the distinct lines and zones of *app*, each with the outputs that measure it."""
    outputs_by_stage: dict[int, list[str]] = {}
    for name, index in plan.outputs[app, camera].items():
        outputs_by_stage.setdefault(index, []).append(f"{app}.{name}")

    outputs_by_shape: dict[tuple[bool, Any], list[str]] = {}
    for operator in plan.operators:
        if operator.camera != camera or app not in operator.applications or operator.custom:
            continue
        for parameter in ("line", "polygon", "zone"):
            points = operator.params.get(parameter)
            if points is not None:
                is_line = parameter == "line"
                names = outputs_by_shape.setdefault((is_line, points), [])
                names.extend(outputs_by_stage.get(operator.index, ()))

    return [
        PreviewShape(is_line, points, tuple(names))
        for (is_line, points), names in outputs_by_shape.items()
    ]


def _latest_results(
    info: FrameInfo, result: FrameResult, values: Mapping[str, Any]
) -> _LatestResults:
    app = result.record.app
    json_outputs = result.record.outputs or {}
    detections = {name: value for name, value in values.items() if isinstance(value, Detections)}
    return _LatestResults(
        info.sequence,
        info.capture_utc_ns,
        {f"{app}.{name}": value for name, value in detections.items()},
        {f"{app}.{name}": json_outputs[name] for name in values if name not in detections},
        result.regions,
    )
