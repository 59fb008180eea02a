"""Finds the cameras in a nested document, such as JSON, and flattens each into a row.

The columns of nested objects get dotted names, such as ``Views[].Url``.
An object that contains further cameras is either a *site*, whose views share its position, or a
*group*, such as a region.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.lists.names import normalised_name, rank
from edgesdk.fleet.portal.lists.table import MAX_COLUMNS, ListRow
from edgesdk.fleet.portal.lists.values import WEB_MERCATOR, from_web_mercator, is_address, number

_Cells = dict[str, str]
_Branches = list[tuple[str, list[Any]]]
"""The nested lists that contain addresses, each after its dotted path."""
_Views = list[tuple[str, _Cells]]
"""The rows of one record, each after the name of its view. That is empty if there is only one."""

_MAX_DEPTH = 40
# Keys whose objects only wrap a record's fields, and add nothing to their dotted names.
_WRAPPER_KEYS = frozenset(["properties", "attributes", "fields"])
_CLASS_KEYS = frozenset(["$type", "@type", "__type", "_type"])
_METADATA_KEY = re.compile(
    r"_?(?:links?|meta(?:data)?|licen[cs]es?|crs|pagination|attributions?|exchange|help)\Z", re.I
)
_VIEWS_KEY = re.compile(r"views?|presets?|images?|streams?", re.I)
_GENERIC_KEY = re.compile(r"(?:camera|(?:web)?cam|cctv|data|feature|item|list|record|result|row)s?")


class _FlatObject(NamedTuple):
    """An object's single values by dotted name, and its lists that contain addresses."""

    cells: _Cells
    branches: _Branches


def rows_of(document: Any) -> Iterator[ListRow]:
    """Yields a row for each camera, and for each view of a site. Raises PortalError."""
    if not _has_address(document) and isinstance(document, dict):
        # Let the user assign the columns of its longest list.
        lists = [value for value in document.values() if isinstance(value, list)]
        if not lists:
            raise PortalError("the document has no list of cameras in it")
        document = max(lists, key=len)
    for index, views in enumerate(_Walk().search(document, "", 0), 1):
        for view, cells in views:
            yield ListRow(index, cells, view=view)


class _Walk:
    """One pass over a document. Its methods yield the views of each record.

    Their *group* is the name of the enclosing group, or empty.
    """

    def __init__(self) -> None:
        self._uses_mercator = False

    def search(self, node: Any, group: str, depth: int) -> Iterator[_Views]:
        """Searches a list, or an object that is not an item of a list."""
        if isinstance(node, list):
            for item in node:
                yield from self._item(item, group, _next_depth(depth))
            return
        if not isinstance(node, dict):
            return

        self._uses_mercator = _is_web_mercator(node, self._uses_mercator)
        containers = {
            key: value for key, value in node.items() if self._may_hold_cameras(key, value)
        }
        own_fields = {key: value for key, value in node.items() if key not in containers}
        has_own_position = _has_position(self._flatten(own_fields).cells)
        is_record = not containers or (
            has_own_position and not any(map(self._is_placed, containers.values()))
        )
        if is_record:
            yield from self._item(node, group, _next_depth(depth))
        else:
            yield from self._search_containers(containers, group, depth)

    def _may_hold_cameras(self, key: str, value: Any) -> bool:
        if not isinstance(value, (dict, list)) or _METADATA_KEY.match(key):
            return False
        return _has_address(value) or (isinstance(value, list) and self._is_placed(value))

    def _search_containers(
        self, containers: Mapping[str, Any], group: str, depth: int
    ) -> Iterator[_Views]:
        """Searches the lists and objects in one object. If there are several, their keys name
        groups or identify cameras."""
        has_lists = any(self._flatten({key: value}).branches for key, value in containers.items())
        for key, value in containers.items():
            if isinstance(value, list) or self._flatten(value).branches:
                is_group = len(containers) > 1 and not _GENERIC_KEY.fullmatch(normalised_name(key))
                yield from self.search(value, key if is_group else group, _next_depth(depth))
            elif not has_lists or self._is_placed(value):
                record = {"id": key, **value} if len(containers) > 1 else value
                yield from self.search(record, group, _next_depth(depth))

    def _item(self, item: Any, group: str, depth: int) -> Iterator[_Views]:
        """Reads an item of a list: a camera, a site, a group or another list."""
        if isinstance(item, list):
            yield from self.search(item, group, depth)
            return
        cells, branches = self._flatten(item if isinstance(item, dict) else {"url": item})
        if branches and not self._is_site(cells, branches):
            for _, items in branches:
                yield from self.search(items, _name_in(cells) or group, depth)
            return

        if group:
            cells.setdefault("group", group)
        yield self._views(cells, branches)

    def _views(self, site_cells: _Cells, branches: _Branches) -> _Views:
        """Returns a row for each item of *branches*, or a single row if there is none."""
        views = []
        for path, items in branches:
            views += [self._flatten({f"{path}[]": item}).cells for item in items]
        if len(views) < 2:
            view = views[0] if views else {}
            return [("", {**site_cells, **view})]

        names = [_name_in(view) for view in views]
        if len(set(names)) < len(names) or not all(names):
            names = [f"view {index}" for index in range(1, len(views) + 1)]
        return [(name, {**site_cells, **view}) for name, view in zip(names, views, strict=True)]

    def _is_site(self, cells: _Cells, branches: _Branches) -> bool:
        if any(self._is_placed(items) for _, items in branches):
            return False
        return _has_position(cells) or any(_VIEWS_KEY.search(path) for path, _ in branches)

    def _is_placed(self, node: Any) -> bool:
        """Returns whether an object, or one of the first in a list, has a position."""
        items = node[:20] if isinstance(node, list) else [node]
        for item in items:
            if isinstance(item, dict):
                cells, branches = self._flatten(item)
                if _has_position(cells) or any(self._is_placed(inner) for _, inner in branches):
                    return True
        return False

    def _flatten(self, node: Mapping[str, Any]) -> _FlatObject:
        flat = _FlatObject({}, [])
        self._add(node, "", flat.cells, flat.branches, 0)
        return flat

    def _add(
        self, node: Mapping[str, Any], prefix: str, cells: _Cells, branches: _Branches, depth: int
    ) -> None:
        """Adds the contents of *node* to *cells* and *branches*, under names with *prefix*."""
        point = self._point(node, prefix)
        if point is not None:
            cells[f"{prefix}lat"], cells[f"{prefix}lon"] = map(str, point)

        for key, value in node.items():
            if len(cells) >= MAX_COLUMNS:
                return
            if key in _CLASS_KEYS or (key == "type" and (value == "Feature" or point is not None)):
                continue  # a serialiser's or GeoJSON's syntax, not a type of camera
            if point is not None and key in ("coordinates", "x", "y"):
                continue
            path = prefix + key[:100]
            if isinstance(value, list):
                value = _list_as_value(value, path, branches)
            if isinstance(value, dict):
                inner_prefix = prefix if key in _WRAPPER_KEYS else f"{path}."
                self._add(value, inner_prefix, cells, branches, _next_depth(depth))
            elif value is not None:
                cells[path] = str(value).strip()

    def _point(self, node: Mapping[str, Any], prefix: str) -> tuple[float, float] | None:
        """Returns latitude and longitude of the first point of a GeoJSON or ArcGIS geometry."""
        is_geometry = prefix.endswith("geometry.")
        coordinates = node.get("coordinates")
        if is_geometry and "x" in node:
            coordinates = [node["x"], node.get("y")]
        elif not is_geometry and node.get("type") not in ("Point", "MultiPoint"):
            return None

        while isinstance(coordinates, list) and coordinates and isinstance(coordinates[0], list):
            coordinates = coordinates[0]
        if not isinstance(coordinates, list) or len(coordinates) < 2 or None in coordinates[:2]:
            return None
        x = number(str(coordinates[0]))
        y = number(str(coordinates[1]))
        return from_web_mercator(x, y) if _is_web_mercator(node, self._uses_mercator) else (y, x)


