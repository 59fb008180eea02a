"""Reads JSON, XML, KML and a node's TOML configuration."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from xml.etree.ElementTree import Element, ParseError

import msgspec

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.lists.grid import read_grid
from edgesdk.fleet.portal.lists.nested import rows_of
from edgesdk.fleet.portal.lists.table import ListRow, ListTable
from edgesdk.fleet.portal.lists.values import DECORATION, address_kind, addresses_in, is_address
from edgesdk.support import toml

_TOTAL_KEYS = ("numberMatched", "totalFeatures", "total_count", "nhits", "total", "count")


def read_node_configuration(text: str) -> ListTable:
    """Reads the ``[cameras.NAME]`` tables of a node's TOML file. Raises PortalError."""
    try:
        tables = toml.loads(text)["cameras"].items()
    except (toml.TOMLDecodeError, RecursionError, KeyError) as error:
        raise PortalError(f"the node's configuration cannot be read: {error}") from None
    rows = []
    for number, (name, table) in enumerate(tables, 1):
        settings = table if isinstance(table, dict) else {}
        cells = {key: str(settings.get(key, "")) for key in ("uri", "place")}
        rows.append(ListRow(number, {"name": name, **cells}))
    return ListTable("TOML", iter(rows))


def read_json(text: str) -> ListTable:
    """Reads JSON, GeoJSON or JSON Lines. Raises PortalError."""
    document = _parse_json(text)
    if grid := _grid_in(document):
        lines = ((number, list(map(_text, row))) for number, row in enumerate(grid, 1))
        _, rows = read_grid(lines)
        return ListTable("JSON", rows)
    table = ListTable("JSON", rows_of(document))
    if isinstance(document, dict) and _is_partial(document):
        table.notes.append(
            "The server seems to have sent only a part of the list: export it whole."
        )
    return table


def _is_partial(document: dict[str, Any]) -> bool:
    """Returns whether a response of ArcGIS, WFS, Opendatasoft or a paginated API is incomplete."""
    totals = [document.get(key) for key in _TOTAL_KEYS]
    count = sum(len(value) for value in document.values() if isinstance(value, list))
    is_short = any(isinstance(total, int) and 0 < count < total for total in totals)
    return is_short or bool(document.get("exceededTransferLimit") or document.get("next"))


def _parse_json(text: str) -> Any:
    try:
        return msgspec.json.decode(text)
    except (msgspec.DecodeError, RecursionError) as error:
        with suppress(msgspec.DecodeError, RecursionError):
            return msgspec.json.Decoder().decode_lines(text)
        with suppress(ValueError, RecursionError):  # Python and pandas write NaN for no value
            return json.loads(text, parse_constant=lambda name: None)
        raise PortalError(f"the JSON cannot be read: {error}") from None


def _grid_in(document: Any) -> list[list[Any]]:
    """Returns the table of a document whose rows are arrays, with its header if it has one."""
    header = []
    if isinstance(document, dict):
        with suppress(KeyError, TypeError):  # Socrata's rows.json
            header = [[column["name"] for column in document["meta"]["view"]["columns"]]]
        document = document.get("data") or document.get("values")
    if not isinstance(document, list) or not all(isinstance(row, list) for row in document):
        return []
    if any(row and isinstance(row[0], (dict, list)) for row in document):
        return []
    return header + document


def _text(value: Any) -> str:
    if not isinstance(value, list):
        return "" if value is None else str(value)
    # Socrata's links are [url, label], and its locations [address, latitude, longitude, ...].
    texts = [str(item) for item in value if item is not None and not isinstance(item, (bool, list))]
    texts = [text for text in texts if not text.startswith("{")]
    return next(filter(is_address, texts), ", ".join(texts))


