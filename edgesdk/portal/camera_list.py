"""Parses camera lists: CSV, GeoJSON, JSON and a node's TOML configuration. Pure.

Common column names are recognised. Every invalid row is reported with its number, column, value and
the expected form.
"""

from __future__ import annotations

import codecs
import csv
import io
import itertools
import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from edgesdk import toml
from edgesdk.errors import EdgeError, PortalError
from edgesdk.redaction import redact_url, split_url

__all__ = [
    "COLUMNS",
    "CameraList",
    "ListedCamera",
    "public_name",
    "public_origin",
    "read_camera_list",
]

# Accepted column names in order of preference, in lower case without spaces or punctuation. They
# include those of the CAM2 database.
COLUMNS = {
    "uri": "uri streamurl stream rtsp rtspurl videourl mjpegurl m3u8url hls url address link "
    "imageurl snapshoturl stillurl picture image currentimageurl",
    "snapshot": "snapshoturl stillurl snapshot imageurl currentimageurl",
    "name": "name title cameraname label description locationname location roadway cameraid id",
    "lat": "lat latitude y",
    "lon": "lon lng long longitude x",
    "heading": "heading bearing direction azimuth",
    "place": "place city town county region state",
    "country": "country countrycode",
    "width": "width resolutionwidth",
    "height": "height resolutionheight",
    "fps": "fps framerate",
    "tags": "tags tag type cameratype category",
    "licence": "licence license",
    "key": "key cameraid id uuid objectid",
}
_ADMIN_SCHEMES = ("file", "gst", "v4l2", "ring", "synthetic")
_NETWORK = ("rtsp", "rtsps", "http", "https")
_MOST_ROWS, _MOST_COLUMNS = 1_000_000, 1000
_MOST_TEXT, _MOST_ADDRESS = 300, 8000
_NODE = re.compile(r"^\s*\[cameras\.", re.MULTILINE)
# Excel's "Unicode text" format.
_UTF_16 = codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE
# Empty lines, and Excel's own first line.
_ABOVE = re.compile(r"\A(?:[ \t]*\r?\n|sep=.\r?\n)+", re.IGNORECASE)
_PLACE = re.compile(r"(?:\[[^\]]+\]|[\w.-]+)(?::\d+)?")
_NUMBER = re.compile(r"-?\d+([.,]\d+)?")
# Fast path for ordinary URLs, because a list may have 100,000 rows.
_PLAIN_ADDRESS = re.compile(r"(?:https?|rtsps?)://[a-z0-9][a-z0-9.-]*(?::\d{1,4})?/[\w./%+~-]*")
# Literal addresses only. Host names are checked when a camera is opened.
_PRIVATE_ADDRESS = re.compile(
    r"[a-z]+://(?:[^/@]*@)?(?:localhost\b|(?:127|10)\.\d|192\.168\.|172\.(?:1[6-9]|2\d|3[01])\.|"
    r"169\.254\.|\[(?:::1\]|f[cd]|fe80))",
    re.IGNORECASE,
)


@dataclass(slots=True)
class ListedCamera:
    """One row of a list. *key* identifies the camera when the list is imported again."""

    row: int
    key: str
    uri: str
    name: str
    snapshot: str = ""
    lat: float | None = None
    lon: float | None = None
    heading: float | None = None
    place: str = ""
    country: str = ""
    width: int = 0
    height: int = 0
    fps: float | None = None
    tags: str = ""
    licence: str = ""


@dataclass(slots=True)
class CameraList:
    """A parsed list.

    columns: the list's column used for each field.
    mistakes: one message per error, without passwords.
    """

    cameras: list[ListedCamera] = field(default_factory=list)
    columns: dict[str, str] = field(default_factory=dict)
    mistakes: list[str] = field(default_factory=list)


def read_camera_list(
    data: bytes, *, columns: Mapping[str, str] | None = None, local: bool = False
) -> CameraList:
    """Parses *data* in any of the four formats.

    columns: the list's column name for each field, if it is not recognised automatically.
    local: allow local sources (files, devices and pipelines).

    Raises PortalError if *data* is not a list of cameras.
    """
    try:
        text = data.decode("utf-16" if data[:2] in _UTF_16 else "utf-8-sig")
    except UnicodeDecodeError:
        text = data.decode("cp1252", errors="replace")
    if "\0" in text:
        raise PortalError("this is not a text file: save a spreadsheet as CSV, encoded in UTF-8")
    if _NODE.search(text):
        rows = _node_rows(text)
    else:
        rows = _json_rows(text) if text.lstrip()[:1] in ("{", "[") else _csv_rows(text)
    first = list(itertools.islice(rows, 1000))
    if not first:
        raise PortalError("the list is empty: expected a row for each camera")
    # JSON rows omit missing fields, so collect the names from many rows.
    named = dict.fromkeys(name for _, row in first for name in row if name is not None)
    try:
        found = CameraList(columns=_matched(list(named), columns or {}))
    except PortalError as error:  # the user can map the column manually
        return CameraList(columns={"uri": ""}, mistakes=[str(error)])
    keys: dict[str, int] = {}
    for number, row in itertools.chain(first, rows):
        if number > _MOST_ROWS:
            raise PortalError(f"the list has over {_MOST_ROWS} rows: import it in parts")
        camera = _camera(number, row, found, local=local)
        if camera is None:
            continue
        if camera.key in keys:
            shown = redact_url(camera.key)[:80]
            found.mistakes.append(f"row {number}: {shown!r} is in row {keys[camera.key]} already")
            continue
        keys[camera.key] = number
        found.cameras.append(camera)
    return found


