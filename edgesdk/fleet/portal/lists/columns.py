"""Assigns a list's columns to the fields of a camera, by their values and their names.

Published lists follow no convention, so the rules are heuristics. Addresses and positions are found
mainly by their values, and the other fields by the names in
:mod:`~edgesdk.fleet.portal.lists.names`. A doubtful choice adds a note for the user, who can
override any choice.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.cameras.addresses import public_text
from edgesdk.fleet.portal.cameras.tags import stored_tags, tag_names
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
_VIDEO_FILE = re.compile(r"http[^?]*\.(?:mp4|webm)(?:$|\?)")
_TWO_FRACTIONS = re.compile(r"\d[.,°] ?\d.*[ ,;/|].*\d[.,°] ?\d")
_TWO_LETTERS = re.compile(r"[^\W\d_]{2}")
_USER_NAME = re.compile(r"(?:cam(?:era)?|rtsp)?(?:user(?:name)?|login|benutzer(?:name)?)")
_PASSWORD_NAME = re.compile(r"(?:cam(?:era)?|rtsp)?(?:pass(?:wor[dt]|wd)?|pwd?|kennwort)")
_FIELDS_WITH_OWN_RULES = {"uri", "snapshot", "lat", "lon", "position", "name", "key"}
_INSPECTED_CELLS = 50  # of a column, for the slower tests


class _AddressMerit(NamedTuple):
    """Rates a column of addresses. A greater tuple is better."""

    is_primary: bool  # its name suggests no thumbnail, archive or the like
    is_varied: bool  # otherwise it is a logo or the publisher's site
    count_magnitude: int  # the rounded binary logarithm of its number of addresses
    has_media_name: bool
    name_score: float
    known_kind_share: float  # of the addresses that show whether they are images, videos or pages


_AddressCandidates = list[tuple[_AddressMerit, str]]
"""Columns, each after its merit."""


@dataclass
class ColumnChoice:
    """The column of each field, and how its positions are read.

    lon_first: the pairs in the ``position`` column begin with the longitude.
    projected: the coordinates are not degrees, so the cameras get no position.
    cross_street: a column that completes the name, which is only that of the main road.
    login: the columns of the cameras' user names and passwords.
    """

    columns: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    lon_first: bool = False
    projected: bool = False
    cross_street: str = ""
    login: tuple[str, str] | None = None


def choose_columns(samples: Samples, overrides: Mapping[str, str | None]) -> ColumnChoice:
    """Chooses a column for each field that is not in *overrides*; None there leaves a field empty.

    Raises PortalError if a given column does not exist.
    """
    fixed = {name: _require_column(column, samples) for name, column in overrides.items() if column}
    choice = ColumnChoice()
    chosen = _recognise_columns(samples, fixed, choice.notes) | fixed
    choice.columns = {name: chosen[name] for name in COLUMNS if chosen.get(name)}
    for name, column in overrides.items():
        if column is None:
            choice.columns.pop(name, None)

    if normalised_name(choice.columns.get("name", "")) in ("mainroad", "mainstreet"):
        cross_streets = (column for column in samples if normalised_name(column) in _CROSS_STREET)
        choice.cross_street = next(cross_streets, "")
    _inspect_positions(choice, samples)
    _inspect_addresses(choice, samples)
    _inspect_login(choice, samples)
    _inspect_tags(choice, samples)
    return choice


def _inspect_login(choice: ColumnChoice, samples: Samples) -> None:
    """Chooses the columns of the credentials: both or neither."""
    names = {column: normalised_name(leaf(column)) for column in samples if samples[column]}
    user = next((column for column in names if _USER_NAME.fullmatch(names[column])), "")
    password = next((column for column in names if _PASSWORD_NAME.fullmatch(names[column])), "")
    if user and password:
        choice.login = user, password
        choice.notes.append(
            f"Addresses without credentials get those in {user!r} and {password!r}."
        )
    elif password:
        choice.notes.append(f"The column {password!r} is ignored: add a column named user.")


def _inspect_tags(choice: ColumnChoice, samples: Samples) -> None:
    """Notes a tag with a blank, which may be meant as several."""
    for cell in samples.get(choice.columns.get("tags", ""), ()):
        for tag in tag_names(stored_tags(public_text(cell))):
            if " " in tag:
                choice.notes.append(
                    f"Blanks do not separate tags, as in {tag[:60]!r}. Use commas to give several."
                )
                return


def _recognise_columns(
    samples: Samples, fixed: Mapping[str, str], notes: list[str]
) -> dict[str, str]:
    """Returns the likeliest column of each field, given the columns that the user has *fixed*.

    Adds its doubts to *notes*, except about fixed fields.
    """
    column_of = _addresses(samples, [] if "uri" in fixed else notes)
    if "uri" in fixed and column_of.get("snapshot") in (None, fixed["uri"]):
        column_of.pop("snapshot", None)

    if "position" not in fixed:
        column_of |= _coordinates(samples, [] if "lat" in fixed else notes)
    if position := _position(samples):
        column_of["position"] = position
        if "lat" in column_of and _is_mostly_projected(samples[column_of["lat"]]):
            del column_of["lat"], column_of["lon"]

    used_columns = {*column_of.values(), *fixed.values()}
    unused = {column: cells for column, cells in samples.items() if column not in used_columns}
    for name in COLUMNS.keys() - _FIELDS_WITH_OWN_RULES:
        ranked = _rank_columns(name, unused)
        if name == "place":  # a region's number is not its name
            ranked = [column for column in ranked if _share(unused[column], str.isdecimal) < 1]
        if ranked:
            column_of[name] = ranked[0]
    column_of["name"] = _name(unused, column_of)
    column_of["key"] = _key(samples)
    return column_of


def _require_column(column: str, samples: Samples) -> str:
    if column in samples:
        return column
    for name in samples:
        if column in (leaf(name), name.strip()):
            return name
    raise PortalError(f"there is no column {column!r}; columns: {', '.join([*samples][:30])}")


def _share(cells: Sequence[str], test: Callable[[str], object]) -> float:
    """Returns the fraction of *cells* that pass *test*; 0 if there are none."""
    return sum(bool(test(cell)) for cell in cells) / len(cells) if cells else 0.0


def _rank_columns(name: str, samples: Samples) -> list[str]:
    """Returns the columns whose names suit the field *name*: the best first, empty ones last."""
    ranks = {}
    for column in samples:
        column_rank = rank(name, column)
        if column_rank is not None:
            ranks[column] = column_rank
    return sorted(ranks, key=lambda column: (not samples[column], ranks[column]))


def _addresses(samples: Samples, notes: list[str]) -> dict[str, str]:
    """Chooses ``uri`` and ``snapshot``: a video and an image, or the best address of either."""
    by_kind = _address_candidates(samples)
    best = {}
    for kind, candidates in by_kind.items():
        _, best[kind] = max(candidates, key=lambda candidate: candidate[0])
    video = best.get("video")
    image = best.get("image")

    # Columns that are simply named "url" and "snapshot" outrank what their addresses look like.
    non_video_columns = [column for _, column in [*by_kind.get("", []), *by_kind.get("image", [])]]
    names = {column: normalised_name(column) for column in non_video_columns}
    url_column = next((column for column, name in names.items() if name in ("uri", "url")), None)
    snapshot_column = next((column for column, name in names.items() if "snapshot" in name), None)
    if url_column and snapshot_column and not video:
        video = url_column
        image = snapshot_column
    if image and not video:  # a list's first rows may all lack their video
        video = _empty_video_column(samples)
    if video and not image and url_column:
        image = url_column

    if image and (rivals := _describe_alternatives(image, by_kind.get("image", []))):
        notes.append(
            f"Images are taken from the column {image!r}, but {rivals} could have them too. If "
            "that is wrong, assign the other column."
        )
    if video and image:
        return {"uri": video, "snapshot": image}
    only_column = video or image or best.get("")
    if only_column:
        return {"uri": only_column}
    if "page" in best:
        return {"uri": best["page"]}
    # No valid address at all: the rows then explain what is wrong with each.
    return {"uri": next(iter(_rank_columns("uri", samples)), "")}


def _address_candidates(samples: Samples) -> dict[str, _AddressCandidates]:
    """Returns the columns that hold addresses, grouped by :func:`_kind`."""
    by_kind: dict[str, _AddressCandidates] = {}
    for column, cells in samples.items():
        addresses = _addresses_in(cells)
        name = normalised_name(column)
        name_rank = rank("uri", column)
        if not addresses or (len(addresses) < len(cells) / 2 and name_rank is None):
            continue
        merit = _AddressMerit(
            is_primary=not _SECONDARY_NAME.search(" ".join(tokenise(column))),
            is_varied=len(set(addresses)) > len(addresses) / 2,
            count_magnitude=round(math.log2(len(addresses))),
            has_media_name=bool(_IMAGE_NAME.search(name) or _VIDEO_NAME.search(name)),
            name_score=-(len(COLUMNS["uri"]) if name_rank is None else name_rank),
            known_kind_share=_share(addresses[:_INSPECTED_CELLS], values.address_kind),
        )
        by_kind.setdefault(_kind(column, addresses), []).append((merit, column))
    return by_kind


def _addresses_in(cells: Sequence[str]) -> list[str]:
    return [address for cell in cells if (address := values.address_of(cell))]


def _empty_video_column(samples: Samples) -> str | None:
    """Returns a column without samples whose name suggests the address of a video."""
    empty_columns = {column: cells for column, cells in samples.items() if not cells}
    for column in _rank_columns("uri", empty_columns):
        if _VIDEO_NAME.search(normalised_name(column)):
            return column
    return None


def _describe_alternatives(chosen: str, candidates: _AddressCandidates) -> str:
    """Names the other columns whose merit differs from that of *chosen* only by their name."""
    merits = {
        column: (merit.is_primary, merit.is_varied, merit.count_magnitude)
        for merit, column in candidates
    }
    rivals = [
        column for column in merits if column != chosen and merits[column] == merits.get(chosen)
    ]
    return " or ".join(map(repr, rivals[:3]))


def _inspect_addresses(choice: ColumnChoice, samples: Samples) -> None:
    """Notes addresses that probably do not lead to live images."""
    column = choice.columns.get("uri", "")
    addresses = _addresses_in(samples.get(column, ()))
    if addresses and _kind(column, addresses) == "page":
        choice.notes.append(f"The column {column!r} seems to link to web pages, not to cameras.")
    elif _share(addresses, _VIDEO_FILE.match) > 0.5:
        choice.notes.append(
            f"The column {column!r} seems to link to video files, not to live streams. If the "
            "list has images, assign their column as the address."
        )


def _kind(column: str, addresses: Sequence[str]) -> str:
    """Returns what most of a column's addresses lead to, as :func:`values.address_kind` does."""
    counts = Counter(map(values.address_kind, addresses))
    commonest_kind, _ = counts.most_common(1)[0]
    name = normalised_name(column)
    leaf_words = " ".join(tokenise(leaf(column)))
    if values.DECORATION.search(leaf_words):
        return "page"
    if commonest_kind == "image" and counts["video"] and not _IMAGE_NAME.search(name):
        return "video"  # it has the video of those cameras that offer one
    if commonest_kind:
        return commonest_kind
    if counts["video"]:
        return "video"
    if counts["image"]:
        return "image"

    # The addresses show nothing, so the column's name decides.
    if _PAGE_NAME.search(normalised_name(leaf(column))) or "view url" in leaf_words:
        return "page"
    if _VIDEO_NAME.search(name):
        return "video"
    return "image" if _IMAGE_NAME.search(name) else ""


