"""Defines the editor's request for a camera's paths, and the reply. Points are x and y in
fractions of the frame."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

_Fraction = Annotated[float, Meta(ge=0, le=1)]
_Point = tuple[_Fraction, _Fraction]


class PathQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Asks what a *line* or a *zone* would count, and *with_paths* also for the paths."""

    line: tuple[_Point, _Point] | None = None
    zone: Annotated[list[_Point], Meta(min_length=3, max_length=1000)] | None = None
    with_paths: bool = False


class ShownPath(msgspec.Struct):
    """Holds the *points* of a track. *has_start* and *has_end* are false if it was in view when
    the analysis began or ended, or still is."""

    points: list[_Point]
    is_counted: bool
    has_start: bool
    has_end: bool


class PathPreview(msgspec.Struct, kw_only=True):
    """Describes the latest *objects* of a camera, the first of which came at *since_ms*.

    *source* is ``recordings`` if they are tracked as in a recount, ``results`` if they are the
    stored tracks, for which the counts are approximate, and ``live`` if they have come since the
    editor was opened. *counts* has ``in`` and ``out`` of the line, or the zone's entries as ``in``.
    *advice* is on that line, and *saved_advice* on the saved ones, by name. *refusal* says why
    there are no paths.
    """

    source: Literal["recordings", "results", "live"] = "live"
    objects: int = 0
    since_ms: int | None = None
    counts: dict[str, int] = {}
    advice: str = ""
    saved_advice: dict[str, str] = {}
    paths: list[ShownPath] = []
    refusal: str = ""
