"""Assigns a list's columns to the fields of a camera, by their values and their names."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.lists import values
from edgesdk.fleet.portal.lists.names import COLUMNS, leaf, normalised_name, rank, tokenise

Samples = Mapping[str, Sequence[str]]
"""The first cells of each column that are not blank."""

_VIDEO_NAME = re.compile(r"video|stream|rtsp|hls|mjpe?g|m3u8")
_IMAGE_NAME = re.compile(r"image|img|snapshot|still|picture|photo|foto|bild|jpe?g|screenshot")
_PAGE_NAME = re.compile(
    r"web(?!cam)|page|site|info|licen[cs]e|owner|credit|replay|player|embed|self|icon|logo"
)
_SECONDARY_NAME = re.compile(
    r"thumb|small|preview|^ref|reference|previous|ago\b|daylight|archive|\b(?:maps?|inset|old)\b"
)
_CROSS_STREET = ("crossroad", "crossstreet")
_LON_FIRST_NAME = re.compile(r"(?:lon|lng|long|longitude)lat|^xy$")


@dataclass
class ColumnChoice:
    """The column of each field, and how its positions are read.

    lon_first: the pairs in the ``position`` column begin with the longitude.
    projected: the coordinates are not degrees, so the cameras get no position.
    cross_street: a column that completes the name, which is only that of the main road.
    """

    columns: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    lon_first: bool = False
    projected: bool = False
    cross_street: str = ""


def choose_columns(samples: Samples, overrides: Mapping[str, str | None]) -> ColumnChoice:
    """Chooses a column for each field that is not *overrides*; None there leaves the field empty.

    Raises PortalError if a given column does not exist.
    """
    fixed = {name: _require_column(column, samples) for name, column in overrides.items() if column}
    unused = {name for name, column in overrides.items() if column is None}
    choice = ColumnChoice()
    column_of = _addresses(samples, [] if "uri" in fixed else choice.notes)
    if "uri" in fixed and column_of.get("snapshot") in (None, fixed["uri"]):
        column_of.pop("snapshot", None)
    if "position" not in fixed:
        column_of |= _coordinates(samples, [] if "lat" in fixed else choice.notes)
    if position := _position(samples):
        column_of["position"] = position
    if "lat" in column_of and position and _share(samples[column_of["lat"]], _is_projected) > 0.5:
        del column_of["lat"], column_of["lon"]
    used_columns = {*column_of.values(), *fixed.values()}
    free = {column: cells for column, cells in samples.items() if column not in used_columns}
    for name in COLUMNS.keys() - {"uri", "snapshot", "lat", "lon", "position", "name", "key"}:
        ranked = _rank_columns(name, free)
        if name == "place":  # a region's number is not its name
            ranked = [column for column in ranked if _share(free[column], str.isdecimal) < 1]
        if ranked:
            column_of[name] = ranked[0]
    column_of |= {"name": _name(free, column_of), "key": _key(samples)}
    chosen = column_of | fixed
    choice.columns = {name: chosen[name] for name in COLUMNS if chosen.get(name)}
    for name in unused:
        choice.columns.pop(name, None)
    if normalised_name(choice.columns.get("name", "")) in ("mainroad", "mainstreet"):
        choice.cross_street = next((c for c in samples if normalised_name(c) in _CROSS_STREET), "")
    _inspect_positions(choice, samples)
    _inspect_addresses(choice, samples)
    return choice


def _require_column(column: str, samples: Samples) -> str:
    if column in samples:
        return column
    for name in samples:
        if column in (leaf(name), name.strip()):
            return name
    raise PortalError(f"there is no column {column!r}; columns: {', '.join([*samples][:30])}")


def _share(cells: Sequence[str], test: Callable[[str], object]) -> float:
    return sum(bool(test(cell)) for cell in cells) / len(cells) if cells else 0.0


def _rank_columns(name: str, samples: Samples) -> list[str]:
    """Returns the columns whose names suit the field *name*: the best first, empty ones last."""
    ranks = {
        column: column_rank for column in samples if (column_rank := rank(name, column)) is not None
    }
    return sorted(ranks, key=lambda column: (not samples[column], ranks[column]))


def _addresses(samples: Samples, notes: list[str]) -> dict[str, str]:
    """Chooses ``uri`` and ``snapshot``: a video and an image, or the best address of either."""
    by_kind: dict[str, list[tuple[tuple[float, ...], str]]] = {}
    for column, cells in samples.items():
        addresses = [address for cell in cells if (address := values.address_of(cell))]
        name, order = normalised_name(column), rank("uri", column)
        if not addresses or (len(addresses) < len(cells) / 2 and order is None):
            continue
        merit = (
            not _SECONDARY_NAME.search(" ".join(tokenise(column))),
            len(set(addresses)) > len(addresses) / 2,  # else a logo or the publisher's site
            round(math.log2(len(addresses))),
            bool(_IMAGE_NAME.search(name) or _VIDEO_NAME.search(name)),
            -(len(COLUMNS["uri"]) if order is None else order),
            _share(addresses[:50], values.address_kind),
        )
        by_kind.setdefault(_kind(column, addresses), []).append((merit, column))
    best = {
        kind: max(candidates, key=lambda candidate: candidate[0])[1]
        for kind, candidates in by_kind.items()
    }
    video, image = best.get("video"), best.get("image")
    others = [column for kind in ("", "image") for _, column in by_kind.get(kind, [])]
    general = next((column for column in others if normalised_name(column) in ("uri", "url")), None)
    snapshot = next((column for column in others if "snapshot" in normalised_name(column)), None)
    if general and snapshot and not video:
        video, image = general, snapshot  # whatever the addresses in "url" look like
    if image and not video:  # a list's first rows may all lack their video
        empty = (column for column, cells in samples.items() if not cells)
        video = next(
            (
                c
                for c in _rank_columns("uri", dict.fromkeys(empty, ()))
                if _VIDEO_NAME.search(normalised_name(c))
            ),
            None,
        )
    if video and not image and general:
        image = general
    if image and (rivals := _describe_alternatives(image, by_kind.get("image", []))):
        notes.append(
            f"Images are taken from the column {image!r}, but {rivals} could have them too. If "
            "that is wrong, assign the other column."
        )
    if video and image:
        return {"uri": video, "snapshot": image}
    if only := video or image or best.get(""):
        return {"uri": only}
    if "page" in best:
        return {"uri": best["page"]}
    # No valid address at all: the rows then explain what is wrong with each.
    return {"uri": next(iter(_rank_columns("uri", samples)), "")}


def _describe_alternatives(chosen: str, candidates: Sequence[tuple[tuple[float, ...], str]]) -> str:
    """Names the other columns whose merit differs from that of *chosen* only by their name."""
    merits = {column: merit[:3] for merit, column in candidates}
    equal = [c for c, merit in merits.items() if c != chosen and merit == merits.get(chosen)]
    return " or ".join(map(repr, equal[:3]))


def _inspect_addresses(choice: ColumnChoice, samples: Samples) -> None:
    """Notes addresses that probably do not lead to live images."""
    column = choice.columns.get("uri", "")
    addresses = [
        address for cell in samples.get(column, ()) if (address := values.address_of(cell))
    ]
    if addresses and _kind(column, addresses) == "page":
        choice.notes.append(f"The column {column!r} seems to link to web pages, not to cameras.")
    elif (
        _share(addresses, lambda address: re.match(r"http[^?]*\.(?:mp4|webm)(?:$|\?)", address))
        > 0.5
    ):
        choice.notes.append(
            f"The column {column!r} seems to link to video files, not to live streams. If the "
            "list has images, assign their column as the address."
        )


def _kind(column: str, addresses: Sequence[str]) -> str:
    """Returns what most of a column's addresses lead to, as :func:`values.address_kind` does."""
    kinds = Counter(map(values.address_kind, addresses))
    kind, name = kinds.most_common(1)[0][0], normalised_name(column)
    if values.DECORATION.search(" ".join(tokenise(leaf(column)))):
        return "page"
    if kind == "image" and kinds["video"] and not _IMAGE_NAME.search(name):
        return "video"  # it has the video of those cameras that offer one
    if kind or kinds["video"] or kinds["image"]:
        return kind or ("video" if kinds["video"] else "image")
    if _PAGE_NAME.search(normalised_name(leaf(column))) or "view url" in " ".join(
        tokenise(leaf(column))
    ):
        return "page"
    return "video" if _VIDEO_NAME.search(name) else "image" if _IMAGE_NAME.search(name) else ""