def _csv_rows(text: str) -> Iterator[tuple[int, Mapping[Any, Any]]]:
    found = _ABOVE.match(text)
    above = found[0] if found else ""
    text = text[len(above) :]
    head = text[: text.find("\n") + 1] or text
    delimiter = max(",;\t|", key=head.count)
    if not head.count(delimiter):
        raise PortalError(
            "this is no list of cameras: expected CSV with a header line such as "
            "name,url,latitude,longitude, or GeoJSON, or a JSON list"
        )
    if head.count(delimiter) >= _MOST_COLUMNS:
        raise PortalError(
            f"the first line has {head.count(delimiter) + 1} columns, but the limit is "
            f"{_MOST_COLUMNS}: expected one row per camera"
        )
    reader = csv.DictReader(io.StringIO(text, newline=""), delimiter=delimiter)
    try:
        for row in reader:
            wrong = _wrong_shape(row)
            if any(row.values()):
                known: dict[Any, Any] = {key: value for key, value in row.items() if key}
                yield reader.line_num + above.count("\n"), {**known, **wrong}
    except csv.Error as error:
        line = reader.line_num + above.count("\n") + 1
        raise PortalError(f"line {line}: {error}; is a quotation mark not closed?") from None


def _wrong_shape(row: dict[Any, Any]) -> dict[None, str]:
    """Returns an error that concerns the whole row, under the key None."""
    if any(row.pop(None, ())):
        return {None: "it has more cells than there are columns: quote values that contain commas"}
    if None in row.values() and any("\n" in value for value in row.values() if value):
        return {None: "it spans several lines: a quotation mark is not closed"}
    return {}


def _node_rows(text: str) -> Iterator[tuple[int, Mapping[str, Any]]]:
    """Yields the ``[cameras.NAME]`` of a node's TOML file."""
    try:
        tables = toml.loads(text)["cameras"].items()
    except (toml.TOMLDecodeError, RecursionError) as error:
        raise PortalError(f"the node's configuration cannot be read: {error}") from None
    for number, (name, table) in enumerate(tables, 1):
        found = table if isinstance(table, dict) else {}
        yield number, {"name": name, "uri": found.get("uri"), "place": found.get("place")}


def _json_rows(text: str) -> Iterator[tuple[int, Mapping[str, Any]]]:
    try:
        document = msgspec.json.decode(text)
    except (msgspec.DecodeError, RecursionError) as error:
        raise PortalError(f"the JSON cannot be read: {error}") from None
    for number, item in enumerate(_list_in(document), 1):
        row = dict(_flat(item)) if isinstance(item, dict) else {}
        yield number, row


def _list_in(document: Any) -> Iterable[Any]:
    """Returns the document's list, or the longest one of an object: GeoJSON's is ``features``."""
    if isinstance(document, dict):
        lists = [value for value in document.values() if isinstance(value, list)]
        document = max(lists, key=len, default=None)
    if not isinstance(document, list):
        raise PortalError("the JSON has no list of cameras in it")
    return document


