"""Merges an imported list with the stored cameras of that name, keeping manual edits. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from edgesdk.portal.camera_addresses import public_name
from edgesdk.portal.lists.listed import ListedCamera

__all__ = ["EDITABLE", "ListMerge", "merge"]

EDITABLE = {"name": ("name",), "place": ("place",), "position": ("lat", "lon"), "tags": ("tags",)}
"""The names in a camera's ``edited`` column, with the columns that each protects."""

_UNKNOWN = "unknown"  # in ``edited``: stored by a release that did not record edits

StoredCamera = Mapping[str, Any]
"""A row of ``camera`` with its ``uri`` and ``snapshot``."""


@dataclass
class ListMerge:
    """The changes of an import.

    known: each stored camera that is still listed, with its new values and ``edited`` column.
    kept: the number of cameras in which an edit prevails over the list.
    """

    new: list[ListedCamera] = field(default_factory=list)
    known: list[tuple[StoredCamera, ListedCamera, str]] = field(default_factory=list)
    gone: list[StoredCamera] = field(default_factory=list)
    kept: int = 0

    def counts(self) -> dict[str, int]:
        return {"new": len(self.new), "known": len(self.known), "gone": len(self.gone)}


def merge(
    stored: Sequence[StoredCamera], listed: Sequence[ListedCamera], *, overwrite: bool = False
) -> ListMerge:
    """Matches cameras by key, else by address. With *overwrite*, the list replaces all edits."""
    by_key = {row["source_key"]: row for row in stored}
    matches = [by_key.pop(camera.key, None) for camera in listed]
    # Keys change when a publisher renumbers its list, or another column becomes the id.
    by_address = {row[name]: row for row in by_key.values() for name in ("snapshot", "uri")}
    by_address.pop("", None)
    result = ListMerge()
    for camera, match in zip(listed, matches, strict=True):
        moved = by_address.get(camera.uri) or by_address.get(camera.snapshot)
        row = match or (by_key.pop(moved["source_key"], None) if moved else None)
        if row is None:
            result.new.append(camera)
            continue
        edited = [] if overwrite or not row["edited"] else _edits(row, camera)
        kept = {column: row[column] for name in edited for column in EDITABLE[name]}
        merged = replace(camera, **kept) if kept else camera
        result.kept += bool(kept) and merged != camera
        result.known.append((row, merged, " ".join(edited)))
    result.gone = list(by_key.values())
    return result


def _edits(row: StoredCamera, camera: ListedCamera) -> list[str]:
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
