"""Defines a tally, and stores those of the web UI in the node's state folder. Times are UTC
milliseconds."""

from __future__ import annotations

import re
import threading
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta

from edgesdk.errors import EdgeError, UsageError
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import DamagedDocument, read_document

MAX_CROSSINGS = 20_000

_FORMAT = 1
_MAX_TALLIES = 1000
_ID = re.compile(r"[0-9a-z-]{1,64}")
_Time = Annotated[int, Meta(ge=0, le=1 << 42)]
_Name = Annotated[str, Meta(max_length=200)]
_saving = threading.Lock()


class TrueCrossing(NamedTuple):
    """Holds a crossing that a person has seen. *label* is its class, or empty."""

    at_ms: _Time
    line: _Name
    direction: Literal["in", "out"]
    label: _Name = ""


class CrossingTally(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the true *crossings* of the *lines* of *camera* in the periods that were *watched*.

    *node* names the peer that has the camera, or is empty. *revision* counts the saves, so that
    one window does not overwrite what another has added.
    """

    schema: Literal[1] = 1
    camera: _Name
    node: _Name = ""
    title: _Name = ""
    lines: Annotated[list[_Name], Meta(min_length=1, max_length=100)]
    watched: Annotated[list[tuple[_Time, _Time]], Meta(max_length=1000)] = []
    crossings: Annotated[list[TrueCrossing], Meta(max_length=MAX_CROSSINGS)] = []
    revision: Annotated[int, Meta(ge=0, lt=1 << 53)] = 0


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
                raise UsageError("this tally was changed in another window; reload the page")
            if stored is None and len(self.ids()) >= _MAX_TALLIES:
                raise UsageError(f"the node has {_MAX_TALLIES} tallies; delete some")
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            write_atomically(self._file(tally_id), msgspec.json.encode(saved))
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
