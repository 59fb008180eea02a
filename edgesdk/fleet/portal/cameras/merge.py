"""Merges an imported list with the stored cameras of that name, keeping manual edits. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from edgesdk.fleet.portal.cameras.addresses import public_name
from edgesdk.fleet.portal.lists.listed import ListedCamera

__all__ = ["EDITABLE", "ListMerge", "merge"]

EDITABLE = {"name": ("name",), "place": ("place",), "position": ("lat", "lon"), "tags": ("tags",)}
"""The names in a camera's ``edited`` column, with the columns that each protects."""

_UNKNOWN = "unknown"  # in ``edited``: stored by a release that did not record edits

StoredCamera = Mapping[str, Any]
"""A row of ``camera`` with its ``uri`` and ``snapshot``."""


@dataclass
class ListMerge:
    """The changes of an import.

    matched: each stored camera that is still listed, with its new values and ``edited`` column.
    kept: the number of cameras in which an edit prevails over the list.
    """

    new: list[ListedCamera] = field(default_factory=list)
    matched: list[tuple[StoredCamera, ListedCamera, str]] = field(default_factory=list)
    missing: list[StoredCamera] = field(default_factory=list)
    kept: int = 0

    def counts(self) -> dict[str, int]:
        return {"new": len(self.new), "known": len(self.matched), "gone": len(self.missing)}


def merge(
    stored: Sequence[StoredCamera],
    imported: Sequence[ListedCamera],
    *,
    overwrite: bool = False,
    keeps_tags: bool = False,
) -> ListMerge:
    """Matches cameras as :func:`_matches` does. With *overwrite*, the list replaces all edits. If
    it *keeps_tags*, the stored cameras do not get those of the list."""
    matches, missing = _matches(stored, imported)
    result = ListMerge(missing=missing)
    for camera, row in zip(imported, matches, strict=True):
        if row is None:
            result.new.append(camera)
            continue
        edited = [] if overwrite or not row["edited"] else _edits(row, camera)
        edited_values = {column: row[column] for name in edited for column in EDITABLE[name]}
        merged = replace(camera, **edited_values) if edited_values else camera
        if edited_values and merged != camera:
            result.kept += 1
        if keeps_tags and merged.tags != row["tags"]:
            merged = replace(merged, tags=row["tags"])
        result.matched.append((row, merged, " ".join(edited)))
    return result


def _matches(
    stored: Sequence[StoredCamera], imported: Sequence[ListedCamera]
) -> tuple[list[StoredCamera | None], list[StoredCamera]]:
    """Returns the stored camera for each listed one, and the stored ones that are left.

    Some lists use row numbers as keys, which shift when a row is inserted. Edits must not move to
    another camera then, because tags grant access. So an equal address with an equal name outranks
    the key. The rules are applied from the strongest to the weakest.
    """
    matches: list[StoredCamera | None] = [None] * len(imported)
    unmatched = {row["source_key"]: row for row in stored}

    def match(find: Callable[[ListedCamera], StoredCamera | None]) -> None:
        for index, camera in enumerate(imported):
            if unmatched and matches[index] is None and (row := find(camera)) is not None:
                matches[index] = unmatched.pop(row["source_key"], None)

    def by_key(camera: ListedCamera) -> StoredCamera | None:
        return unmatched.get(camera.key)

    def by_key_and_address(camera: ListedCamera) -> StoredCamera | None:
        row = by_key(camera)
        return row if row is not None and row["uri"] == camera.uri else None

    match(by_key_and_address)

    row_by_address = {}
    for column in ("snapshot", "uri"):
        row_by_address.update({row[column]: row for row in unmatched.values() if row[column]})

    def by_address_and_description(camera: ListedCamera) -> StoredCamera | None:
        row = row_by_address.get(camera.uri)
        return row if row is not None and _is_described_alike(row, camera) else None

    match(by_address_and_description)
    match(by_key)
    match(lambda camera: row_by_address.get(camera.uri) or row_by_address.get(camera.snapshot))

    if unmatched:  # the query of an address may be a timestamp, which is new in each download
        path_counts = Counter(_without_query(camera.uri) for camera in imported)
        path_counts.update(_without_query(row["uri"]) for row in stored)
        row_by_path = {_without_query(row["uri"]): row for row in unmatched.values()}

        def by_unique_path(camera: ListedCamera) -> StoredCamera | None:
            path = _without_query(camera.uri)
            is_unique = path_counts[path] == 2  # once in the list, and once stored
            return row_by_path.get(path) if is_unique else None

        match(by_unique_path)
    return matches, list(unmatched.values())


def _is_described_alike(row: StoredCamera, camera: ListedCamera) -> bool:
    """Compares the names, or the positions if the stored name may not be the list's."""
    edited = row["edited"].split()
    if row["name"] == camera.name:
        return True
    if {"name", _UNKNOWN}.isdisjoint(edited) and row["name"] != row["source_key"]:
        return False
    return "position" in edited or (row["lat"], row["lon"]) == (camera.lat, camera.lon)


def _without_query(address: str) -> str:
    """Drops the query of an image file. That of a script may select the camera."""
    path = address.partition("?")[0]
    return path if path.lower().endswith((".jpg", ".jpeg", ".png")) else address


def _edits(row: StoredCamera, camera: ListedCamera) -> list[str]:
    """Returns the names in :data:`EDITABLE` of the fields of *row* that were edited manually."""
    recorded = row["edited"].split()
    if _UNKNOWN in recorded:
        recorded += [name for name in EDITABLE if _may_be_edited(name, row, camera)]
    return [name for name in EDITABLE if name in recorded]


def _may_be_edited(name: str, row: StoredCamera, camera: ListedCamera) -> bool:
    """Guesses, without a record of edits: a value that differs from the list's was edited, unless
    an import would have left it there for lack of a better one. Empty tags count as an edit,
    because an admin may have removed them to revoke access."""
    defaults = {
        "name": (row["source_key"], public_name("", row["uri"])),
        "place": ("",),
        "position": (None,),
        "tags": (),
    }
    columns = EDITABLE[name]
    differs = any(row[column] != getattr(camera, column) for column in columns)
    return differs and row[columns[0]] not in defaults[name]