def _is_degrees(cell: str) -> bool:
    return abs(values.degrees(cell)) <= 180


def _is_projected(cell: str) -> bool:
    return abs(values.number(cell)) > 360 or values.whole_number(cell.lstrip("-")) > 1e6


def _is_mostly_projected(cells: Sequence[str]) -> bool:
    return _share(cells, _is_projected) > 0.5


def _can_only_be_longitude(degrees: float) -> bool:
    return 90 < abs(degrees) <= 180


def _coordinates(samples: Samples, notes: list[str]) -> dict[str, str]:
    """Chooses ``lat`` and ``lon``: both or neither."""
    lat_column = _coordinate_column("lat", samples)
    lon_column = _coordinate_column("lon", samples)
    if lat_column is None or lon_column is None:
        return {}

    lats = samples[lat_column]
    longitude_share = _share(lats, lambda cell: _can_only_be_longitude(values.degrees(cell)))
    holds_longitudes = len(lats) > 1 and longitude_share > 0.5
    if holds_longitudes and all(abs(values.degrees(cell)) <= 90 for cell in samples[lon_column]):
        notes.append(f"The column {lat_column!r} holds longitudes, so the two were swapped.")
        return {"lat": lon_column, "lon": lat_column}
    return {"lat": lat_column, "lon": lon_column}


