"""Stores the results of all applications by camera and hour, as JSON lines."""

from __future__ import annotations

import math
import os
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from edgesdk.capture.recording.files import hour_folder
from edgesdk.errors import HistoryError, SinkError
from edgesdk.history.events.zones import trackers_of
from edgesdk.history.store.backlog import restore_backlog, save_backlog
from edgesdk.history.store.file_syncer import FileSyncer
from edgesdk.history.store.video_syncer import HOLD_S, MovementDetector, VideoSyncer
from edgesdk.sinks.base import DeliveryReport, Record, RecordWriter, Sink, WriterUnavailable
from edgesdk.sinks.jsonl import LineFile, append_lines, last_lines, lines_by_id
from edgesdk.sinks.outbox import Outbox, OutboxEntry, OutboxLimits
from edgesdk.support.background import loop_time
from edgesdk.support.locks import locked_folder
from edgesdk.support.records import ResultRecord, encode, map_images
from edgesdk.support.time_units import HOUR
from edgesdk.values import Detections

if TYPE_CHECKING:
    from edgesdk.graph.plan import ExecutionPlan

_COUNT_LISTS = ("crossed", "entries", "exits", "unmeasured")  # of what a frame adds to a counter
_MIN_SCORE = 0.5  # of a model's own detection that counts as an object
_CLOSING_SYNC_S = 0.5
_Document = dict[str, Any]


class _Object(msgspec.Struct):
    box: Annotated[list[float], msgspec.Meta(min_length=4, max_length=4)]
    label: str


class HistorySink(Sink):
    """Appends each record to ``CAMERA/2026-12-17/15/APPLICATION.jsonl`` under *root*, by the hour
    in which its frame was captured. *folder_of* returns a camera's folder, and may wait. *plan*
    returns what the node runs now. A file is synced soon after a record that adds to a count, and
    the video of a camera that *is_recorded* while it shows people or moving objects.
    Records that wait for an absent or failed disk move to the file *backlog* at the close, and back
    into memory at the next start."""

    def __init__(
        self,
        root: Path,
        folder_of: Callable[[str], Path],
        plan: Callable[[], ExecutionPlan | None] = lambda: None,
        backlog: Path | None = None,
        is_recorded: Callable[[str], object] = lambda camera: True,
    ) -> None:
        self._backlog = backlog
        self._has_restored = False
        self._files = _HourFiles(root, folder_of, plan)
        self._folder_of = folder_of
        self._is_recorded = is_recorded
        self._video_syncer = self._files.video_syncer
        # By camera, and application or operator.
        self._movement: dict[tuple[str, str], MovementDetector] = defaultdict(MovementDetector)
        super().__init__("history", self._files, Outbox(OutboxLimits()))
        self.is_durable = True

    def start(self) -> None:
        if self._backlog is not None:
            self._has_restored = restore_backlog(self._backlog, self.outbox)
            for entry in self.outbox.peek(sys.maxsize, sys.maxsize):
                self._files.last_counts[entry.route] = entry.id  # any of them may have some
        super().start()

    def put(self, record: Record) -> None:
        assert isinstance(record, ResultRecord)
        documents = list(_documents_in(record.outputs))
        has_new_counts = _has_new_counts(documents)
        if has_new_counts:
            self._files.last_counts[self._files.route(record)] = record.id
        super().put(record)
        if record.outputs is not None and self._is_recorded(record.camera):
            self._sync_video_if_active(record, documents, has_new_counts=has_new_counts)

    def _sync_video_if_active(
        self, record: ResultRecord, documents: Sequence[_Document], *, has_new_counts: bool
    ) -> None:
        found = [document for document in documents if document.get("type") == "detections"]
        if not found:
            self._files.cameras_without_boxes.add(record.camera)

        boxes, labels = _objects_in(found)
        hold_s = self._movement[record.camera, record.app].hold_s(boxes, labels, loop_time())
        if has_new_counts or hold_s:
            utc_ns = record.captured.utc_ns
            self._video_syncer.note_activity(record.camera, utc_ns, hold_s or HOLD_S)

    def close(self, timeout: float = 1.0) -> None:
        super().close(timeout)
        has_waited = self._has_restored or bool(self._files.error)
        is_writing = self._files.write_start_s is not None  # which may yet succeed
        if self._backlog is not None and has_waited and not is_writing:
            save_backlog(self.outbox, self._backlog)

    def note_values(self, camera: str, operator: str, utc_ns: int, values: Sequence[Any]) -> None:
        """Looks for moving objects in a model's *values* for the frame of *utc_ns*, if an
        application of *camera* returns no boxes, such as a mere counter. Never waits."""
        if camera not in self._files.cameras_without_boxes:
            return
        found = [v.select(v.scores >= _MIN_SCORE) for v in values if isinstance(v, Detections)]
        boxes = [box for detections in found for box in detections.boxes]
        labels = [label for detections in found for label in detections.labels]
        movement = self._movement[camera, operator]
        if found and (hold_s := movement.hold_s(boxes, labels, loop_time())):
            self._video_syncer.note_activity(camera, utc_ns, hold_s)

    def fault(self, hang_s: float = math.inf) -> str:
        """Returns why records do not reach the disk, or an empty string. A write that has taken
        *hang_s* counts as failed. Never waits."""
        start_s = self._files.write_start_s
        if start_s is not None and time.monotonic() - start_s > hang_s:
            return "the disk does not respond"
        return self._files.error or self._files.syncer.error

    def stored(self, records: Sequence[ResultRecord]) -> dict[str, bytes]:
        lines: list[bytes] = []
        for route in set(map(self._files.route, records)):
            camera, _, name = route.partition("/")
            with suppress(OSError, HistoryError):
                lines += last_lines(self._folder_of(camera) / name)
        return lines_by_id(lines)


