"""Exports a job's results as CSV, JSON Lines or a ZIP archive of images."""

from __future__ import annotations

import base64
import binascii
import io
import itertools
import re
import threading
import zipfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.support.files import GrowingFile
from edgesdk.support.problems.script_errors import is_script_error
from edgesdk.support.web.spreadsheet import csv_chunks

__all__ = [
    "CameraProgress",
    "FrameCounter",
    "Names",
    "course",
    "failures",
    "image_bytes",
    "images_of",
    "images_zip",
    "newest",
    "numbers_of",
    "recent",
    "results_csv",
    "results_jsonl",
]

Names = Mapping[str, Mapping[str, Any]]
"""Each camera's ``id``, ``name``, ``lat`` and ``lon``, by its name in the records."""

_TAIL_BYTES = 1 << 20
_MAX_COLUMNS = 1000
_MAX_INTERVALS = 60  # of a time series
_RECORDS_PER_CHUNK = 200
_ZIP_CHUNK_BYTES = 256 << 10
_FIXED_COLUMNS = ("camera_id", "camera", "latitude", "longitude", "time", "state", "reason")
_IMAGE = re.compile(rb'"type": ?"picture"')
MIN_GAP_S = 5.0
"""A shorter time without frames is no interruption."""
_UNUSUAL_PAUSE = 5  # in a camera's usual intervals, since some send an image only each minute
_JITTER = 0.25  # the fraction of a period by which a frame may be early


def records(file: Path, begin: int = 0) -> Iterator[dict[str, Any]]:
    """Yields the records in *file* from byte *begin* on; a line that is cut off is left out."""
    decode = msgspec.json.Decoder().decode
    try:
        with file.open("rb") as lines:
            if begin:
                lines.seek(begin)
                lines.readline()
            for line in lines:
                if line.endswith(b"\n"):
                    try:
                        yield decode(line)
                    except msgspec.DecodeError:
                        continue  # a crash of the machine may leave half a line
    except FileNotFoundError:
        return


class _CaptureTime(msgspec.Struct):
    utc_ns: int


class _FinalState(msgspec.Struct):
    camera: str
    state: str
    captured: _CaptureTime
    sequence: int = 0
    incarnation: int = 0
    reason: str | None = None


_FINAL_STATE_DECODER = msgspec.json.Decoder(_FinalState)


@dataclass
class CameraProgress:
    """Sums up the records of one camera. Times are seconds since 1970.

    frames: the number of records by state.
    held: the frames that arrived and were due between records. A gate has held them.
    failure: the reason, if the program failed on the last frame that it got.
    script_error: the first reason for which its script has failed.
    """

    first_s: float
    last_s: float
    frames: Counter[str] = field(default_factory=Counter)
    held: int = 0
    failure: str = ""
    script_error: str = ""
    _interrupted_s: float = 0.0  # between two connections
    _previous: _FinalState | None = None
    _steps: Counter[int] = field(default_factory=Counter)  # the whole seconds between records
    _empty_s: Counter[int] = field(default_factory=Counter)  # the part without frames, by step

    @property
    def missed_s(self) -> float:
        """The time for which it had no frames, between two connections or in an unusual pause."""
        usual_s = max(sorted(self._steps), key=self._steps.__getitem__, default=0)
        limit_s = max(MIN_GAP_S, _UNUSUAL_PAUSE * usual_s)
        pauses_s = (empty_s for step_s, empty_s in self._empty_s.items() if step_s > limit_s)
        return self._interrupted_s + sum(pauses_s)

    def add(self, record: _FinalState, fps: float) -> None:
        time_s = record.captured.utc_ns / 1e9
        previous = self._previous
        is_continued = previous is not None and previous.incarnation == record.incarnation
        if previous is not None and is_continued and previous.sequence <= record.sequence:
            arrived = record.sequence - previous.sequence
            due = int((time_s - self.last_s) * fps + _JITTER)
            self.held += max(0, min(arrived, due) - 1)
            step_s = round(time_s - self.last_s)
            self._steps[step_s] += 1
            self._empty_s[step_s] += round(max(0, due - max(1, arrived)) / fps) if fps else 0
        elif previous is not None and fps:
            self._interrupted_s += max(0.0, time_s - self.last_s - 1 / fps)
        self._previous = record
        self.last_s = max(self.last_s, time_s)
        self.frames[record.state] += 1
        if record.state != "dropped":
            self.failure = (record.reason or "") if record.state == "failed" else ""
        if not self.script_error and is_script_error(self.failure):
            self.script_error = self.failure


