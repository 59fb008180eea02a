"""Renames a results file that has reached its size or age, and deletes the oldest of those."""

from __future__ import annotations

import logging
import os
import re
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import NamedTuple

log = logging.getLogger(__name__)

_STAMP = "%Y%m%dT%H%M%S.%fZ"


class Rotation(NamedTuple):
    """Limits a file to *max_bytes*, and its first record to the age *max_age_ns*. *backups* is how
    many rotated files are retained. None means no limit."""

    max_bytes: int | None = None
    max_age_ns: int | None = None
    backups: int | None = None


def rotated_files(file: Path) -> list[Path]:
    """Returns the files that *file* was rotated to, the oldest first."""
    name = rf"{re.escape(file.stem)}\.\d{{8}}T\d{{6}}\.\d{{6}}Z{re.escape(file.suffix)}"
    with suppress(OSError):
        names = filter(re.compile(name).fullmatch, os.listdir(file.parent))
        return [file.with_name(name) for name in sorted(names)]
    return []


def rotate(file: Path) -> None:
    """Renames ``results.jsonl`` to ``results.20261226T170000.000000Z.jsonl``. Raises OSError."""
    now = datetime.now(timezone.utc).replace(tzinfo=None)
    if rotated := rotated_files(file):
        newest = rotated[-1]
        with suppress(ValueError):  # names stay in order if the clock was set back
            stamp = newest.name.removeprefix(f"{file.stem}.").removesuffix(file.suffix)
            earlier = datetime.strptime(stamp, _STAMP)
            now = max(now, earlier + timedelta(microseconds=1))
    file.rename(file.with_name(f"{file.stem}.{now:{_STAMP}}{file.suffix}"))


def delete_oldest(file: Path, backups: int, image_folder: Path) -> None:
    """Deletes the rotated files of *file* beyond the newest *backups*, and the images in the folder
    *image_folder* that they refer to. A failure is logged."""
    rotated = rotated_files(file)
    for old in rotated[: max(0, len(rotated) - backups)]:
        try:
            if image_folder.is_dir():
                _delete_images(old, image_folder)
            old.unlink()
        except OSError as error:  # noqa: PERF203
            log.warning("%s was not deleted: %s", old, error.strerror)
        else:
            log.info("deleted %s (rule: backups = %d)", old, backups)


def _delete_images(file: Path, image_folder: Path) -> None:
    reference = re.compile(rf'"file":"{re.escape(image_folder.name)}/([\w-][\w.-]*/[\w.-]+\.jpg)"')
    with file.open(encoding="utf-8", errors="replace") as lines:
        for line in lines:
            for name in reference.findall(line):
                (image_folder / name).unlink(missing_ok=True)
