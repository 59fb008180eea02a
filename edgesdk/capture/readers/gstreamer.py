"""Reads a GStreamer pipeline through PyGObject, or through an OpenCV that was built with
GStreamer."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.frames import DecodedFrame, Reader, Silent
from edgesdk.capture.source import Source
from edgesdk.core.ring import ColourRange, ColourSpace
from edgesdk.errors import CaptureError
from edgesdk.support.time_units import SECOND

__all__ = ["open_pipeline"]

TO_BGR = "videoconvert ! video/x-raw,format=BGR"
# A Jetson's camera and decoders output to memory that only NVIDIA's elements can read.
_NVIDIA = re.compile(r"\b(nvarguscamerasrc|nvv4l2decoder|nvv4l2camerasrc|memory:NVMM)\b")
FROM_NVIDIA = "nvvidconv ! video/x-raw,format=BGRx"
_MAX_PLAUSIBLE_FPS = 1000


def with_bgr_output(pipeline: str) -> str:
    """Returns *pipeline* with the conversion to BGR at its end."""
    elements = [pipeline]
    after_last_converter = pipeline.rpartition("nvvidconv")[2]
    if _NVIDIA.search(after_last_converter):
        elements.append(FROM_NVIDIA)
    elements.append(TO_BGR)
    return " ! ".join(elements)


def open_pipeline(source: Source) -> Reader:
    """Opens ``gst:PIPELINE``; a conversion to BGR and an appsink are added to its end.

    Raises:
        CaptureError: GStreamer is not installed, or the pipeline fails to start.
    """
    gst = load_gstreamer()
    return _OpenCvReader(source) if gst is None else _GObjectReader(source, gst)


def load_gstreamer() -> Any:
    """Returns PyGObject's module Gst, or None. A user's first call scans all plugins."""
    try:
        import gi  # type: ignore[import-not-found]

        gi.require_version("Gst", "1.0")
        from gi.repository import Gst  # type: ignore[import-not-found]
    except (ImportError, ValueError):
        return None
    Gst.init(None)
    return Gst


class _GObjectReader:
    codec = "gstreamer"

    def __init__(self, source: Source, gst: Any) -> None:
        self.damaged = 0
        self._source = source
        self._gst = gst

        # Drop old buffers: the pipeline's clock keeps running, so unfetched frames are stale.
        sink = "appsink name=edgesdk max-buffers=2 drop=true sync=false"
        try:
            self._pipeline = gst.parse_launch(f"{with_bgr_output(source.location)} ! {sink}")
        except Exception as error:
            raise _error(source, str(error)) from None
        self._sink = self._pipeline.get_by_name("edgesdk")
        self._pipeline.set_state(gst.State.PLAYING)

    def __iter__(self) -> Iterator[DecodedFrame]:
        timeout_ns = round(self._source.timeout * 2 * SECOND)
        while True:
            sample = self._sink.emit("try-pull-sample", timeout_ns)
            if sample is None:
                raise self._failure()
            yield self._wrap_sample(sample, time.monotonic_ns())

    def _wrap_sample(self, sample: Any, arrival_ns: int) -> DecodedFrame:
        structure = sample.get_caps().get_structure(0)
        # python3-gst-1.0 1.26.2 (Debian 13) returns a wrapper that only yields the structure.
        with nullcontext(structure) if hasattr(structure, "get_value") else structure as fields:
            width = fields.get_value("width")
            height = fields.get_value("height")
            has_rate, numerator, denominator = fields.get_fraction("framerate")

        self._source.refuse_bomb(width, height)
        return DecodedFrame(
            width=width,
            height=height,
            write=partial(self._write, sample.get_buffer(), width, height),
            taken_ns=arrival_ns,
            colour_space=ColourSpace.SRGB,
            colour_range=ColourRange.FULL,
            frame_rate=numerator / denominator if has_rate and denominator else 0.0,
        )

    def _write(
        self, buffer: Any, width: int, height: int, slot: NDArray[np.uint8], stride: int
    ) -> None:
        is_mapped, mapping = buffer.map(self._gst.MapFlags.READ)
        if not is_mapped:
            raise _error(self._source, "cannot map a GStreamer buffer")
        try:
            # GStreamer pads BGR rows to a multiple of four bytes.
            pitch = (width * 3 + 3) // 4 * 4
            pixels = np.frombuffer(mapping.data, np.uint8)[: height * pitch].reshape(height, pitch)
            rows = slot[: height * stride].reshape(height, stride)
            rows[:, : width * 3] = pixels[:, : width * 3]
        finally:
            buffer.unmap(mapping)

    def _failure(self) -> CaptureError:
        """Returns why the pipeline has delivered no sample."""
        gst = self._gst
        message = self._pipeline.get_bus().pop_filtered(gst.MessageType.ERROR)
        if message is not None:
            gst_error = message.parse_error()[0]
            return _error(self._source, str(gst_error.message))
        if self._sink.get_property("eos"):
            return _error(self._source, "the pipeline ended")
        return Silent(f"{self._source.redacted}: silent for {self._source.timeout * 2:g} s")

    def close(self) -> None:
        self._pipeline.set_state(self._gst.State.NULL)


class _OpenCvReader:
    codec = "gstreamer"

    def __init__(self, source: Source) -> None:
        import cv2

        self.damaged = 0
        self._source = source
        if not cv2.videoio_registry.hasBackend(cv2.CAP_GSTREAMER):
            raise _error(
                source,
                "GStreamer is missing; install PyGObject (Debian: python3-gi "
                "gir1.2-gst-plugins-base-1.0) or an OpenCV built with it",
            )

        cv2.setNumThreads(1)
        sink = "appsink max-buffers=2 drop=true sync=false"
        pipeline = f"{with_bgr_output(source.location)} ! {sink}"
        self._capture = cv2.VideoCapture(pipeline, cv2.CAP_GSTREAMER)
        if not self._capture.isOpened():
            raise _error(source, "the pipeline failed to start")
        fps = float(self._capture.get(cv2.CAP_PROP_FPS))
        self._fps = fps if 0 < fps < _MAX_PLAUSIBLE_FPS else 0.0

    def __iter__(self) -> Iterator[DecodedFrame]:
        while True:
            has_frame, image = self._capture.read()
            if not has_frame:
                raise _error(self._source, "the pipeline ended or failed")
            height, width = image.shape[:2]
            self._source.refuse_bomb(width, height)
            yield DecodedFrame(
                width=width,
                height=height,
                write=partial(_copy, np.asarray(image, np.uint8)),
                taken_ns=time.monotonic_ns(),
                colour_space=ColourSpace.SRGB,
                colour_range=ColourRange.FULL,
                frame_rate=self._fps,
            )

    def close(self) -> None:
        self._capture.release()


def _copy(image: NDArray[np.uint8], slot: NDArray[np.uint8], stride: int) -> None:
    height, width = image.shape[:2]
    rows = slot[: height * stride].reshape(height, stride)
    rows[:, : width * 3] = image.reshape(height, -1)


def _error(source: Source, problem: str) -> CaptureError:
    return CaptureError(f"{source.redacted}: {source.conceal(problem)}")
