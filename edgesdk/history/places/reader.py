"""Reads what is new of one line or zone in a node's history, for the node that has its place."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from edgesdk.capture import CameraState
from edgesdk.capture.recording.files import hour_folder
from edgesdk.errors import EdgeError
from edgesdk.history.camera_access import CameraAccess
from edgesdk.history.counts.camera_counts import CameraCounts
from edgesdk.history.counts.copies import CounterId, SourcedLog
from edgesdk.history.counts.days import source_of
from edgesdk.history.counts.logs import HOUR_US, LONGEST_PAUSE_US, SECOND_US, TimeSpan
from edgesdk.history.counts.node_counts import planned_counters
from edgesdk.history.events.cache import result_files
from edgesdk.history.events.index import EventIndex
from edgesdk.history.places.logs import (
    MAX_HOURS,
    CopyCursor,
    CounterHistory,
    CounterState,
    CounterUpdate,
    PlaceCounter,
)
from edgesdk.history.places.problems import is_named, local_problem
from edgesdk.history.retention.deletion import folders_of
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.marks import read_mark
from edgesdk.support.stores import FOLDER_MARK
from edgesdk.support.time_units import MICROSECOND

if TYPE_CHECKING:
    from edgesdk.config import Config
    from edgesdk.runtime import Node

_LATE_US = 600 * SECOND_US  # results of an hour are still written after its end
_RECHECK_US = 10 * SECOND_US  # of copies and silences, which change no file of results
_VALUES = {"in": 1, "out": -1}


class CounterReader:
    """Follows *counter* from *cursor* on, in the history *root* of the node with the id *sender*.

    A command has no *node*. *classes* returns those for :class:`CounterState`. Discard the reader
    if an update is lost. Not thread-safe.
    """

    def __init__(
        self,
        counter: PlaceCounter,
        cursor: CopyCursor,
        sender: str,
        root: Path | None,
        config: Config,
        node: Node | None,
        classes: Callable[[], frozenset[str] | None] = lambda: None,
    ) -> None:
        self.state: CounterState | None = None
        self._counter = counter
        self._cursor = cursor
        self._sender = sender
        self._root = root
        self._config = config
        self._node = node
        self._classes = classes
        self._archive = Archive(root or Path())
        self._access = CameraAccess(self._archive.root, node, config)
        self._index = EventIndex(self._archive, self._access.may_save_cache)
        self._folder: Path | None = None
        self._fingerprint: object = None
        self._sent: dict[int, CounterHistory] = {}

    def read(self, now_us: int) -> CounterUpdate | None:
        """Returns the next update; None if nothing has changed, or the node lacks the camera."""
        state = self._configured_state()
        fingerprint = state, now_us // _RECHECK_US, self._latest_files(now_us)
        if fingerprint == self._fingerprint and not (self.state and self.state.is_behind):
            return None
        self._fingerprint = fingerprint

        idle = replace(state or CounterState(), is_analysed=False)
        update = CounterUpdate(self._sender, self._counter, idle, self._cursor)
        try:
            self._folder = self._folder or self._find_folder()
            if self._folder is not None:
                update = self._next_hours(self._folder, state or idle, now_us)
            elif state is None and self.state is None:
                return None
        except (EdgeError, OSError) as error:
            problem = f"the results of camera {self._counter.camera} cannot be read: {error}"
            update = replace(update, state=replace(idle, problem=problem[:1000]))
        return self._difference(update)

    def _configured_state(self) -> CounterState | None:
        node = self._node
        name = self._counter.camera
        camera = (self._config if node is None else node.spec).cameras.get(name)
        if node is None:
            return None if camera is None and self._config.cameras else CounterState(True)
        if camera is None:
            return None

        feed = node.feeds.get(name)
        planned = planned_counters(node.plan).get(name, {})
        problem = ""
        if feed is not None or not camera.nodes:
            problem = local_problem(self._counter, planned, has_history=self._root is not None)
        is_streaming = feed is not None and feed.status.state is CameraState.STREAMING
        return CounterState(
            is_streaming and not problem, not camera.nodes, problem=problem, classes=self._classes()
        )

    def _latest_files(self, now_us: int) -> object:
        if self._folder is None:
            return self._root is not None and (self._root / self._counter.camera).exists()
        return result_files(str(hour_folder(self._folder, now_us * MICROSECOND)))

    def _find_folder(self) -> Path | None:
        if self._root is None:
            return None

        camera = self._counter.camera
        marks = folders_of(self._archive, camera)
        if camera not in marks and (self._root / camera).is_dir():  # `forget` may have emptied it
            marks[camera] = read_mark(self._root / camera)
        for name, mark in marks.items():
            if mark is not None and mark.belongs_to(self._sender, name):
                return self._root / name
        is_usable = camera in marks and (self._node is None or marks[camera] is None)
        return self._root / camera if is_usable else None

    def _next_hours(self, folder: Path, state: CounterState, now_us: int) -> CounterUpdate:
        counts = CameraCounts(self._counter.camera, folder, self._index, self._silences)
        revision = ""
        with suppress(FileNotFoundError):  # `forget` changes this time
            revision = str((folder.parent / FOLDER_MARK).stat().st_mtime_ns)

        open_us = _hour_of(now_us - _LATE_US)
        start_us = max(0, _hour_of(counts.oldest_us))
        if revision == self._cursor.revision:
            start_us = max(start_us, self._cursor.hour_us)
        start_us = min(start_us, open_us)
        end_us = _hour_of(now_us) + HOUR_US
        if end_us - start_us > MAX_HOURS * HOUR_US:
            first_us = self._first_stored_us(folder, start_us, open_us)
            end_us = min(end_us, first_us + MAX_HOURS * HOUR_US)

        hours_us = range(max(start_us, end_us - MAX_HOURS * HOUR_US), end_us, HOUR_US)
        hours = []
        last_result_us = 0
        for hour_us, logs in counts.export(hours_us).hours:
            history = self._history(folder, hour_us, logs)
            for spans in history.analysed.values():
                last_result_us = max([last_result_us, *(end for _, end in spans)])
            if history.analysed:
                hours.append((hour_us, 0, history))

        is_analysed = state.is_analysed and now_us - last_result_us <= LONGEST_PAUSE_US
        state = replace(state, is_analysed=is_analysed, is_behind=end_us <= now_us)
        cursor = CopyCursor(revision, min(end_us, open_us))
        return CounterUpdate(self._sender, self._counter, state, cursor, (start_us, end_us), hours)

    def _first_stored_us(self, folder: Path, start_us: int, end_us: int) -> int:
        for hour_us in range(start_us, start_us + MAX_HOURS * HOUR_US, HOUR_US):
            if hour_folder(folder, hour_us * MICROSECOND).exists():  # saves listing a whole year
                return start_us

        stored_us = (hour_ns // MICROSECOND for hour_ns, _ in self._archive.hour_paths(folder.name))
        return min([end_us, *(hour_us for hour_us in stored_us if hour_us >= start_us)])

    def _silences(self, period: TimeSpan) -> dict[CounterId, Sequence[TimeSpan]]:
        assert self._folder is not None
        silences = self._access.silences(self._folder.name, period)
        return {(*name, self._counter.kind): spans for name, spans in silences.items()}

    def _history(self, folder: Path, hour_us: int, logs: Sequence[SourcedLog]) -> CounterHistory:
        history = CounterHistory()
        for copy in logs:
            if copy.log.kind != self._counter.kind:
                continue
            if not is_named(self._counter, copy.app, copy.output):
                continue

            source = f"{zlib.crc32(f'{copy.source} {copy.app}'.encode()):x}"
            if copy.log.kind == "line":
                for time_us, label, direction in copy.log.counted:
                    if direction in _VALUES:
                        history.changes.append((time_us, source, label[:200], _VALUES[direction]))
            elif (levels := self._levels(folder, hour_us, copy)) is not None:
                history.changes.extend((time_us, source, "", level) for time_us, level in levels)
            else:
                continue
            history.analysed[source] = copy.log.analysed
            history.unreliable.extend(copy.log.unreliable)
        history.changes.sort()
        return history

    def _levels(self, folder: Path, hour_us: int, copy: SourcedLog) -> list[tuple[int, int]] | None:
        """Returns None if they are unknown, as in the copy of another node's counts."""
        if copy.source != source_of(folder):
            return None
        for files in result_files(str(hour_folder(folder, hour_us * MICROSECOND))):
            if files.app == copy.app:
                return self._index.zone_levels(files).get(copy.output)
        return []  # a client's camera was silent for the whole hour

    def _difference(self, update: CounterUpdate) -> CounterUpdate | None:
        """Returns *update* without the changes that were sent; None if it has no news."""
        histories = {hour_us: history for hour_us, _, history in update.hours}
        is_same = (update.state, update.cursor) == (self.state, self._cursor)
        if is_same and _news(histories) == _news(self._sent):
            return None

        hours = []
        for hour_us, history in histories.items():
            sent = self._sent.get(hour_us, CounterHistory()).changes
            unchanged_count = len(sent) if history.changes[: len(sent)] == sent else 0
            hours.append(
                (
                    hour_us,
                    unchanged_count,
                    replace(history, changes=history.changes[unchanged_count:]),
                )
            )

        if update.cursor != self._cursor:  # an index keeps all hours that it has read
            self._index = EventIndex(self._archive, self._access.may_save_cache)
        self.state = update.state
        self._cursor = update.cursor
        self._sent = {
            hour: history for hour, history in histories.items() if hour >= update.cursor.hour_us
        }
        return replace(update, hours=hours)


def _news(histories: dict[int, CounterHistory]) -> list[object]:
    """Returns *histories* without the ends of their spans, which grow with every result."""
    news: list[object] = []
    for hour_us, history in histories.items():
        span_counts = [len(spans) for spans in history.analysed.values()]
        news.append((hour_us, history.changes, span_counts, bool(history.unreliable)))
    return news


def _hour_of(time_us: int) -> int:
    return time_us - time_us % HOUR_US
