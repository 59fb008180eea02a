"""Reads the rotation and the aspect ratio with which a video was recorded."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from edgesdk.capture.readers.geometry import (
    AS_STATED,
    ROTATION_KEY,
    ROTATION_TAGS,
    TAG_KEY,
    TAG_PREFIX,
    CameraGeometry,
    parse_aspect,
)
from edgesdk.capture.recording.links import link_options

_TAG = re.compile(TAG_PREFIX + r"rotate=(0|90|180|270) aspect=(\S+)")


def recorded_geometry(container: Any) -> CameraGeometry:
    """Returns the geometry with which the file in PyAV's *container* was recorded."""
    if options := link_options(Path(container.name.removeprefix("file:"))):
        return CameraGeometry(options.rotate, options.aspect)
    if match := _TAG.fullmatch(container.metadata.get(TAG_KEY, "")):
        with suppress(ValueError):
            return CameraGeometry(int(match[1]), parse_aspect(match[2]))
    return AS_STATED


def recorded_rotation(container: Any) -> int | None:
    """Returns the camera's ``rotate`` when the file in *container* was recorded; None if the file
    does not say."""
    for degrees, tag in ROTATION_TAGS.items():
        if container.metadata.get(ROTATION_KEY) == tag:
            return degrees
    return recorded_geometry(container).rotate or None