def _list_as_value(items: list[Any], path: str, branches: _Branches) -> Any:
    """Returns the value that stands for a list in a row, or moves the list to *branches*."""
    if items and all(isinstance(item, dict) for item in items):
        for key in ("key", "name"):  # [{"key": "imageUrl", "value": "..."}, ...]
            if all(key in item for item in items) and any("value" in item for item in items):
                return {str(item[key]): item.get("value") for item in items}
    if _has_address(items) and not (_METADATA_KEY.match(path) and isinstance(items[0], dict)):
        branches.append((path, [item for item in items if item is not None]))
        return None
    if items and isinstance(items[0], dict):
        return items[0]  # such as a name in several languages
    texts = [str(item) for item in items if isinstance(item, (str, int, float))]
    is_pair = len(items) == 2 and all(isinstance(item, (int, float)) for item in items)
    # A line break separates tags, and is a blank in every other field.
    return (", " if is_pair else "\n").join(texts)


def _next_depth(depth: int) -> int:
    if depth >= _MAX_DEPTH:
        raise PortalError(f"the document is nested more than {_MAX_DEPTH} levels deep")
    return depth + 1


def _has_address(node: Any, depth: int = 0) -> bool:
    if isinstance(node, str):
        return is_address(node.strip())
    if not isinstance(node, (dict, list)):
        return False
    item_depth = _next_depth(depth)
    items = node.values() if isinstance(node, dict) else node
    return any(_has_address(item, item_depth) for item in items)


def _has_position(cells: _Cells) -> bool:
    return any(map(_is_position_column, cells))


@lru_cache(4096)
def _is_position_column(column: str) -> bool:
    return rank("lat", column) is not None or bool(re.search("coord|latl|geo_?point", column, re.I))


def _name_in(cells: _Cells) -> str:
    """Returns the text of the cell that is likeliest to be a name; empty if there is none."""
    ranks = {}
    for column, text in cells.items():
        if not text or "://" in text or normalised_name(column).endswith("id"):
            continue
        column_rank = rank("name", column)
        if column_rank is not None:
            ranks[column] = column_rank
    return cells[min(ranks, key=ranks.__getitem__)] if ranks else ""


def _is_web_mercator(node: Mapping[str, Any], default: bool) -> bool:
    system = node.get("spatialReference") or node.get("crs")
    if system is None:
        return default
    return any(code in WEB_MERCATOR for code in re.findall(r"\d+", str(system)))