def read_xml_list(text: str) -> ListTable:
    """Reads KML or any other XML. Entities are refused. Raises PortalError."""
    from defusedxml import DefusedXmlException, ElementTree

    if re.search(r"<(?:!doctype\s+)?html\b", text[:1000], re.IGNORECASE):
        raise PortalError("this is a web page, not a list of cameras: use its download link")
    try:
        root = ElementTree.fromstring(text.lstrip())
        if _tag(root) in ("kml", "Document"):
            if rows := list(_placemarks(root, "")):
                return ListTable("KML", (ListRow(*row) for row in enumerate(rows, 1)))
            if any(_tag(child) == "NetworkLink" for child in root.iter()):
                raise PortalError("the KML only links to another file: import that file")
        return ListTable("XML", rows_of(_as_json(root, _repeated_tags(root))))
    except DefusedXmlException:
        raise PortalError("the XML declares entities, which are not allowed: remove them") from None
    except (ParseError, RecursionError) as error:
        raise PortalError(f"the XML cannot be read: {error}") from None


def _tag(element: Element) -> str:
    return element.tag.rpartition("}")[2]


def _repeated_tags(root: Element) -> set[tuple[str, str]]:
    """Returns each pair of a parent's tag and a tag that occurs several times in one such
    parent."""
    repeated: set[tuple[str, str]] = set()
    for parent in root.iter():
        if len(parent) > 1:
            counts = Counter(child.tag for child in parent)
            repeated.update((parent.tag, tag) for tag, count in counts.items() if count > 1)
    return repeated


def _as_json(element: Element, repeated: set[tuple[str, str]]) -> Any:
    """Converts an element. A tag that is *repeated* under a parent is a list everywhere under that
    parent, so that a region with one camera has the same shape as the others."""
    text = (element.text or "").strip()
    document: dict[str, Any] = {
        name.rpartition("}")[2]: value
        for name, value in element.attrib.items()
        if "XMLSchema-instance" not in name
    }
    if not len(element) and not document:
        return text
    if text:
        document["value"] = text

    lists: dict[str, list[Any]] = {}
    for child in element:
        if (element.tag, child.tag) in repeated:
            lists.setdefault(_tag(child), []).append(_as_json(child, repeated))
        else:
            document[_tag(child)] = _as_json(child, repeated)
    return document | lists


def _placemarks(container: Element, folder: str) -> Iterator[dict[str, str]]:
    for child in container:
        if _tag(child) in ("Placemark", "PhotoOverlay"):
            yield {**_placemark(child), "group": folder}
        elif _tag(child) == "Folder":
            yield from _placemarks(child, (child.findtext("{*}name") or folder).strip())
        elif _tag(child) == "Document":
            yield from _placemarks(child, folder)


def _placemark(placemark: Element) -> dict[str, str]:
    cells = {"name": (placemark.findtext("{*}name") or "").strip()}
    for data in placemark.iterfind(".//{*}Data"):
        value = data.findtext("{*}value") or data.findtext("{*}Value") or ""
        cells[data.get("name", "data")] = value.strip()
    for data in placemark.iterfind(".//{*}SimpleData"):
        cells[data.get("name", "data")] = (data.text or "").strip()
    if photo := placemark.findtext("{*}Icon/{*}href"):
        cells["photo"] = photo.strip()

    coordinates = (
        placemark.findtext(".//{*}Point/{*}coordinates")
        or placemark.findtext(".//{*}coordinates")
        or ""
    )
    if match := re.match(r"\s*([^\s,]+)\s*,\s*([^\s,]+)", coordinates):
        cells["geometry.lon"], cells["geometry.lat"] = match.groups()

    description = _description(placemark)
    images = set(re.findall(r"""<img\b[^<>]{0,500}?src=["']?([^\s"'<>&]+)""", description, re.I))
    for address in addresses_in(description):
        if not DECORATION.search(address) and "://" in address and "w3.org/" not in address:
            default_kind = "image" if address.split("&")[0] in images else "link"
            kind = address_kind(address) or default_kind
            cells.setdefault(f"{kind} in description", address)
    if "<" not in description and "://" not in description:
        cells.setdefault("description", description.strip())
    return cells


def _description(placemark: Element) -> str:
    """Returns a placemark's description and balloon. KML has their HTML either as text or as child
    elements, whose links are written back as text."""
    parts = []
    for path in ("{*}description", ".//{*}BalloonStyle"):
        for element in placemark.iterfind(path):
            for child in element.iter():
                text = child.text or ""
                if child.attrib:
                    links = f"src='{child.get('src', '')}' {child.get('href', '')}"
                    text = f"<{_tag(child)} {links}> {text}"
                parts.append(text)
    return " ".join(parts)