def _coordinate_column(name: str, samples: Samples) -> str | None:
    """Chooses the column of the field ``lat`` or ``lon``, preferring degrees to projected
    coordinates, and those to a column that only has the right name."""
    # A name such as "Lat/Long" suits both, and is the column of a position.
    ranked = [
        column
        for column in _rank_columns(name, samples)
        if rank("lat", column) is None or rank("lon", column) is None
    ]
    in_degrees = [column for column in ranked if _share(samples[column], _is_degrees) >= 0.5]
    # Of columns with about as many values, the best-named one stays first.
    in_degrees.sort(key=lambda column: -round(math.log2(len(samples[column]))))
    projected = [column for column in ranked if _is_mostly_projected(samples[column])]
    known_names = COLUMNS[name].split()
    exactly_named = [column for column in ranked if normalised_name(leaf(column)) in known_names]
    candidates = in_degrees or projected or exactly_named
    return candidates[0] if candidates else None


def _position(samples: Samples) -> str:
    """Chooses a column whose cells hold both coordinates, preferring degrees."""

    def point(cell: str) -> tuple[float, float] | None:
        has_fractions = _TWO_FRACTIONS.search(cell[-100:])
        return values.geometry(cell) or (values.pair(cell) if has_fractions else None)

    merits = {}
    for column, cells in samples.items():
        first_cells = cells[:_INSPECTED_CELLS]
        points = [coordinates for cell in first_cells if (coordinates := point(cell))]
        if points and len(points) >= len(first_cells) / 2:
            in_degrees = all(abs(coordinate) <= 180 for coordinate in points[0])
            is_named = rank("position", column) is not None
            if in_degrees or is_named or values.geometry(cells[0]):
                merits[column] = in_degrees, is_named
    return max(merits, key=merits.__getitem__, default="")


