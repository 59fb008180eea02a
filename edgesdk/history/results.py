"""Stores the results of all applications by camera and hour, as JSON lines."""

from __future__ import annotations

import math
import re
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.capture.recording.files import hour_folder
from edgesdk.errors import HistoryError, SinkError
from edgesdk.history.events.zones import trackers_of
from edgesdk.history.store.backlog import restore_backlog, save_backlog
from edgesdk.history.store.file_syncer import FileSyncer
from edgesdk.history.store.video_syncer import HOLD_S, MovementDetector, VideoSyncer
from edgesdk.sinks.base import DeliveryReport, Record, RecordWriter, Sink, WriterUnavailable
from edgesdk.sinks.jsonl import LineFile, last_lines, lines_by_id
from edgesdk.sinks.outbox import Outbox, OutboxEntry, OutboxLimits
from edgesdk.support.background import loop_time
from edgesdk.support.locks import locked_folder
from edgesdk.support.records import ResultRecord, encode, map_images
from edgesdk.values import Detections

if TYPE_CHECKING:
    from edgesdk.graph.plan import ExecutionPlan

# Begins a list of a record's line crossings or zone entries that is not empty.
_NEW_COUNTS = re.compile(rb'"(?:crossed|entries|exits|unmeasured)":\[[^]]')
_OBJECT = re.compile(
    rb'"box":\[%s\],"score":[^,]+,"label_id":[^,]+,"label":"([^"]*)'
    % b",".join([rb"(-?\d+(?:\.\d+)?)"] * 4)
)
_CAPTURE_TIME = re.compile(rb'"captured":\{"utc_ns":(\d+)')
_MIN_SCORE = 0.5  # of a model's own detection that counts as an object
_CLOSING_SYNC_S = 0.5


class HistorySink(Sink):
    """Appends each record to ``CAMERA/2026-12-17/15/APPLICATION.jsonl`` under *root*, by the hour
    in which its frame was captured. *folder_of* returns a camera's folder, and may wait. *plan*
    returns what the node runs now. A file is synced soon after a record that adds to a count, and a
    camera's video while it shows people or moving objects.
    Records that wait for an absent or failed disk move to the file *backlog* at the close, and back
    into memory at the next start."""

    def __init__(
        self,
        root: Path,
        folder_of: Callable[[str], Path],
        plan: Callable[[], ExecutionPlan | None] = lambda: None,
        backlog: Path | None = None,
    ) -> None:
        self._backlog = backlog
        self._has_restored = False
        self._files = _HourFiles(root, folder_of, plan)
        self._folder_of = folder_of
        super().__init__("history", self._files, Outbox(OutboxLimits()))
        self.is_durable = True

    def start(self) -> None:
        if self._backlog is not None:
            self._has_restored = restore_backlog(self._backlog, self.outbox)
        super().start()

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
        movement = self._files.movement[camera, operator]
        if found and (hold_s := movement.hold_s(boxes, labels, loop_time())):
            self._files.video_syncer.note_activity(camera, utc_ns, hold_s)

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
    batch_records = LineFile.batch_records
    longest_pause_s = LineFile.longest_pause_s

    def __init__(
        self, root: Path, folder_of: Callable[[str], Path], plan: Callable[[], ExecutionPlan | None]
    ) -> None:
        self.target = str(root)
        self.syncer = FileSyncer(root)
        self.video_syncer = VideoSyncer(folder_of, self.syncer)
        # By camera, and application or operator.
        self.movement: dict[tuple[str, str], MovementDetector] = defaultdict(MovementDetector)
        self.cameras_without_boxes: set[str] = set()
        self.error = ""  # of the last delivery
        self.write_start_s: float | None = None
        self._folder_of = folder_of
        self._current_plan = plan
        self._plan: ExecutionPlan | None = None
        self._trackers: dict[tuple[str, str], bytes] = {}  # of _plan, by application and camera

    def route(self, record: Record) -> str:
        assert isinstance(record, ResultRecord)
        return str(hour_folder(Path(record.camera), record.captured.utc_ns) / f"{record.app}.jsonl")

    def encode(self, record: Record) -> bytes:
        """Omits images, which can be recreated from the smaller video. Adds the ``trackers`` of an
        application with zones, which events need."""
        assert isinstance(record, ResultRecord)
        if record.outputs:
            outputs = map_images(record.outputs, lambda name, image: None)
            record = msgspec.structs.replace(record, outputs=outputs)
            if trackers := self._trackers_of(record):
                return b'%s,"trackers":%s}' % (encode(record).removesuffix(b"}"), trackers)
        return encode(record)

    def _trackers_of(self, record: ResultRecord) -> bytes:
        plan = self._current_plan()
        key = (record.app, record.camera)
        if plan is not self._plan:
            self._plan = plan
            self._trackers = {}
            self.cameras_without_boxes = set()
        if plan is not None and key not in self._trackers:
            trackers = trackers_of(plan, *key)
            self._trackers[key] = encode(trackers) if trackers else b""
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
            except WriterUnavailable as error:
                report.away = error
                _, _, fault = str(error).rpartition(": ")  # without the file, which changes hourly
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
        path = self._folder_of(camera) / name
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        file = LineFile(path, sync=False, is_own=True)
        with locked_folder(path.parent), closing(file):
            done = file.deliver(lines).done

        for line in lines:
            self._sync_if_active(camera, path, line.payload)
        return done

    def _sync_if_active(self, camera: str, file: Path, record: bytes) -> None:
        has_new_counts = _NEW_COUNTS.search(record)
        if has_new_counts:
            self.syncer.add(file)

        if b'"outputs":{' not in record:
            return
        if b'"type":"detections"' not in record:
            self.cameras_without_boxes.add(camera)
        objects = _OBJECT.findall(record)
        boxes = [row[:4] for row in objects]
        labels = [row[4].decode() for row in objects]
        hold_s = self.movement[camera, file.name].hold_s(boxes, labels, loop_time())
        if (has_new_counts or hold_s) and (captured := _CAPTURE_TIME.search(record)):
            self.video_syncer.note_activity(camera, int(captured[1]), hold_s or HOLD_S)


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
