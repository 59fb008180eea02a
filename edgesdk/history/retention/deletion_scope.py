"""Selects the folders that a deletion applies to, by their owners."""

from __future__ import annotations

from typing import TYPE_CHECKING

from edgesdk.errors import UsageError

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.history.store.archive import Archive


def folders_to_forget(
    archive: Archive, camera: str, settings: Config, *, any_owner: bool, as_node: bool
) -> tuple[list[str], str]:
    """Returns the folders to delete from, and a warning if others are left out. Raises UsageError.

    as_node: *settings* identify the node. Otherwise the caller may be an administrator who owns
    none of the folders.
    """
    from edgesdk.history.retention.deletion import folders_of
    from edgesdk.history.store.location import read_note
    from edgesdk.history.store.ownership import read_owner_id
    from edgesdk.runtime.node_spec import state_directory

    found = folders_of(archive, camera)
    if not found:
        listed = ", ".join(archive.cameras()) or "none"
        raise UsageError(
            f"there are no recordings of camera {camera!r}; recorded cameras: {listed}"
        )
    note = None if as_node else read_note(settings)
    owner = (note and note.owner) or read_owner_id(state_directory(settings.node))
    others = {name: mark for name, mark in found.items() if mark and mark.owner != owner}
    if any_owner or (len(found) == 1 and not as_node):
        others = {}
    named = ", ".join(f"{archive.root / name} ({mark.node})" for name, mark in others.items())
    words = f"another node recorded {named}; --any-owner deletes there too"
    if len(others) == len(found):
        raise UsageError(words)
    return [name for name in found if name not in others], words if others else ""