def _flat(item: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yields the fields of an object, and of objects in it; the first point of a GeoJSON geometry
    as lon and lat."""
    for key, value in item.items():
        if key == "geometry" and isinstance(value, dict):
            at = value.get("coordinates")
            while isinstance(at, list) and at and isinstance(at[0], list):
                at = at[0]
            if isinstance(at, list) and len(at) >= 2:
                yield from (("lon", at[0]), ("lat", at[1]))
        elif (key, value) == ("type", "Feature"):
            continue  # GeoJSON syntax, not a camera type
        elif isinstance(value, dict):
            yield from _flat(value)
        elif isinstance(value, list):
            yield key, " ".join(str(one) for one in value if isinstance(one, (str, int)))
        else:
            yield key, value


def _plain(name: str) -> str:
    return re.sub(r"[\W_]+", "", name.lower())


def _matched(row: Sequence[str], given: Mapping[str, str]) -> dict[str, str]:
    own = {_plain(name): name for name in reversed(row)}
    found = {}
    for column, names in COLUMNS.items():
        if given.get(column):
            if given[column] not in row:
                known = ", ".join(row[:30])
                raise PortalError(f"there is no column {given[column]!r}; columns: {known}")
            found[column] = given[column]
        else:
            named = next((own[name] for name in names.split() if name in own), None)
            if named is not None:
                found[column] = named
    if "uri" not in found and not {"ip", "imagepath"} <= set(own):
        known = ", ".join(row[:30]) or "none"
        raise PortalError(
            f"no column holds the cameras' addresses; columns: {known}. Name it url, or select "
            "it manually"
        )
    return found


def _camera(
    number: int, row: Mapping[Any, Any], into: CameraList, *, local: bool
) -> ListedCamera | None:
    """Returns the row's camera. For an invalid row, records the errors and returns None."""
    if None in row:
        into.mistakes.append(f"row {number}: {row[None]}")
        return None
    wrong: list[str] = []
    said = {
        column: " ".join(str(row[own]).split())
        for column, own in into.columns.items()
        if row.get(own) not in (None, "")
    }
    for column, text in said.items():
        if len(text) > (_MOST_ADDRESS if column in ("uri", "snapshot") else _MOST_TEXT):
            wrong.append(f"{into.columns[column]} has {len(text)} characters: expected fewer")

    def number_of(column: str, low: float, high: float) -> float | None:
        text = said.get(column)
        if not text:
            return None
        try:
            value = float(text.replace(",", "."))
        except ValueError:
            value = math.nan
        if not low <= value <= high:
            expected = f"expected a number from {low:g} to {high:g}"
            if column == "lat" and abs(value) <= 180:
                expected += "; is it the longitude?"
            wrong.append(f"{into.columns[column]} is {text[:40]!r}: {expected}")
            return None
        return value

    lat, lon = number_of("lat", -90, 90), number_of("lon", -180, 180)
    if (lat is None) != (lon is None) and not wrong:
        wrong.append("it has a latitude or a longitude only: expected both, or neither")
    if lat == lon == 0:
        lat = lon = None  # lists use 0,0 for "unknown"
    uri = said.get("uri") or _cam2_address(row)
    snapshot = said.get("snapshot", uri)
    wrong += filter(None, (_wrong_address(one, local=local) for one in {uri: 0, snapshot: 0}))
    if not _NUMBER.fullmatch(said.get("heading", "0")):
        del said["heading"]  # often "North"
    camera = ListedCamera(
        row=number,
        key=said.get("key") or uri,
        uri=uri,
        snapshot="" if snapshot == uri else snapshot,
        name=public_name(public_name(said.get("name", ""), uri), snapshot),
        lat=lat,
        lon=lon,
        heading=number_of("heading", -360, 360),
        place=said.get("place", ""),
        country=said.get("country", ""),
        width=int(number_of("width", 0, 100_000) or 0),
        height=int(number_of("height", 0, 100_000) or 0),
        fps=number_of("fps", 0, 1000),
        tags=" ".join(re.split(r"[\s,;|]+", said.get("tags", ""))).strip(),
        licence=said.get("licence", ""),
    )
    into.mistakes += [f"row {number}: {what}" for what in wrong]
    return None if wrong else camera


def _cam2_address(row: Mapping[str, Any]) -> str:
    """Builds a URL from the three address columns of the CAM2 database."""
    fields = {_plain(name): value for name, value in row.items()}
    host, path = fields.get("ip"), fields.get("imagepath") or fields.get("videopath")
    if not host or not path:
        return ""
    port = fields.get("port") or 80
    return f"http://{host}:{port}/{str(path).lstrip('/')}"


def _wrong_address(uri: str, *, local: bool) -> str:
    """Returns why *uri* is not the address of a camera, without its password; empty if it is."""
    from edgesdk.capture import parse_source

    if not local and _PRIVATE_ADDRESS.match(uri):
        return "its address is in a private network: only admins may import cameras there"
    if _PLAIN_ADDRESS.fullmatch(uri):
        return ""
    if not uri:
        return "it has no address: expected one such as http://host/picture.jpg"
    if not uri.isprintable():
        return "its address has control characters"
    scheme = uri.partition(":")[0].lower()
    if scheme not in _NETWORK and not (local and scheme in _ADMIN_SCHEMES):
        others = "; files, devices and pipelines are for admins" if scheme in _ADMIN_SCHEMES else ""
        return (
            f"its address is {redact_url(uri)[:80]!r}: expected one that begins with rtsp://, "
            f"rtsps://, http:// or https://{others}"
        )
    try:
        parse_source(uri)
    except EdgeError as error:
        return str(error)
    return ""


def public_origin(uri: str) -> str:
    """Returns what every viewer may see of *uri*: scheme, host and port of a network camera, and
    only the scheme of a file, device or pipeline."""
    scheme = uri.partition(":")[0].lower()
    if scheme not in _NETWORK:
        return scheme if scheme in _ADMIN_SCHEMES else ""
    try:
        place = _PLACE.match(split_url(uri).netloc.rpartition("@")[2])
    except ValueError:
        place = None
    return f"{scheme}://{place[0]}" if place else scheme


def public_name(name: str, uri: str) -> str:
    """Returns *name*, or the host of *uri* if the name is empty or shows more of the address, as in
    lists that use the address as their id."""
    if name and not re.search(r"[:/?;=]", name):  # most are so, and a list may have 100,000
        return name
    host = public_origin(uri).partition("://")[2]
    quotes_query = re.search(r"[?;=]", name) and name in redact_url(uri)
    quotes_path = host and re.search(r"^[/?;]\S", name.partition(host)[2])
    if name and uri not in name and not quotes_query and not quotes_path:
        return name
    return host or "camera"
