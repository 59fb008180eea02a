"""Reads the real images on which ``edgesdk models verify`` compares devices with the CPU."""

from __future__ import annotations

import sys
import time
from typing import Any

import cv2
import numpy as np
from numpy.typing import NDArray

import edgesdk as edge
from edgesdk.errors import CaptureError, UsageError
from edgesdk.models import ModelCard
from edgesdk.models.comparison.samples import has_objects
from edgesdk.support.redaction import redact

_MAX_FRAMES = 40
_FPS = 2
_MAX_WAIT_S = 30.0
_MAX_SIDE = 1280  # pixels; all frames are in memory at once


@edge.operator(version=1)
def _brightness(frame: Any) -> edge.Measurement:
    """Stands for a result, which every application needs."""
    return edge.Measurement("brightness", {"first": float(frame[0, 0, 0])})


@edge.app(deadline="60s")
def _frames(camera: edge.Camera) -> Any:
    return camera.sample(fps=_FPS).apply(_brightness)


def frames_to_verify(card: ModelCard, source: str) -> list[NDArray[np.uint8]]:
    """Returns up to 40 images of *source*, uint8 ``[height, width, 3]`` in BGR. Of a video or a
    camera, it takes two per second. Raises EdgeError."""
    if not has_objects(card):
        raise UsageError(
            f"{card.name} neither detects nor classifies images, so it has no objects to count; "
            "omit the photo or camera"
        )

    frames = []
    with edge.run(_frames, source, progress=False) as results:
        for result in results:
            frames.append(_reduced(result.frame))
            if len(frames) == 1:
                give_up_s = time.monotonic() + _MAX_WAIT_S
            elif len(frames) == 2:
                print(f"reading up to {_MAX_FRAMES} images", file=sys.stderr)
            if len(frames) == _MAX_FRAMES or time.monotonic() > give_up_s:
                break
    if not frames:
        raise CaptureError(f"{redact(source)} gave no image; test it with edgesdk doctor URI")
    return frames


def _reduced(frame: NDArray[np.uint8]) -> NDArray[np.uint8]:
    scale = _MAX_SIDE / max(frame.shape)
    if scale >= 1:
        return np.array(frame)
    return np.asarray(cv2.resize(frame, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA))