class _HourFiles(RecordWriter):
    kind = "history"
    batch_records = 4096  # several for each of many cameras' files, so that a backlog shrinks
    longest_pause_s = LineFile.longest_pause_s

    def __init__(
        self, root: Path, folder_of: Callable[[str], Path], plan: Callable[[], ExecutionPlan | None]
    ) -> None:
        self.target = str(root)
        self.syncer = FileSyncer(root)
        self.video_syncer = VideoSyncer(folder_of, self.syncer)
        self.last_counts: dict[str, str] = {}
        """The id of the last unwritten record that adds to a count, by route."""
        self.cameras_without_boxes: set[str] = set()
        self.error = ""  # of the last delivery
        self.write_start_s: float | None = None
        # The last file of each camera and application that was synced with its folders.
        self._synced_files: dict[tuple[str, str], str] = {}
        self._folder_of = folder_of
        self._current_plan = plan
        self._plan: ExecutionPlan | None = None
        self._trackers: dict[tuple[str, str], bytes] = {}  # of _plan, by application and camera

    def route(self, record: Record) -> str:
        assert isinstance(record, ResultRecord)
        return f"{record.camera}/{_hour_path(record.captured.utc_ns // HOUR)}/{record.app}.jsonl"

    def encode(self, record: Record) -> bytes:
        assert isinstance(record, ResultRecord)
        return stored_line(record, self._trackers_of(record) if record.outputs else b"")

    def _trackers_of(self, record: ResultRecord) -> bytes:
        plan = self._current_plan()
        key = (record.app, record.camera)
        if plan is not self._plan:
            self._plan = plan
            self._trackers = {}
            self.cameras_without_boxes = set()
        if plan is not None and key not in self._trackers:
            self._trackers[key] = encoded_trackers(plan, *key)
        return self._trackers.get(key, b"")

    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        by_file: dict[str, list[OutboxEntry]] = {}
        for entry in entries:
            by_file.setdefault(entry.route, []).append(entry)

        report = DeliveryReport()
        fault = ""
        for route, lines in by_file.items():
            self.write_start_s = time.monotonic()
            try:
                report.done += self._append(route, lines)
            except (OSError, HistoryError, SinkError) as error:
                report.away = WriterUnavailable(f"cannot write {route}: {error}")
                fault = getattr(error, "strerror", None) or str(error)
            finally:
                self.write_start_s = None
        self.error = fault
        return report

    def close(self) -> None:
        self.video_syncer.close()
        self.syncer.close(_CLOSING_SYNC_S)

    def _append(self, route: str, lines: Sequence[OutboxEntry]) -> list[int]:
        """Keeps no file open between calls, so that retention can reclaim its space."""
        camera, _, name = route.partition("/")
        path = f"{self._folder_of(camera)}/{name}"
        hour = os.path.dirname(path)
        data = b"".join(line.payload + b"\n" for line in lines)
        try:
            with locked_folder(hour):
                is_new = append_lines(path, data)
        except FileNotFoundError:
            Path(hour).mkdir(parents=True, exist_ok=True, mode=0o700)
            with locked_folder(hour):
                is_new = append_lines(path, data)

        stream = camera, os.path.basename(name)
        if is_new:
            self._synced_files.pop(stream, None)
        if route in self.last_counts:
            self.syncer.add(Path(path), is_new=self._synced_files.get(stream) != path)
            self._synced_files[stream] = path
            # Taken out and put back, because the dispatcher may note a later record at any moment.
            last_count = self.last_counts.pop(route)
            if all(line.id != last_count for line in lines):
                self.last_counts.setdefault(route, last_count)
        return [line.sequence for line in lines]


