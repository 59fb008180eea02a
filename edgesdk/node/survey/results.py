"""Collects the results of each stretch apart, and then replaces those in the history's hours.

So the pages never show half of a recount, and an interrupted one keeps its finished stretches.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Container, Iterable, Mapping
from pathlib import Path
from typing import BinaryIO

from msgspec.structs import replace

from edgesdk.graph import ExecutionPlan
from edgesdk.history.results import encoded_trackers, stored_line
from edgesdk.history.store.hour_files import EVENTS_SUFFIX, clean_up_hour
from edgesdk.history.store.hour_folders import results_of
from edgesdk.support.files import write_atomically
from edgesdk.support.records import ResultRecord
from edgesdk.support.time_units import HOUR

_INCARNATION = re.compile(rb'"incarnation":(\d+)')


class StretchResults:
    """Writes the results of one stretch under *plan*. Its *folder* exists once they are complete.

    If the *outputs* are given, by application and name, it leaves out all else. Methods raise
    OSError.
    """

    def __init__(
        self, folder: Path, plan: ExecutionPlan, outputs: Container[tuple[str, str]] | None
    ) -> None:
        self._folder = folder
        self._unfinished = folder.with_suffix(".part")
        self._outputs = outputs
        self._trackers = {app: encoded_trackers(plan, app, camera) for app, camera in plan.outputs}
        self._files: dict[tuple[str, int], BinaryIO] = {}

    def add(self, record: ResultRecord) -> None:
        if self._outputs is not None and record.outputs:
            outputs = record.outputs.items()
            needed = {name: value for name, value in outputs if (record.app, name) in self._outputs}
            record = replace(record, outputs=needed, provenance=[])

        hour_ns = record.captured.utc_ns // HOUR * HOUR
        if (record.app, hour_ns) not in self._files:
            if earlier := self._files.pop((record.app, hour_ns - HOUR), None):
                earlier.close()
            hour = self._unfinished / str(hour_ns)
            hour.mkdir(parents=True, exist_ok=True)
            self._files[record.app, hour_ns] = (hour / f"{record.app}.jsonl").open("wb")
        line = stored_line(record, self._trackers[record.app])
        self._files[record.app, hour_ns].write(line + b"\n")

    def finish(self) -> None:
        self.close()
        self._unfinished.mkdir(parents=True, exist_ok=True)
        self._unfinished.rename(self._folder)

    def close(self) -> None:
        """Closes its files. Idempotent."""
        while self._files:
            self._files.popitem()[1].close()


def remove_others(work: Path, names: Container[str]) -> None:
    """Deletes the results in the folder *work* that are not those of the stretches *names*."""
    for folder in work.glob("*"):
        if folder.name not in names:
            shutil.rmtree(folder)


def replace_hour(folder: Path, hour_ns: int, stretches: Mapping[int, Path | None]) -> None:
    """Gives an hour's *folder* only the results of *stretches*, which are in order and by their
    incarnation. Each has the folder of its new results, or None to keep its own. Raises OSError."""
    stored = {app: Path(file) for app, file in results_of(str(folder)) if file.endswith(".jsonl")}
    new_files = [file for new in stretches.values() if new for file in new.glob(f"{hour_ns}/*")]
    for app in {*stored, *(file.stem for file in new_files)}:
        kept: dict[int, list[bytes]] = {}
        if app in stored and None in stretches.values():
            kept = _by_incarnation(stored[app].read_bytes().splitlines(keepends=True))

        chunks = []
        for incarnation, new in stretches.items():
            if new is None:
                chunks += kept.get(incarnation, [])
            elif (file := new / str(hour_ns) / f"{app}.jsonl").exists():
                chunks.append(file.read_bytes())
        if chunks:
            write_atomically(folder / f"{app}.jsonl", b"".join(chunks), durable=True)
        else:
            (folder / f"{app}.jsonl").unlink(missing_ok=True)
        (folder / f"{app}{EVENTS_SUFFIX}").unlink(missing_ok=True)
    clean_up_hour(folder)


def _by_incarnation(lines: Iterable[bytes]) -> dict[int, list[bytes]]:
    by_incarnation: dict[int, list[bytes]] = {}
    for line in lines:
        if match := _INCARNATION.search(line):
            by_incarnation.setdefault(int(match[1]), []).append(line)
    return by_incarnation
