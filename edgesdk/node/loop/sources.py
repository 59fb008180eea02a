"""Interprets the source of :func:`edgesdk.run`."""

from __future__ import annotations

import glob
import logging
import os
import re
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any, TypeAlias
from urllib.parse import quote, urlsplit

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.source import RAW_FORMATS, Kind, parse_source
from edgesdk.errors import CaptureError, UsageError
from edgesdk.runtime.models.manager import Progress
from edgesdk.support.files import natural_order
from edgesdk.support.images.files import READABLE_SUFFIXES, UNSUPPORTED_SUFFIXES

log = logging.getLogger(__name__)

AnyPath: TypeAlias = "str | os.PathLike[str]"
LoopSource: TypeAlias = "AnyPath | int | NDArray[Any] | Iterable[NDArray[Any] | AnyPath]"

_IMAGE_SUFFIXES = READABLE_SUFFIXES | UNSUPPORTED_SUFFIXES
_ANIMATION_SUFFIXES = {".gif", ".apng"}  # a single such file is a video; in a folder, an image
_VIDEO_SUFFIXES = {".avi", ".m4v", ".mkv", ".mov", ".mp4", ".webm"}
_RECORDING_SUFFIXES = {
    *_VIDEO_SUFFIXES,
    *RAW_FORMATS,
    *(".3gp", ".asf", ".dav", ".flv", ".hevc", ".m2ts", ".mjpeg", ".mjpg", ".mpeg", ".mpg"),
    *(".mts", ".mxf", ".ogv", ".ps", ".ts", ".vob", ".wmv", ".y4m"),
}


def is_video(item: object) -> bool:
    return isinstance(item, str | os.PathLike) and Path(item).suffix.lower() in _RECORDING_SUFFIXES


def is_image(item: object) -> bool:
    """Returns whether *item* is an image's path, or is no path and so must be an array."""
    return not isinstance(item, str | os.PathLike) or Path(item).suffix.lower() in _IMAGE_SUFFIXES


def resolve_source(source: LoopSource) -> str | Iterable[Any]:
    """Returns a camera's URI, or the arrays and the paths of images or videos to analyse.

    Raises UsageError, and CaptureError for a source that does not exist.
    """
    if isinstance(source, int):
        source = f"v4l2:/dev/video{source:d}"
    if isinstance(source, np.ndarray) and source.dtype != object:
        return source if source.ndim == 4 else [source]
    if isinstance(source, str | os.PathLike):
        return _resolve_text(os.path.expanduser(source))
    if not hasattr(source, "__iter__"):
        raise UsageError(
            f"the source is a {type(source).__name__}; expected a video, a URL, a folder or glob "
            "of images or videos, or BGR arrays"
        )
    return source


def _resolve_text(text: str) -> str | list[Path]:
    if os.path.isdir(text):
        return _files_among(text, [p for p in Path(text).iterdir() if not p.name.startswith(".")])
    if os.path.isfile(text):
        if Path(text).suffix.lower() in _IMAGE_SUFFIXES - _ANIMATION_SUFFIXES:
            return [Path(text)]
        return f"file:{quote(os.fsencode(os.path.abspath(text)))}?pace=fast"
    source = parse_source(text)
    is_pattern = source.kind is Kind.FILE and re.search(r"[*?[]", source.location)
    if is_pattern and not os.path.exists(source.location):
        return _files_among(text, map(Path, glob.glob(text, recursive=True)))
    source.check()
    return at_full_speed(text)


def _files_among(source: str, paths: Iterable[Path]) -> list[Path]:
    """Returns the images among *paths* in natural order, or else the videos."""
    files = sorted(filter(Path.is_file, paths), key=natural_order)
    images = list(filter(is_image, files))
    videos = list(filter(is_video, files))
    if not images and not videos:
        raise CaptureError(
            f"{source}: no images or videos; expected files such as .jpg or .mp4, without options"
        )
    if images and videos:
        pattern = videos[0].with_stem("*")
        log.warning("%s: only its images are read; for its videos, pass '%s'", source, pattern)
    return images or videos


def at_full_speed(uri: str) -> str:
    """Returns *uri* with ``pace=fast`` if it is a file or scene that sets no pace."""
    if parse_source(uri).live or re.search(r"[?&](edge\.)?pace=", uri):
        return uri
    has_options = re.search(r"[?][a-z_.]+=[^?]*$", uri)
    return f"{uri}{'&' if has_options else '?'}pace=fast"


def download_if_finite(uri: str, folder: Path, progress: Progress) -> str:
    """Downloads *uri* to *folder* if it is a video file on a web server, and returns the new URI.

    Read as a camera, such a file would lose frames and repeat forever. Any other *uri* is returned
    unchanged. Raises CaptureError.
    """
    source = parse_source(uri)
    suffix = Path(urlsplit(source.location).path).suffix.lower() if source.kind is Kind.HTTP else ""
    if suffix not in _VIDEO_SUFFIXES or not source.private:
        return uri
    import httpx

    from edgesdk.support.web.proxies import ProxyChoosingTransport

    file = folder / f"video{suffix}"
    client = httpx.Client(
        transport=ProxyChoosingTransport(verify=source.verify),
        headers={"Accept-Encoding": "identity"},
        follow_redirects=True,
        timeout=source.timeout,
    )
    try:
        with client, client.stream("GET", source.location) as response:
            size = int(response.headers.get("Content-Length", 0))
            if response.status_code != 200 or not size:
                return uri  # a stream, or an error that the camera's reader explains
            if size > shutil.disk_usage(folder).free:
                raise OSError(f"its {size} bytes do not fit into {folder.parent}; set TMPDIR")
            with file.open("wb") as output:
                for chunk in response.iter_raw():
                    output.write(chunk)
                    progress(f"fetching {source.redacted}", output.tell() / size)
    except (httpx.HTTPError, OSError) as error:
        raise CaptureError(f"{source.redacted}: {source.conceal(str(error))}") from None
    rotate, aspect = source.geometry
    return f"file:{quote(str(file))}?pace=fast&rotate={rotate}&aspect={aspect}"
