"""Finds the cameras in a nested document, such as JSON, and flattens each into a row.

The columns of nested objects get dotted names, such as ``Views[].Url``.
An object that contains further cameras is either a *site*, whose views share its position, or a
*group*, such as a region.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.lists.names import normalised_name, rank
from edgesdk.fleet.portal.lists.table import MAX_COLUMNS, ListRow
from edgesdk.fleet.portal.lists.values import WEB_MERCATOR, from_web_mercator, is_address, number

_Cells = dict[str, str]
_Branches = list[tuple[str, list[Any]]]

_MAX_DEPTH = 40
_TRANSPARENT = frozenset(["properties", "attributes", "fields"])
_CLASS_KEYS = frozenset(["$type", "@type", "__type", "_type"])
_METADATA = re.compile(
    r"_?(?:links?|meta(?:data)?|licen[cs]es?|crs|pagination|attributions?|exchange|help)\Z", re.I
)
_VIEWS = re.compile(r"views?|presets?|images?|streams?", re.I)
_GENERIC = re.compile(r"(?:camera|(?:web)?cam|cctv|data|feature|item|list|record|result|row)s?")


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
    """One pass over a document. Its methods yield, for each record, its views' names and cells."""

    def __init__(self) -> None:
        self._mercator = False

    def search(self, node: Any, group: str, depth: int) -> Iterator[list[tuple[str, _Cells]]]:
        """Searches a list, or an object that is not an item of a list."""
        if isinstance(node, list):
            for item in node:
                yield from self._item(item, group, _next_depth(depth))
            return
        if not isinstance(node, dict):
            return
        self._mercator = _is_web_mercator(node, self._mercator)
        inner = {
            key: value
            for key, value in node.items()
            if isinstance(value, (dict, list)) and not _METADATA.match(key)
            if _has_address(value) or (isinstance(value, list) and self._is_placed(value))
        }
        own = self._flat({key: value for key, value in node.items() if key not in inner})[0]
        if not inner or (_has_position(own) and not any(map(self._is_placed, inner.values()))):
            yield from self._item(node, group, _next_depth(depth))
            return
        has_lists = any(self._flat({key: value})[1] for key, value in inner.items())
        for key, value in inner.items():
            if isinstance(value, list) or self._flat(value)[1]:
                keys_are_names = len(inner) > 1 and not _GENERIC.fullmatch(normalised_name(key))
                yield from self.search(value, key if keys_are_names else group, _next_depth(depth))
            elif not has_lists or self._is_placed(value):
                keyed = {"id": key, **value} if len(inner) > 1 else value
                yield from self.search(keyed, group, _next_depth(depth))

    def _item(self, item: Any, group: str, depth: int) -> Iterator[list[tuple[str, _Cells]]]:
        if isinstance(item, list):
            yield from self.search(item, group, depth)
            return
        cells, branches = self._flat(item if isinstance(item, dict) else {"url": item})
        if branches and not self._is_site(cells, branches):
            for _, items in branches:
                yield from self.search(items, _name_in(cells) or group, depth)
            return
        if group:
            cells.setdefault("group", group)
        views = [self._flat({f"{path}[]": view})[0] for path, items in branches for view in items]
        if len(views) < 2:
            yield [("", {**cells, **(views[0] if views else {})})]
            return
        names = [_name_in(view) for view in views]
        if len(set(names)) < len(names) or not all(names):
            names = [f"view {index}" for index in range(1, len(views) + 1)]
        yield [(name, {**cells, **view}) for name, view in zip(names, views, strict=True)]

    def _is_site(self, cells: _Cells, branches: _Branches) -> bool:
        if any(self._is_placed(items) for _, items in branches):
            return False
        return _has_position(cells) or any(_VIEWS.search(path) for path, _ in branches)

    def _is_placed(self, node: Any) -> bool:
        """Returns whether an object, or one of the first in a list, has a position."""
        items = node[:20] if isinstance(node, list) else [node]
        flat = (self._flat(item) for item in items if isinstance(item, dict))
        return any(
            _has_position(cells) or any(self._is_placed(inner) for _, inner in branches)
            for cells, branches in flat
        )

    def _flat(self, node: Mapping[str, Any]) -> tuple[_Cells, _Branches]:
        """Returns the cells of an object, and its lists that contain addresses."""
        cells: _Cells = {}
        branches: _Branches = []
        self._add(node, "", cells, branches, 0)
        return cells, branches

    def _add(
        self, node: Mapping[str, Any], prefix: str, cells: _Cells, branches: _Branches, depth: int
    ) -> None:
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
                value = _without_list(value, path, branches)
            if isinstance(value, dict):
                inner = prefix if key in _TRANSPARENT else f"{path}."
                self._add(value, inner, cells, branches, _next_depth(depth))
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
        x, y = number(str(coordinates[0])), number(str(coordinates[1]))
        return from_web_mercator(x, y) if _is_web_mercator(node, self._mercator) else (y, x)


def _without_list(items: list[Any], path: str, branches: _Branches) -> Any:
    """Returns the value that stands for a list in a row, or moves the list to *branches*."""
    if items and all(isinstance(item, dict) for item in items):
        for key in ("key", "name"):  # [{"key": "imageUrl", "value": "..."}, ...]
            if all(key in item for item in items) and any("value" in item for item in items):
                return {str(item[key]): item.get("value") for item in items}
    if _has_address(items) and not (_METADATA.match(path) and isinstance(items[0], dict)):
        branches.append((path, [item for item in items if item is not None]))
        return None
    if items and isinstance(items[0], dict):
        return items[0]  # such as a name in several languages
    texts = [str(item) for item in items if isinstance(item, (str, int, float))]
    is_pair = len(items) == 2 and all(isinstance(item, (int, float)) for item in items)
    return (", " if is_pair else " ").join(texts)


def _next_depth(depth: int) -> int:
    if depth >= _MAX_DEPTH:
        raise PortalError(f"the document is nested more than {_MAX_DEPTH} levels deep")
    return depth + 1


def _has_address(node: Any, depth: int = 0) -> bool:
    if isinstance(node, str):
        return is_address(node.strip())
    if not isinstance(node, (dict, list)):
        return False
    inner = _next_depth(depth)
    return any(
        _has_address(item, inner) for item in (node.values() if isinstance(node, dict) else node)
    )


def _has_position(cells: _Cells) -> bool:
    return any(map(_is_position_column, cells))


@lru_cache(4096)
def _is_position_column(column: str) -> bool:
    return rank("lat", column) is not None or bool(re.search("coord|latl|geo_?point", column, re.I))


def _name_in(cells: _Cells) -> str:
    ranks = {
        column: column_rank
        for column, text in cells.items()
        if text and "://" not in text and not normalised_name(column).endswith("id")
        if (column_rank := rank("name", column)) is not None
    }
    return cells[min(ranks, key=ranks.__getitem__)] if ranks else ""


def _is_web_mercator(node: Mapping[str, Any], otherwise: bool) -> bool:
    system = node.get("spatialReference") or node.get("crs")
    if system is None:
        return otherwise
    return any(code in WEB_MERCATOR for code in re.findall(r"\d+", str(system)))
