"""Defines a tally, and stores those of the web UI in the node's state folder. Times are UTC
milliseconds."""

from __future__ import annotations

import re
import threading
from collections.abc import Mapping
from itertools import chain
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta

from edgesdk.errors import EdgeError, UsageError
from edgesdk.history.counts.logs import TimeSpan
from edgesdk.support.files import write_atomically
from edgesdk.support.spans import united_spans
from edgesdk.support.stores import DamagedDocument, read_document

MAX_CROSSINGS = 20_000
MAX_NAME = 200

_FORMAT = 1
_MAX_TALLIES = 1000
_ID = re.compile(r"[0-9a-z-]{1,64}")
_Time = Annotated[int, Meta(ge=0, le=1 << 42)]
_Name = Annotated[str, Meta(max_length=MAX_NAME)]
_Periods = Annotated[list[tuple[_Time, _Time]], Meta(max_length=1000)]
_saving = threading.Lock()


class TrueCrossing(NamedTuple):
    """Holds a crossing that a person has seen. *label* is its class, or empty."""

    at_ms: _Time
    line: _Name
    direction: Literal["in", "out"]
    label: _Name = ""


class CrossingTally(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the true *crossings* of the *lines* of *camera* in the periods that were *watched*.

    *watched_by_line* has the periods of the lines that were watched for only a part of that time.
    *node* names the peer that has the camera, or is empty. *revision* counts the saves, so that
    one window does not overwrite what another has added.
    """

    schema: Literal[1] = 1
    camera: _Name
    node: _Name = ""
    title: _Name = ""
    lines: Annotated[list[_Name], Meta(min_length=1, max_length=100)]
    watched: _Periods = []
    watched_by_line: Annotated[dict[_Name, _Periods], Meta(max_length=100)] = {}
    crossings: Annotated[list[TrueCrossing], Meta(max_length=MAX_CROSSINGS)] = []
    revision: Annotated[int, Meta(ge=0, lt=1 << 53)] = 0

    def watched_on(self, line: str) -> list[TimeSpan]:
        """Returns the periods in which *line* was watched."""
        return self.watched_by_line.get(line, self.watched)


def with_periods(tally: CrossingTally, stated: Mapping[str, list[TimeSpan]]) -> CrossingTally:
    """Returns *tally* with the *stated* periods of some lines. Each other line gets those in which
    it has a crossing, or else the time from its first crossing to its last. Periods that are stated
    under one name only are those of all lines that were tallied in them."""
    if not stated:
        return tally
    periods = dict(stated)
    all_stated = set(chain(*stated.values()))
    for line, times_ms in times_by_line(tally).items():
        if line not in stated:
            own = [(a, b) for a, b in all_stated if any(a <= at_ms <= b for at_ms in times_ms)]
            if own and len(stated) == 1:
                own = list(all_stated)
            periods[line] = united_spans(own) or [(min(times_ms), max(times_ms))]

    watched = united_spans(chain(*periods.values()))
    partial = {line: own for line, own in periods.items() if own != watched}
    return msgspec.structs.replace(tally, watched=watched, watched_by_line=partial)


def times_by_line(tally: CrossingTally) -> dict[str, list[int]]:
    """Returns the times of the crossings of each line that has any."""
    times_ms: dict[str, list[int]] = {}
    for crossing in tally.crossings:
        times_ms.setdefault(crossing.line, []).append(crossing.at_ms)
    return times_ms


class TallyStore:
    """Keeps each tally in a file of *folder*. Thread-safe. Methods raise UsageError for an unknown
    id, and other EdgeErrors and OSError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def ids(self) -> list[str]:
        return sorted(file.stem for file in self._folder.glob("*.json") if _ID.fullmatch(file.stem))

    def read(self, tally_id: str) -> CrossingTally:
        tally = self._stored(tally_id)
        if tally is None:
            raise UsageError(f"there is no tally {tally_id!r}; it may have been deleted")
        return tally

    def save(self, tally_id: str, tally: CrossingTally) -> CrossingTally:
        """Stores *tally*, which has the revision that was read. Returns it with the next one."""
        saved = msgspec.structs.replace(tally, revision=tally.revision + 1)
        with _saving:
            stored = self._stored(tally_id)
            if stored == saved:  # the response to that save was lost
                return saved
            if stored is not None and stored.revision != tally.revision:
                raise UsageError("this tally was changed in another window")
            if stored is None and len(self.ids()) >= _MAX_TALLIES:
                raise UsageError(f"the node has {_MAX_TALLIES} tallies; delete some")
            try:
                self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
                write_atomically(self._file(tally_id), msgspec.json.encode(saved))
            except OSError as error:
                raise EdgeError(
                    f"the tally cannot be saved in {self._folder}: {error.strerror}; check that "
                    "this folder is writable and has free space"
                ) from None
        return saved

    def delete(self, tally_id: str) -> None:
        self._file(tally_id).unlink(missing_ok=True)

    def _stored(self, tally_id: str) -> CrossingTally | None:
        file = self._file(tally_id)
        try:
            return read_document(file, CrossingTally, _FORMAT, EdgeError)
        except DamagedDocument as error:
            raise EdgeError(f"{file} is damaged: {error}; restore or delete it") from None

    def _file(self, tally_id: str) -> Path:
        if not _ID.fullmatch(tally_id):
            raise UsageError(f"{tally_id[:80]!r} is no id of a tally; expected digits and a to z")
        return self._folder / f"{tally_id}.json"