def _is_degrees(cell: str) -> bool:
    return abs(values.degrees(cell)) <= 180


def _is_projected(cell: str) -> bool:
    return abs(values.number(cell)) > 360 or values.whole_number(cell.lstrip("-")) > 1e6


def _coordinates(samples: Samples, notes: list[str]) -> dict[str, str]:
    """Chooses ``lat`` and ``lon``, preferring degrees to projected coordinates."""
    chosen = {}
    for name in ("lat", "lon"):
        ranked = _rank_columns(name, samples)
        # A name such as "Lat/Long" suits both, and is the column of a position.
        ranked = [c for c in ranked if None in (rank("lat", c), rank("lon", c))]
        usable = [column for column in ranked if _share(samples[column], _is_degrees) >= 0.5]
        usable.sort(key=lambda column: -round(math.log2(len(samples[column]))))
        exact = [c for c in ranked if normalised_name(leaf(c)) in COLUMNS[name].split()]
        projected = [column for column in ranked if _share(samples[column], _is_projected) > 0.5]
        if candidates := usable or projected or exact:
            chosen[name] = candidates[0]
    if len(chosen) < 2:
        return {}
    lats, lons = samples[chosen["lat"]], samples[chosen["lon"]]
    out_of_range = _share(lats, lambda cell: 90 < abs(values.degrees(cell)) <= 180)
    if (
        len(lats) > 1
        and out_of_range > 0.5
        and all(abs(values.degrees(cell)) <= 90 for cell in lons)
    ):
        notes.append(f"The column {chosen['lat']!r} holds longitudes, so the two were swapped.")
        return {"lat": chosen["lon"], "lon": chosen["lat"]}
    return chosen


