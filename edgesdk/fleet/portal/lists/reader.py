"""Reads a camera list in any supported format. Pure.

The reader of each format in :mod:`edgesdk.fleet.portal.lists` produces rows of text. The first rows
decide which column holds which field. Each row then becomes a camera, or a message with its number.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import contextmanager

from edgesdk.errors import PortalError, UsageError
from edgesdk.fleet.portal.cameras.addresses import public_name, public_origin, public_text
from edgesdk.fleet.portal.lists.cameras import RowConverter
from edgesdk.fleet.portal.lists.columns import choose_columns, is_secret
from edgesdk.fleet.portal.lists.documents import read_json, read_node_configuration, read_xml_list
from edgesdk.fleet.portal.lists.grid import read_csv
from edgesdk.fleet.portal.lists.listed import CameraList, ListedCamera
from edgesdk.fleet.portal.lists.names import COLUMNS, leaf, normalised_name
from edgesdk.fleet.portal.lists.table import MAX_COLUMNS, MAX_ROWS, ListRow, ListTable, check_size
from edgesdk.fleet.portal.lists.values import is_blank
from edgesdk.support.tables.encoding import ENCODINGS, decode
from edgesdk.support.tables.limits import check_count, is_archive, open_archive, read_member

__all__ = [
    "COLUMNS",
    "CameraList",
    "ListedCamera",
    "public_name",
    "public_origin",
    "read_camera_list",
]

_SAMPLE_ROWS = 1000
_NODE_CAMERA_TABLE = re.compile(r"^[ \t]*\[cameras\.", re.MULTILINE)
_JSON_START = re.compile(r'\s*(?:\{|\[\s*(?:[\[{"\d\]]|$))')
_LIST_SUFFIXES = (".kml", ".csv", ".geojson", ".json", ".xml")


@contextmanager
def _as_refusal() -> Iterator[None]:
    """Gives an HTTP status to the errors of :mod:`edgesdk.support.tables`."""
    try:
        yield
    except UsageError as error:
        raise PortalError(str(error)) from None


@_as_refusal()
def read_camera_list(
    data: bytes,
    *,
    columns: Mapping[str, str | None] | None = None,
    remembered: Mapping[str, str | None] | None = None,
    local: bool = False,
    encoding: str = "",
    sheet: str = "",
    base: str = "",
    swap: bool = False,
) -> CameraList:
    """Parses CSV, xlsx, JSON, GeoJSON, KML, KMZ, XML or a node's TOML configuration.

    columns: the list's column for a field, in place of the recognised one; None for no column.
    remembered: the same from the last import, as far as the list still has those columns.
    local: allow local sources (files, devices and pipelines) and private networks.
    encoding: of a text file; detected by default.
    sheet: the worksheet of a workbook to read.
    base: the URL against which relative addresses are resolved.
    swap: exchange latitude and longitude.

    Raises PortalError if *data* is not a list of cameras, or is too large.
    """
    camera_list = CameraList()
    table = _read_table(data, camera_list, encoding, sheet)
    first_rows = list(itertools.islice(table.rows, _SAMPLE_ROWS))
    if not first_rows:
        raise PortalError("the list is empty: expected a row for each camera")

    samples = _samples(first_rows)
    camera_list.format = table.format
    camera_list.sheets = table.sheets
    camera_list.notes += table.notes
    camera_list.examples = {column: _examples(column, cells) for column, cells in samples.items()}

    usable = {name: one for name, one in (remembered or {}).items() if one in (None, *samples)}
    try:
        choice = choose_columns(samples, {**usable, **(columns or {})})
    except PortalError as error:  # the user can assign another column
        camera_list.columns = {"uri": ""}
        camera_list.mistakes = [str(error)]
        return camera_list
    camera_list.columns = choice.columns
    is_cam2_list = {"ip", "imagepath"} <= {normalised_name(leaf(column)) for column in samples}
    if is_cam2_list:
        for name in ("uri", "snapshot"):  # CAM2's paths are relative to each row's own host
            if normalised_name(camera_list.columns.get(name, "")).endswith("path"):
                del camera_list.columns[name]
    elif not {"uri", "snapshot"} & camera_list.columns.keys():
        camera_list.columns = {"uri": ""}
        camera_list.mistakes.append(
            f"no column holds the cameras' addresses; columns: {', '.join([*samples][:30])}. "
            "Name it url, or select it manually"
        )
        return camera_list

    camera_list.notes += choice.notes
    converter = RowConverter(camera_list, choice, local=local, base=base, swap=swap)
    for count, row in enumerate(itertools.chain(first_rows, table.rows), 1):
        check_count(count, "rows", MAX_ROWS)
        converter.add(row)
    # A missing column stays assigned until its field has another.
    missing = {name: one for name, one in (remembered or {}).items() if name not in choice.columns}
    camera_list.assigned = {**missing, **usable, **(columns or {})}
    if "tags" in camera_list.assigned and "tags" not in (columns or {}):
        camera_list.notes += _notes_on_tags(camera_list.assigned["tags"], samples)
    has_tags = any(camera.tags for camera in camera_list.cameras)
    camera_list.states_tags = has_tags or "tags" in {**choice.columns, **(columns or {})}
    return camera_list


def _read_table(data: bytes, camera_list: CameraList, encoding: str, sheet: str) -> ListTable:
    """Recognises the format by the content, and records the encoding in *camera_list*."""
    if is_archive(data):
        with open_archive(data) as archive:
            if "xl/workbook.xml" in archive.namelist():
                # Imported here, because openpyxl loads slowly.
                from edgesdk.fleet.portal.lists.workbook import read_workbook

                return read_workbook(data, archive, sheet)
            data = read_member(archive, _list_among(archive.namelist()))

    check_size(data)
    text, camera_list.encoding, camera_list.encoding_guessed = decode(data, encoding)
    if camera_list.encoding_guessed:
        encoding_name = ENCODINGS.get(camera_list.encoding, camera_list.encoding)
        camera_list.notes.append(
            f"The file is not UTF-8. Its encoding was guessed as {encoding_name}: if the names "
            "look wrong, choose another."
        )

    if "[cameras." in text and _NODE_CAMERA_TABLE.search(text):
        return read_node_configuration(text)
    if _JSON_START.match(text):
        return read_json(text)
    return read_xml_list(text) if re.match(r"\s*<", text) else read_csv(text)


def _list_among(files: Sequence[str]) -> str:
    """Returns the list among the *files* of a KMZ or ZIP archive."""
    files = [name for name in files if not name.startswith("__MACOSX/")]
    if "doc.kml" in files:
        return "doc.kml"
    lists = [name for name in files if name.lower().endswith(_LIST_SUFFIXES)]
    if len(lists) != 1:
        raise PortalError(
            "the archive is neither xlsx nor KMZ, and does not contain exactly one list: unpack "
            "it, or save the spreadsheet as CSV"
        )
    return lists[0]


def _samples(rows: Sequence[ListRow]) -> dict[str, list[str]]:
    """Returns the cells of each column that are not blank. A JSON row may omit columns."""
    samples: dict[str, list[str]] = {}
    readable_rows = [row for row in rows if not row.error]
    for row in readable_rows or rows:
        for column, text in row.cells.items():
            if column in samples or len(samples) < MAX_COLUMNS:
                cells = samples.setdefault(column, [])
                if not is_blank(text):
                    cells.append(" ".join(text[:8000].split()))
    return samples


def _examples(column: str, cells: Sequence[str]) -> list[str]:
    return ["…" if is_secret(column) else public_text(text)[:60] for text in cells[:3]]


def _notes_on_tags(remembered: str | None, present: Container[str]) -> list[str]:
    if remembered is None:
        return ["No column is read as tags, as at the last import."]
    if remembered not in present:
        return [f"The column {remembered!r}, which had the tags at the last import, is missing."]
    return []
