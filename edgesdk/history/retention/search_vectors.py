"""Deletes the vectors of the search with the video that they were computed from."""

from __future__ import annotations

from pathlib import Path

from edgesdk.history.store.hour_files import VECTORS_FILE, other_hour
from edgesdk.support.time_units import HOUR


def delete_vectors_without_video(hour: Path) -> None:
    """Follows a deletion of video in an *hour*, whose last file may reach into the next one.

    Raises OSError.
    """
    for folder in (hour, other_hour(hour, HOUR)):
        if (folder / VECTORS_FILE).is_file():
            from edgesdk.history.store.vectors import drop_unusable_rows  # most nodes have none

            drop_unusable_rows(folder)