def encoded_trackers(plan: ExecutionPlan, app: str, camera: str) -> bytes:
    """Returns the ``trackers`` of an application with zones, which events need; else nothing."""
    trackers = trackers_of(plan, app, camera)
    return encode(trackers) if trackers else b""


def stored_line(record: ResultRecord, trackers: bytes) -> bytes:
    """Returns *record* as the history has it, with its :func:`encoded_trackers` and without a line
    break. It omits images, which can be recreated from the smaller video."""
    if record.outputs:
        outputs = map_images(record.outputs, lambda name, image: None)
        record = msgspec.structs.replace(record, outputs=outputs)
        if trackers:
            return b'%s,"trackers":%s}' % (encode(record).removesuffix(b"}"), trackers)
    return encode(record)


@lru_cache(maxsize=4)
def _hour_path(hour: int) -> str:
    """Returns the folder of the *hour* since 1970, within that of a camera."""
    return str(hour_folder(Path(), hour * HOUR))


def _documents_in(value: object) -> Iterator[_Document]:
    """Yields *value* if it is a JSON object, and those that are its fields, directly or not."""
    if isinstance(value, dict):
        yield value
        for field in value.values():
            if isinstance(field, dict):
                yield from _documents_in(field)


def _has_new_counts(documents: Sequence[_Document]) -> bool:
    for document in documents:
        for name in _COUNT_LISTS:
            field = document.get(name)
            if isinstance(field, list | tuple) and field:
                return True
    return False


def _objects_in(detections: Sequence[_Document]) -> tuple[list[list[float]], list[str]]:
    """Returns the boxes and labels in these documents, which a custom operator may have made."""
    boxes = []
    labels = []
    for document in detections:
        with suppress(msgspec.ValidationError):
            for item in msgspec.convert(document.get("items"), list[_Object]):
                boxes.append(item.box)
                labels.append(item.label)
    return boxes, labels


def live_end(hour: Path, app: str, frame: tuple[int, int]) -> tuple[str, str | None] | None:
    """Returns state and reason of the result that *app* had live for *frame* (incarnation,
    sequence), which was captured in *hour*'s folder; None where there was none, or it is packed and
    DuckDB is missing."""
    sequence_field = b'"sequence":%d,' % frame[1]
    file = hour / f"{app}.jsonl"
    if file.exists():
        with file.open("rb") as lines:
            for line in lines:
                if sequence_field in line:
                    record = msgspec.json.decode(line)
                    if (record["incarnation"], record["sequence"]) == frame:
                        return record["state"], record.get("reason")

    packed = list(hour.glob(f"{app}.*.parquet"))
    if packed and find_spec("duckdb") is not None:
        from edgesdk.history.sql.query import ResultTables

        where = "incarnation = {} AND sequence = {}".format(*frame)
        table = app.replace('"', '""')
        sql = f'SELECT state, reason FROM "{table}" WHERE {where}'  # noqa: S608
        for state, reason in ResultTables(packed).query(sql).rows:
            return state, reason
    return None