class FrameCounter:
    """Sums up the growing results *file* by camera. Thread-safe.

    fps: the job's frame rate; set it before the first call.
    has_images: whether a record that has been counted has an image.
    """

    def __init__(self, file: Path) -> None:
        self.fps = 0.0
        self.has_images = False
        self._lines = GrowingFile(file)
        self._cameras: dict[str, CameraProgress] = {}
        self._lock = threading.Lock()

    def frames(self) -> dict[str, dict[str, int]]:
        """Returns the frame counts by camera and state."""
        return {camera: dict(progress.frames) for camera, progress in self.progress().items()}

    def progress(self) -> dict[str, CameraProgress]:
        """Returns the progress of each camera that has a record."""
        with self._lock:
            for line in self._lines.new_lines():
                with suppress(msgspec.DecodeError):
                    self._count(line)
            return {
                camera: replace(progress, frames=progress.frames.copy())
                for camera, progress in self._cameras.items()
            }

    def _count(self, line: bytes) -> None:
        record = _FINAL_STATE_DECODER.decode(line)
        if record.camera not in self._cameras:
            time_s = record.captured.utc_ns / 1e9
            self._cameras[record.camera] = CameraProgress(time_s, time_s)
        self._cameras[record.camera].add(record, self.fps)
        self.has_images = self.has_images or _IMAGE.search(line) is not None


def newest(file: Path) -> list[dict[str, Any]]:
    """Returns the last records, up to a megabyte of them."""
    size = file.stat().st_size if file.exists() else 0
    return list(records(file, max(0, size - _TAIL_BYTES)))


def recent(file: Path) -> list[dict[str, Any]]:
    """Returns the last records that have outputs, up to a megabyte of records."""
    return [record for record in newest(file) if record["outputs"]]


def failures(job_records: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Returns the error for each camera whose last frame failed in the program."""
    last = {record["camera"]: record for record in job_records if record["state"] != "dropped"}
    failed = {camera: record for camera, record in last.items() if record["state"] == "failed"}
    return {camera: str(record["reason"]) for camera, record in failed.items()}


def course(job_records: Sequence[Mapping[str, Any]]) -> dict[str, Any] | None:
    """Returns the time series of the first numeric output: ``name``, ``seconds`` and ``values``,
    which are the means of up to 60 equal intervals.
    """
    name = None
    points = []  # the capture time in seconds, and the value
    for record in job_records:
        outputs = _numeric_outputs(record)
        if name is None:
            name = next(iter(outputs), None)
        if name is not None and name in outputs:
            points.append((record["captured"]["utc_ns"] / 1e9, outputs[name]))
    if len(points) < 2:
        return None

    start_s = min(time_s for time_s, _ in points)
    duration_s = max(time_s for time_s, _ in points) - start_s
    intervals = max(1, min(_MAX_INTERVALS, len(points) // 2))
    totals = [0.0] * intervals
    counts = [0] * intervals
    for time_s, value in points:
        index = min(intervals - 1, int((time_s - start_s) / (duration_s or 1) * intervals))
        totals[index] += value
        counts[index] += 1
    means = [round(total / count, 4) for total, count in zip(totals, counts, strict=True) if count]
    return {"name": name, "seconds": duration_s, "values": means}


def _numeric_outputs(record: Mapping[str, Any]) -> dict[str, float]:
    values = _numbers(record["outputs"])
    return {name: value for name, value in values.items() if isinstance(value, (int, float))}


def _filter_records(file: Path, reasons: Callable[[str], str]) -> Iterator[dict[str, Any]]:
    for record in records(file):
        yield {**record, "reason": reasons(record["reason"])} if record.get("reason") else record


def results_jsonl(
    file: Path, names: Names, reasons: Callable[[str], str] = str, *, stored_paths: bool = False
) -> Iterator[bytes]:
    """Yields the records with their camera's display name and id, and with each image's path in
    :func:`images_zip` as its ``file``, unless *stored_paths* is set. *reasons* filters the reason
    of each, which may name the camera's address."""
    encode = msgspec.json.Encoder().encode_lines
    batch = []
    for record in _filter_records(file, reasons):
        camera_facts = names.get(record["camera"], {})
        if not stored_paths:
            for name, image in _find_images(record["outputs"]):
                if image.get("file"):
                    image["file"] = _archive_path(record, name, names)
        batch.append(
            {**record, "camera": camera_facts.get("name"), "camera_id": camera_facts.get("id")}
        )
        if len(batch) == _RECORDS_PER_CHUNK:
            yield encode(batch)
            batch.clear()
    yield encode(batch)


def results_csv(file: Path, names: Names, reasons: Callable[[str], str] = str) -> Iterator[bytes]:
    """Yields a CSV table with one row per record and one column per number or string in the
    outputs, up to 1,000 columns. *reasons*: as for :func:`results_jsonl`.
    """
    columns: dict[str, None] = {}
    for record in records(file):
        columns.update(dict.fromkeys(_numbers(record["outputs"])))
        if len(columns) > _MAX_COLUMNS:  # a script may give each value a name of its own
            columns = dict.fromkeys(itertools.islice(columns, _MAX_COLUMNS))
            break

    def rows() -> Iterator[list[Any]]:
        for record in _filter_records(file, reasons):
            camera_facts = names.get(record["camera"], {})
            values = _numbers(record["outputs"])
            yield [
                *(camera_facts.get(key) for key in ("id", "name", "lat", "lon")),
                _time(record).isoformat(timespec="milliseconds"),
                record["state"],
                record["reason"],
                *(values.get(column) for column in columns),
            ]

    header = [f"output.{name}" if name in _FIXED_COLUMNS else name for name in columns]
    yield from csv_chunks([*_FIXED_COLUMNS, *header], rows())


def images_zip(file: Path, names: Names, *, stored_paths: bool = False) -> Iterator[bytes]:
    """Streams a ZIP archive of all images, named ``CAMERA/TIME-OUTPUT.jpg``. With *stored_paths*,
    each is also under the path that its stored record has as ``file``."""
    buffer = _ChunkBuffer()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_STORED) as archive:
        for record in records(file):
            captured = _time(record)
            for name, image in _find_images(record["outputs"]):
                data = image_bytes(file, image)
                if data is None:
                    continue
                paths = [_archive_path(record, name, names)]
                if stored_paths and _stays_inside(stored_path := str(image.get("file") or "")):
                    paths.append(stored_path)
                for path in paths:
                    if path not in archive.NameToInfo:
                        archive.writestr(zipfile.ZipInfo(path, captured.timetuple()[:6]), data)
                if buffer.size > _ZIP_CHUNK_BYTES:
                    yield buffer.take()
    yield buffer.take()


