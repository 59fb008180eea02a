"""Reads what the name of a video file says about its time and its place in a series. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import PurePath
from typing import NamedTuple

from edgesdk.support.files import natural_order

_DATE = r"(?<!\d)(20\d\d)[-_.]?(\d\d)[-_.]?(\d\d)"
_EAST = r"\+(?:0\d|1[0-4])[-:]?(?:00|30|45)"
_WEST = r"-(?:(?:0\d|1[0-2])[-:]?00|0[239][-:]?30)"
_TIME_IN_NAME = re.compile(
    _DATE + r"[-_T ]?(\d\d)[-_.:]?(\d\d)[-_.:]?(\d\d)(?:\.?\d{3})?(?!\d)"
    rf"(?P<zone>Z(?![A-Za-z])|(?:{_EAST}|{_WEST})(?![-.:]?\d))?"
)
# As in 2026-06-02/001/dav/07/07.00.10-07.00.20[M][0@0][0].dav
_DAHUA_PATH = re.compile(_DATE + r"/(?:[^/]+/){0,3}(\d\d)\.(\d\d)\.(\d\d)-\d\d\.\d\d\.\d\d[^/]*$")
# GX010123 is the first chapter of recording 123. Early models have GOPR0123, and then GP010123.
_GOPRO = re.compile(r"(?:G([HXL])(\d\d)|GOPR|GP(\d\d))(\d{4})", re.IGNORECASE)
_LAST_NUMBER = re.compile(r"(\d{3,})\D*$")


class Chapter(NamedTuple):
    """Identifies a file of a GoPro. Its *number* within the *recording* begins at 1."""

    folder: PurePath
    recording: int
    number: int


def chapter_of(path: str) -> Chapter | None:
    """Returns None unless *path* has a GoPro's name."""
    match = _GOPRO.fullmatch(PurePath(path).stem)
    if match is None:
        return None
    number = int(match[2]) if match[2] else int(match[3] or 0) + 1
    return Chapter(PurePath(path).parent, int(match[4]), number)


def filming_order(paths: Sequence[str]) -> list[str]:
    """Sorts ``2.mp4`` before ``10.mp4``, and a GoPro's chapters by their recording."""

    def key(path: str) -> list[object]:
        chapter = chapter_of(path)
        if chapter is not None:
            path = f"{chapter.folder}/G {chapter.recording} {chapter.number}"
        return natural_order(PurePath(path))

    return sorted(paths, key=key)


def wrapped_counter(paths: Sequence[str]) -> tuple[str, str] | None:
    """Returns two of *paths* that are numbered like ``9999`` and ``0001``, if the second comes
    first and numbers between them are missing."""
    numbered = []
    for path in paths:
        chapter = chapter_of(path)
        if match := _LAST_NUMBER.search(PurePath(path).stem):
            numbered.append((match[1] if chapter is None else f"{chapter.recording:04}", path))
    if not numbered:
        return None
    (first, first_path), (last, last_path) = numbered[0], numbered[-1]
    has_both_ends = len(first) == len(last) and int(first) <= 1 and set(last) == {"9"}
    return (last_path, first_path) if has_both_ends and len(numbered) < int(last) else None


def times_in_names(paths: Sequence[str]) -> list[str]:
    """Returns the date and time in each of *paths* as text, which is empty if it has none. It
    leaves out a :func:`doubtful_offset`."""
    texts = []
    for path in paths:
        match = _TIME_IN_NAME.search(PurePath(path).name)
        zone = "" if match is None or _is_doubtful(match) else _zone_of(match)
        if PurePath(path).name.startswith("PXL_"):  # Pixel phones name their files in UTC
            zone = "Z"
        found = match or _DAHUA_PATH.search(path)
        texts.append(found.expand(r"\1-\2-\3 \4:\5:\6") + zone if found else "")
    return texts


def doubtful_offset(paths: Sequence[str]) -> str:
    """Returns the end of a time such as ``070000-0800`` as an offset, if all *paths* have the same.
    It may also be the file's number, or the time at which it ends."""
    matches = (_TIME_IN_NAME.search(PurePath(path).name) for path in paths)
    zones = {_zone_of(match) if match and _is_doubtful(match) else "" for match in matches}
    return zones.pop() if len(zones) == 1 else ""


def _is_doubtful(match: re.Match[str]) -> bool:
    """A ``T`` before the time shows that the name follows ISO 8601."""
    return _zone_of(match).startswith("-") and "T" not in match[0]


def _zone_of(match: re.Match[str]) -> str:
    zone = match["zone"] or ""
    return f"{zone[:3]}:{zone[-2:]}" if len(zone) > 1 else zone


def series_of(path: str) -> str:
    """Returns *path* without its times. Any other number in it may be that of a camera."""
    name = _TIME_IN_NAME.sub("", PurePath(path).stem)
    return str(PurePath(path).with_name(re.sub(r"\d\d(\.\d\d){2}", "", name) or "_"))
