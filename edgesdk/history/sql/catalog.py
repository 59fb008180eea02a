"""Finds the files and columns of each application's table, for the hours that a query needs."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from edgesdk.history.sql.result_sql import read_metadata, select_lines, select_packed
from edgesdk.history.sql.scope import Hours
from edgesdk.history.store.column_types import common_type
from edgesdk.history.store.hour_folders import (
    application_of,
    days_of,
    hours_of,
    names_in,
    results_of,
)
from edgesdk.history.store.line_types import LineTypes, OutputTypes, line_types
from edgesdk.support.time_units import DAY, HOUR

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection


class FileGroup(NamedTuple):
    """Holds *files* of *app* that one SELECT reads, and their *outputs*. *longest_line* is in
    bytes, and None for packed files."""

    app: str
    files: list[str]
    outputs: OutputTypes
    longest_line: int | None = None

    def select(self) -> str:
        if self.longest_line is None:
            return select_packed(self.files, self.outputs)
        return select_lines(self.app, self.files, self.outputs, self.longest_line)


def common_outputs(per_file: Iterable[OutputTypes]) -> OutputTypes:
    """Returns the outputs of a table that holds all of *per_file*."""
    outputs: OutputTypes = {}
    for own in per_file:
        for name, column in own.items():
            outputs[name] = common_type(outputs.get(name), column)
    return outputs


class ResultCatalog:
    """Reads the history folder *source* on demand, or a list of result files. It remembers what it
    has read, so it serves one query. *database* reads Parquet metadata.

    Attributes:
        days: The folders of each day, by its start in nanoseconds since 1970.
        unreadable: Why a file is left out, by its path. A caller may add to it.
    """

    def __init__(self, source: Path | list[str], database: DuckDBPyConnection) -> None:
        self._database = database
        self.days: dict[int, list[str]] = {}
        self.unreadable: dict[str, str] = {}
        self._explicit_files = source if isinstance(source, list) else []
        self._hours: dict[str, list[tuple[str, str]]] = {}
        self._lines: dict[str, LineTypes] = {}
        self._packed: dict[str, OutputTypes] = {}
        if isinstance(source, Path):
            for camera in sorted(names_in(source)):
                for day_ns, folder in days_of(f"{source}/{camera}"):
                    self.days.setdefault(day_ns, []).append(folder)

    def is_empty(self) -> bool:
        return next(self._files(None), None) is None

    def latest(self, days: int | None) -> Hours:
        """Returns the hours of the latest *days* that have data; all for None."""
        if days is None:
            return None
        starts = sorted(self.days, reverse=True)[:days]
        return frozenset(
            hour_ns for day_ns in starts for hour_ns in range(day_ns, day_ns + DAY, HOUR)
        )

    def applications(self, hours: Hours) -> list[str]:
        """Returns the names of the applications with results in *hours*."""
        return sorted({app for app, _ in self._files(hours)})

    def groups(self, app: str, hours: Hours) -> list[FileGroup]:
        """Returns the readable files of *app* in *hours*."""
        packed: dict[str, list[str]] = {}
        lines: dict[str, LineTypes] = {}
        for owner, file in self._files(hours):
            if owner != app or file in self.unreadable:
                continue
            if not file.endswith(".parquet"):
                lines[file] = self._line_types(file)
            else:  # equal digits mean equal columns: reading each footer would take seconds
                name = file if self._explicit_files else file.rpartition("/")[2]
                packed.setdefault(name, []).append(file)
        groups = [self._packed_group(app, name, files) for name, files in packed.items()]
        lines = {file: types for file, types in lines.items() if app in types.apps}
        outputs = common_outputs(types.apps[app] for types in lines.values())
        longest = max((types.longest for types in lines.values()), default=0)
        groups.append(FileGroup(app, list(lines), outputs, longest))
        return [group for group in groups if group.files]

    def _files(self, hours: Hours) -> Iterator[tuple[str, str]]:
        """Yields application and path of the result files of *hours*, the oldest first."""
        for file in self._explicit_files:
            if file.endswith(".parquet"):
                yield application_of(os.path.basename(file)) or Path(file).stem, file
            else:
                yield from ((app, file) for app in self._line_types(file).apps)
        days = self.days.keys()
        for day_ns in sorted(days if hours is None else days & {h - h % DAY for h in hours}):
            folders = (hour for day in self.days[day_ns] for hour in hours_of(day_ns, day))
            for hour_ns, folder in sorted(folders):
                if hours is None or hour_ns in hours:
                    if folder not in self._hours:
                        self._hours[folder] = results_of(folder)
                    yield from self._hours[folder]

    def _line_types(self, file: str) -> LineTypes:
        if file not in self._lines:
            self._lines[file] = LineTypes()
            try:
                self._lines[file] = line_types(file, remember=not self._explicit_files)
            except OSError as error:
                self.unreadable[file] = str(error.strerror)
        return self._lines[file]

    def _packed_group(self, app: str, name: str, files: list[str]) -> FileGroup:
        import duckdb

        while files and name not in self._packed:
            try:
                self._packed[name] = read_metadata(self._database, files[0]).outputs
            except (duckdb.Error, msgspec.DecodeError, ValueError) as error:  # noqa: PERF203
                self.unreadable[files.pop(0)] = str(error).partition("\n")[0]
        return FileGroup(app, files, self._packed.get(name, {}))