def _position(samples: Samples) -> str:
    """Chooses a column whose cells hold both coordinates, preferring degrees."""

    def point(cell: str) -> tuple[float, float] | None:
        has_fractions = re.search(r"\d[.,°] ?\d.*[ ,;/|].*\d[.,°] ?\d", cell[-100:])
        return values.geometry(cell) or (values.pair(cell) if has_fractions else None)

    merits = {}
    for column, cells in samples.items():
        points = [coordinates for cell in cells[:50] if (coordinates := point(cell))]
        if points and len(points) >= len(cells[:50]) / 2:
            in_degrees = all(abs(coordinate) <= 180 for coordinate in points[0])
            is_named = rank("position", column) is not None
            if in_degrees or is_named or values.geometry(cells[0]):
                merits[column] = in_degrees, is_named
    return max(merits, key=merits.__getitem__, default="")


def _inspect_positions(choice: ColumnChoice, samples: Samples) -> None:
    """Determines the order of pairs, and whether the coordinates are projected."""
    columns = choice.columns
    if "position" in columns:
        column = columns["position"]
        cells = [cell for cell in samples[column] if not values.geometry(cell)]
        pairs = [coordinates for cell in cells if (coordinates := values.pair(cell))]
        firsts, seconds = (any(90 < abs(pair[i]) <= 180 for pair in pairs) for i in (0, 1))
        is_named_lon_first = bool(_LON_FIRST_NAME.search(normalised_name(column)))
        choice.lon_first = firsts if firsts != seconds else is_named_lon_first
        if pairs and "lat" not in columns and firsts == seconds:
            order = "longitude, latitude" if choice.lon_first else "latitude, longitude"
            choice.notes.append(
                f"The column {column!r} seems to hold {order}. If the positions are wrong, swap "
                "the two."
            )
        points = [values.geometry(cell) or values.pair(cell) for cell in samples[column]]
        out_of_range = sum(max(map(abs, point)) > 360 for point in points if point)
        choice.projected = "lat" not in columns and out_of_range > len(points) / 2
    if "lat" in columns and "lon" in columns:
        choice.projected = _share(samples[columns["lat"]], _is_projected) > 0.5
    if choice.projected:
        choice.notes.append(
            "The coordinates are projected, not degrees, so the cameras get no position. Export "
            "the list in WGS 84 (EPSG:4326) to place them."
        )
    elif not {"lat", "position"} & columns.keys():
        choice.notes.append("No column with positions was recognised.")


def _name(samples: Samples, chosen: Mapping[str, str]) -> str:
    """Chooses the best-named column whose values tell cameras apart, else one of free text."""

    def is_varied(column: str) -> bool:
        return len(set(samples[column])) > len(samples[column]) / 4

    ranked = [column for column in _rank_columns("name", samples) if samples[column]]
    if ranked and normalised_name(ranked[0]) == "name":
        return ranked[0]
    ids = [column for column in ranked if tokenise(column)[-1:] == ("id",)]
    ranked = [c for c in ranked if c not in ids and _share(samples[c], values.address_of) < 0.5]
    ranked.sort(key=lambda column: "[]" in column)  # a view's name is added to its site's
    # "region.name" names the region.
    ranked.sort(key=lambda c: any(rank("place", part) is not None for part in c.split(".")[:-1]))
    texts = [
        column
        for column, cells in samples.items()
        if column not in (*chosen.values(), *ids) and not is_secret(column)
        if _share(cells, lambda cell: re.search(r"[^\W\d_]{2}", cell) and "://" not in cell) > 0.8
        if len(set(cells)) > 0.8 * len(cells) and (len(cells) > 1 or len(samples) < 3)
    ]
    return next(iter([*filter(is_varied, ranked), *ranked, *ids, *texts]), "")


def _key(samples: Samples) -> str:
    """Chooses the id column with the most distinct values: a view's, not its site's."""
    ranked = [
        c for c in _rank_columns("key", samples) if len(set(samples[c])) >= len(samples[c]) / 2
    ]
    return max(ranked, key=lambda column: (len(set(samples[column])), "[]" in column), default="")


def is_secret(column: str) -> bool:
    """Returns whether the name of a column suggests credentials."""
    pattern = r"passw|passcode|^pass$|pwd|^pw$|secret|token|apikey|credential|kennwort|^user|login"
    return bool(re.search(pattern, normalised_name(leaf(column))))