def _inspect_positions(choice: ColumnChoice, samples: Samples) -> None:
    """Determines the order of pairs, and whether the coordinates are projected."""
    columns = choice.columns
    if "position" in columns:
        position_cells = samples[columns["position"]]
        _choose_pair_order(choice, position_cells)
        points = [values.geometry(cell) or values.pair(cell) for cell in position_cells]
        projected_points = [point for point in points if point and max(map(abs, point)) > 360]
        choice.projected = "lat" not in columns and len(projected_points) > len(points) / 2
    if "lat" in columns and "lon" in columns:
        choice.projected = _is_mostly_projected(samples[columns["lat"]])

    if choice.projected:
        choice.notes.append(
            "The coordinates are projected, not degrees, so the cameras get no position. Export "
            "the list in WGS 84 (EPSG:4326) to place them."
        )
    elif not {"lat", "position"} & columns.keys():
        choice.notes.append("No column with positions was recognised.")


def _choose_pair_order(choice: ColumnChoice, position_cells: Sequence[str]) -> None:
    """Sets ``lon_first`` from the values if they show the order, and else from the column name."""
    column = choice.columns["position"]
    plain_cells = [cell for cell in position_cells if not values.geometry(cell)]
    pairs = [coordinates for cell in plain_cells if (coordinates := values.pair(cell))]
    is_first_longitude = any(_can_only_be_longitude(first) for first, _ in pairs)
    is_second_longitude = any(_can_only_be_longitude(second) for _, second in pairs)
    if is_first_longitude != is_second_longitude:
        choice.lon_first = is_first_longitude
        return

    choice.lon_first = bool(_LON_FIRST_NAME.search(normalised_name(column)))
    if pairs and "lat" not in choice.columns:
        order = "longitude, latitude" if choice.lon_first else "latitude, longitude"
        choice.notes.append(
            f"The column {column!r} seems to hold {order}. If the positions are wrong, swap "
            "the two."
        )


def _name(samples: Samples, chosen: Mapping[str, str]) -> str:
    """Chooses the best-named column whose values tell cameras apart, else one of free text."""

    def is_varied(column: str) -> bool:
        return len(set(samples[column])) > len(samples[column]) / 4

    def names_a_place(column: str) -> bool:  # as "region.name" does
        return any(rank("place", parent) is not None for parent in column.split(".")[:-1])

    ranked = [column for column in _rank_columns("name", samples) if samples[column]]
    if ranked and normalised_name(ranked[0]) == "name":
        return ranked[0]

    id_columns = [column for column in ranked if tokenise(column)[-1:] == ("id",)]
    name_columns = [
        column
        for column in ranked
        if column not in id_columns and _share(samples[column], values.address_of) < 0.5
    ]
    name_columns.sort(key=lambda column: "[]" in column)  # a view's name is added to its site's
    name_columns.sort(key=names_a_place)

    text_columns = []
    for column, cells in samples.items():
        is_available = column not in (*chosen.values(), *id_columns) and not is_secret(column)
        has_evidence = len(cells) > 1 or len(samples) < 3
        if is_available and has_evidence and _is_distinct_text(cells):
            text_columns.append(column)

    candidates = [*filter(is_varied, name_columns), *name_columns, *id_columns, *text_columns]
    return candidates[0] if candidates else ""


def _is_distinct_text(cells: Sequence[str]) -> bool:
    """Returns whether most *cells* are words, and differ from each other."""
    text_share = _share(cells, lambda cell: _TWO_LETTERS.search(cell) and "://" not in cell)
    return text_share > 0.8 and len(set(cells)) > 0.8 * len(cells)


def _key(samples: Samples) -> str:
    """Chooses the id column with the most distinct values: a view's, not its site's."""
    merits = {}
    for column in _rank_columns("key", samples):
        distinct_count = len(set(samples[column]))
        if distinct_count >= len(samples[column]) / 2:
            is_of_view = "[]" in column
            merits[column] = distinct_count, is_of_view
    return max(merits, key=merits.__getitem__, default="")


def is_secret(column: str) -> bool:
    """Returns whether the name of a column suggests credentials."""
    pattern = r"passw|passcode|^pass$|pwd|^pw$|secret|token|apikey|credential|kennwort|^user|login"
    return bool(re.search(pattern, normalised_name(leaf(column))))