def _stays_inside(path: str) -> bool:
    """Returns whether *path* stays inside the folder into which an archive is unpacked. A script
    can put any path into a record."""
    return path[:1] not in ("", "/") and "\\" not in path and ".." not in path.split("/")


def _archive_path(record: Mapping[str, Any], name: str, names: Names) -> str:
    """Returns ``CAMERA/TIME-NAME.jpg`` for the image *name* of *record*."""
    camera_facts = names.get(record["camera"], {})
    timestamp = _time(record).strftime("%Y%m%dT%H%M%S.%f")[:-3]
    folder = f"{_file_name(str(camera_facts.get('name')))}_{camera_facts.get('id')}"
    return f"{folder}/{timestamp}-{_file_name(name)}.jpg"


def image_bytes(results: Path, image: Mapping[str, Any]) -> bytes | None:
    """Returns the JPEG that a record in *results* references or embeds; None if it is missing."""
    name = image.get("file")
    try:
        if name is None:
            return base64.b64decode(str(image.get("jpeg") or "")) or None
        path = (results.parent / str(name)).resolve()
        if not path.is_relative_to(results.with_suffix(".pictures").resolve()):
            return None  # a script controls the path, and nearby files contain passwords
        return path.read_bytes()
    except (OSError, ValueError, binascii.Error):
        return None


def _find_images(value: Any, name: str = "") -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the name and value of each image in a record's outputs."""
    if isinstance(value, dict):
        if value.get("type") == "picture":
            yield name or "picture", value
        else:
            for key, inner in value.items():
                yield from _find_images(inner, key)


def _numbers(outputs: Any, name: str = "", *, is_saved: bool = False) -> dict[str, Any]:
    """Returns the numbers and texts in a record's outputs; of detections, how many there are.

    is_saved: a script has saved *outputs*, so every key is a field, and lists become JSON.
    """
    if is_saved and isinstance(outputs, list):
        outputs = msgspec.json.encode(outputs).decode()
    if not isinstance(outputs, dict):
        return {name or "value": outputs} if isinstance(outputs, (int, float, str)) else {}
    kind = outputs.get("type")
    if kind in ("picture", "log"):
        return {}
    if kind in ("detections", "classification") and isinstance(outputs.get("items"), list):
        return {name: len(outputs["items"])}
    values: dict[str, Any] = {}
    for key, value in outputs.items():
        if key != "type" or is_saved:
            # The default name of a single output, "output", adds no information.
            inner = key if name in ("", "output") and not is_saved else f"{name}.{key}"
            values.update(_numbers(value, inner, is_saved=is_saved or kind == "script"))
    return values


def numbers_of(record: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the numbers and texts of one record, as the table has them."""
    return _numbers(record["outputs"])


def images_of(record: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """Returns the images of one record by name."""
    return dict(_find_images(record["outputs"]))


def _file_name(text: str) -> str:
    return re.sub(r"[^\w.-]+", "_", text)[:60].strip(".") or "_"


def _time(record: Mapping[str, Any]) -> datetime:
    return datetime.fromtimestamp(record["captured"]["utc_ns"] / 1e9, timezone.utc)


class _ChunkBuffer(io.RawIOBase):
    """A write buffer that is drained in pieces. It is not seekable, so zipfile streams."""

    def __init__(self) -> None:
        self._pieces: list[bytes] = []
        self.size = 0

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        piece = bytes(data)
        self._pieces.append(piece)
        self.size += len(piece)
        return len(piece)

    def take(self) -> bytes:
        data = b"".join(self._pieces)
        self._pieces.clear()
        self.size = 0
        return data
