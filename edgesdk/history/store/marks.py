"""Defines the file ``.owner.json``: which node owns a camera's folder, and by which rules.

Retention reads the rules from there and not from the configuration, so that a camera that is
missing from today's file loses nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from edgesdk.config.schema import DEFAULT_RESULTS_NS
from edgesdk.errors import HistoryError
from edgesdk.history.store.hour_folders import HISTORY_VERSION
from edgesdk.support.durations import DiskSpace
from edgesdk.support.stores import DamagedDocument, read_document

MARK_FILE = ".owner.json"
FOREVER_NS = 1 << 62
_MARK_BYTES = 4096

_Period = Annotated[int, msgspec.Meta(gt=0)]


class FreeRule(msgspec.Struct, frozen=True):
    """Holds the setting ``free``; its *rule* is None for the default."""

    rule: DiskSpace | None


class PendingRules(msgspec.Struct, frozen=True):
    """Holds rules that may delete more than the mark's, and since when they are configured."""

    keep_ns: _Period | None
    results_ns: _Period
    free: FreeRule | None
    since_ns: int


class FormerOwner(msgspec.Struct, frozen=True):
    """Says that the hours up to *last_ns* were recorded under another id, with these periods.

    *owner* is that id, if its node gets the folder back when it returns.
    """

    owner: str
    last_ns: int
    keep_ns: int
    results_ns: int


class FolderMark(msgspec.Struct, frozen=True, kw_only=True):
    """Maps the file ``.owner.json`` of a camera's folder.

    Attributes:
        owner: The node's stored id.
        node: Its name at the time.
        folder: The folder's own name: a copy under another name belongs to whoever made it.
        keep_ns: None where no period was ever set for the video.
        device: Tells cameras of one name apart; empty if it is not known.
        cut_ns: The end of the newest hour from which ``free`` has deleted video.
    """

    schema: int = HISTORY_VERSION
    owner: str
    node: str = ""
    camera: str
    folder: str
    keep_ns: _Period | None = None
    results_ns: _Period = DEFAULT_RESULTS_NS
    free: FreeRule | None = None
    pending: PendingRules | None = None
    former: FormerOwner | None = None
    device: str = ""
    cut_ns: int = 0

    def belongs_to(self, owner: str, folder: str) -> bool:
        """Returns whether the node *owner* may delete from *folder*, in which this mark lies."""
        return (self.owner, self.folder) == (owner, folder)

    def periods_of(self, hour_ns: int) -> tuple[int | None, int]:
        """Returns the periods of the video and the results of the hour that begins at *hour_ns*."""
        keep_ns = self.keep_ns
        results_ns = self.results_ns
        if self.former and hour_ns <= self.former.last_ns:
            keep_ns = max(keep_ns or 0, self.former.keep_ns) or None
            results_ns = max(results_ns, self.former.results_ns)
        return keep_ns, max(results_ns, keep_ns or 0)  # results outlast their video


class RetentionSettings(NamedTuple):
    """Holds the currently configured retention settings.

    *keep_ns* has every configured camera, with None if it is not recorded. *results_ns* and *free*
    are None if they are not configured. *camera_results_ns* has the cameras with a period of their
    own, and *devices* each camera's :attr:`FolderMark.device`.
    """

    keep_ns: Mapping[str, int | None]
    results_ns: int | None
    free: DiskSpace | None
    camera_results_ns: Mapping[str, int] = {}
    devices: Mapping[str, str] = {}

    def applied_to(self, mark: FolderMark) -> FolderMark:
        """Returns *mark* with these rules. A period that is absent shortens nothing."""
        mark = replace(mark, free=FreeRule(self.free))
        if mark.camera not in self.keep_ns:
            return mark

        keep_ns = self.keep_ns[mark.camera] or mark.keep_ns
        results_ns = self.camera_results_ns.get(mark.camera) or self.results_ns
        results_ns = results_ns or max(mark.results_ns, DEFAULT_RESULTS_NS)
        return replace(
            mark,
            keep_ns=min(keep_ns, FOREVER_NS) if keep_ns else None,
            results_ns=min(results_ns, FOREVER_NS),
        )

    def lengthened(self, mark: FolderMark) -> FolderMark:
        """Returns *mark* with those of these rules that cannot delete more than its own."""
        configured = self.applied_to(mark)
        return replace(
            mark,
            keep_ns=max(mark.keep_ns or 0, configured.keep_ns or 0) or None,
            results_ns=max(mark.results_ns, configured.results_ns),
            free=mark.free or configured.free,
        )


def read_mark(folder: Path) -> FolderMark | None:
    """Returns the mark of a camera's *folder*; None if it has none.

    Raises HistoryError where it is damaged or of a newer format, and OSError.
    """
    file = folder / MARK_FILE
    try:
        return read_document(file, FolderMark, HISTORY_VERSION, HistoryError, max_bytes=_MARK_BYTES)
    except DamagedDocument as error:
        raise HistoryError(
            f"{file} is damaged ({error}); remove it to let a node adopt the folder"
        ) from None
