"""Stores other nodes' counts of a shared camera, in ``copies.counts`` of each hour's folder.

A copy only grows, so it may arrive twice, late or by way of a third node. Retention deletes it with
the hour's results. ``forget`` notes its span in the camera's ``.shared.json``, which keeps peers
from bringing it back. Times are UTC microseconds.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from edgesdk.errors import HistoryError
from edgesdk.history.counts.logs import CounterLog, TimeSpan, joined_spans, with_new_frames, without
from edgesdk.history.events.summary import CounterKind
from edgesdk.history.store.hour_files import COPIES_FILE, COPIES_TAG
from edgesdk.support.files import write_atomically
from edgesdk.support.locks import locked_folder
from edgesdk.support.spans import united_spans
from edgesdk.support.stores import check_version, read_dispensable_document
from edgesdk.support.time_units import MICROSECOND

SHARING_FILE = ".shared.json"
MAX_FORGOTTEN = 10_000

_FORMAT = 1
_MAX_BYTES = 16 << 20

_Text = Annotated[str, Meta(max_length=1000)]
CounterId = tuple[str, str, CounterKind]
"""An application, its output, and the kind of that."""


class SourcedLog(msgspec.Struct, frozen=True, array_like=True):
    """Holds one counter's *log* of one hour. *source* is the id of the node that has analysed it,
    as in its folders' marks: a node's name may pass to its replacement."""

    source: _Text
    app: _Text
    output: _Text
    log: CounterLog

    @property
    def counter(self) -> CounterId:
        return self.app, self.output, self.log.kind


class FolderSharing(msgspec.Struct, frozen=True, kw_only=True):
    """Marks a folder whose *camera* is or was shared by *nodes*, with its *forgotten* spans.

    Peers may have its counts under the *former_names*, from before the folder was renamed.
    """

    schema: Literal[1] = 1
    camera: str
    nodes: tuple[str, ...] = ()
    forgotten: list[TimeSpan] = []
    former_names: tuple[str, ...] = ()


def read_copies(hour_folder: Path | str) -> list[SourcedLog]:
    """Returns the copies of an hour; none if they are damaged, so that peers replace them.

    Raises HistoryError for a newer format.
    """
    file = Path(hour_folder, COPIES_FILE)
    with suppress(OSError, ValueError, msgspec.DecodeError), file.open("rb") as stream:
        if stream.read(len(COPIES_TAG)) == COPIES_TAG:
            check_version(file, int(stream.readline(16)), _FORMAT, HistoryError)
            return msgspec.json.decode(stream.read(_MAX_BYTES), type=list[SourcedLog])
    return []


def encode_copies(copies: Sequence[SourcedLog]) -> bytes:
    """Returns the content of the file; nothing if there should be none."""
    return b"%s%d\n%s" % (COPIES_TAG, _FORMAT, msgspec.json.encode(copies)) if copies else b""


def merged_copies(copies: Iterable[SourcedLog]) -> list[SourcedLog]:
    """Returns the *copies* of one hour with one log for each source and counter, in order."""
    merged: dict[tuple[str, CounterId], SourcedLog] = {}
    for copy in copies:
        key = copy.source, copy.counter
        earlier = merged[key].log if key in merged else CounterLog(copy.log.kind, [], [], [])
        merged[key] = replace(copy, log=_union(earlier, copy.log))
    return [merged[key] for key in sorted(merged)]


def _union(first: CounterLog, second: CounterLog) -> CounterLog:
    return CounterLog(
        first.kind,
        sorted(with_new_frames(first.counted, second.counted)),
        united_spans([*first.analysed, *second.analysed]),
        united_spans([*first.unreliable, *second.unreliable]),
        sorted(with_new_frames(first.values, second.values), key=lambda item: item.time_us),
        sorted(with_new_frames(first.attributes, second.attributes)),
    )


def copies_without(copies: Iterable[SourcedLog], spans: Sequence[TimeSpan]) -> list[SourcedLog]:
    """Returns what is left of *copies* outside *spans*."""
    remains = (replace(copy, log=without(copy.log, spans)) for copy in copies)
    return [copy for copy in remains if copy.log.counted or copy.log.analysed]


def by_counter(hours: Iterable[Sequence[SourcedLog]]) -> dict[CounterId, dict[str, CounterLog]]:
    """Joins the logs of consecutive *hours*, and returns them by counter and source."""
    counters: dict[CounterId, dict[str, CounterLog]] = {}
    for copies in hours:
        for copy in merged_copies(copies):
            sources = counters.setdefault(copy.counter, {})
            earlier = sources.get(copy.source) or CounterLog(copy.log.kind, [], [], [])
            sources[copy.source] = CounterLog(
                earlier.kind,
                earlier.counted + copy.log.counted,
                joined_spans(earlier.analysed, copy.log.analysed),
                earlier.unreliable + copy.log.unreliable,
                earlier.values + copy.log.values,
                earlier.attributes + copy.log.attributes,
            )
    return counters


def edit_copies(
    hour_folder: Path, change: Callable[[list[SourcedLog]], Sequence[SourcedLog]]
) -> None:
    """Applies *change* to an hour's copies, and writes only a result that differs.

    Raises HistoryError and OSError.
    """
    if not hour_folder.exists() and not change([]):
        return
    hour_folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    with locked_folder(hour_folder):
        before = read_copies(hour_folder)
        after = change(before)
        if after and after != before:
            write_atomically(hour_folder / COPIES_FILE, encode_copies(after))
        elif before and not after:
            (hour_folder / COPIES_FILE).unlink()


def read_sharing(camera_folder: Path) -> FolderSharing | None:
    """Returns None for a camera that was never shared. Raises HistoryError for a newer format."""
    file = camera_folder / SHARING_FILE
    return read_dispensable_document(file, FolderSharing, _FORMAT, HistoryError)


def sharing_nodes(camera_folders: Iterable[Path]) -> set[str]:
    """Returns the nodes that have ever shared them. Raises HistoryError for a newer format."""
    marks = filter(None, map(read_sharing, camera_folders))
    return {node for mark in marks for node in mark.nodes}


def mark_as_shared(camera_folder: Path, camera: str, nodes: tuple[str, ...]) -> FolderSharing:
    """Adds *nodes* to the folder's mark, and returns that. Raises HistoryError and OSError."""
    with locked_folder(camera_folder):
        saved = read_sharing(camera_folder)
        before = saved or FolderSharing(camera=camera)
        after = replace(
            before,
            camera=camera,
            nodes=tuple(dict.fromkeys((*before.nodes, *nodes))),
            former_names=tuple(sorted({*before.former_names, before.camera} - {camera})),
        )
        if after != saved:
            write_atomically(camera_folder / SHARING_FILE, msgspec.json.encode(after))
        return after


def note_forgotten(camera_folder: Path, spans: Iterable[TimeSpan]) -> None:
    """Adds *spans*, up to now, if the camera was ever shared. Raises HistoryError and OSError."""
    now_us = time.time_ns() // MICROSECOND
    past = [(start_us, min(end_us, now_us)) for start_us, end_us in spans if start_us < now_us]
    with locked_folder(camera_folder):
        sharing = read_sharing(camera_folder)
        if sharing is None:
            return
        forgotten = united_spans([*sharing.forgotten, *past])[-MAX_FORGOTTEN:]
        if forgotten != sharing.forgotten:
            data = msgspec.json.encode(replace(sharing, forgotten=forgotten))
            write_atomically(camera_folder / SHARING_FILE, data, durable=True)
