"""Reads Frigate and MediaMTX recordings as if this node had recorded them.

The files stay in place. An index of links and frames is built in this node's state directory, one
hour at a time on demand, and model outputs are stored there.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np

from edgesdk.capture.recording.files import video_ms
from edgesdk.capture.recording.recorder import (
    FRAME_ROW,
    FRAMES_FILE,
    hour_folder,
    video_name,
)
from edgesdk.errors import CaptureError, UsageError
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.hour_files import read_rows
from edgesdk.history.store.mediamtx import MAX_OFFSET_NS, parse_name, start_times
from edgesdk.history.video.reader import open_video, presentation_us
from edgesdk.runtime.models.manager import Progress, no_progress
from edgesdk.support.files import write_atomically
from edgesdk.support.locks import locked_folder
from edgesdk.support.time_units import HOUR

_FRIGATE = re.compile(r"(\d{4}-\d\d-\d\d)/(\d\d)/([^/]+)/(\d\d)\.(\d\d)\.mp4")  # UTC
_MARGIN_NS = 2 * MAX_OFFSET_NS + HOUR


class _File(NamedTuple):
    camera: str
    path: Path
    begins_ns: int
    # False if it is far from the period, and its time zone was not determined.
    is_time_exact: bool = True


def index_recordings(
    root: Path, state: Path, start_ns: int, end_ns: int, progress: Progress = no_progress
) -> Archive | None:
    """Returns an archive of the recordings under *root* from *start_ns* up to *end_ns*.

    Returns None for edgesdk's own recordings and for an unknown layout. *state* is the node's state
    directory; only hours not yet indexed there are read. Raises UsageError if the period has no
    recording.
    """
    if next(Archive(root).hours(), None) is not None:
        return None
    files = sorted(_find(root, start_ns, end_ns), key=lambda file: (file.camera, file.begins_ns))
    if not files:
        return None

    name = hashlib.sha256(str(root.absolute()).encode()).hexdigest()[:16]
    archive = Archive(state / "recordings" / name)
    next_by_path = {
        recording.path: next_file
        for recording, next_file in pairwise(files)
        if recording.camera == next_file.camera
    }
    in_period = [file for file in files if start_ns - HOUR < file.begins_ns < end_ns]

    archive.root.mkdir(mode=0o700, parents=True, exist_ok=True)
    with locked_folder(archive.root):  # concurrent runs share the index
        exact_starts = {
            str(file.path.absolute()): file.begins_ns for file in files if file.is_time_exact
        }
        for hour in list(archive.hours()):
            _drop_misplaced(hour.folder, exact_starts)
            if not any(link.exists() for link in hour.folder.glob("*.mp4")):
                shutil.rmtree(hour.folder)  # its recordings have been deleted

        if not in_period:
            raise UsageError(f"{root}: no recording exists for that period")
        for number, file in enumerate(in_period):
            progress("reading the recordings' index", number / len(in_period))
            with suppress(FileNotFoundError):  # deleted meanwhile
                _index(archive.root / _safe_name(file.camera), file, next_by_path.get(file.path))
    return archive


def _find(root: Path, start_ns: int, end_ns: int) -> list[_File]:
    files = []
    near_segments = []
    for path in (*root.rglob("*.mp4"), *root.rglob("*.ts")):
        if match := _FRIGATE.fullmatch(str(path.relative_to(root))):
            day, hour, camera, minute, second = match.groups()
            with suppress(ValueError):
                start_time = datetime.fromisoformat(f"{day} {hour}:{minute}:{second}+00:00")
                files.append(_File(camera, path, int(start_time.timestamp()) * 1_000_000_000))

        elif (segment := parse_name(root, path)) is not None:
            if start_ns - _MARGIN_NS < segment.named_ns < end_ns + _MARGIN_NS:
                near_segments.append(segment)
            else:
                files.append(_File(segment.camera, path, segment.named_ns, is_time_exact=False))
    starts = zip(near_segments, start_times(near_segments), strict=True)
    return files + [_File(segment.camera, segment.path, start) for segment, start in starts]


def _drop_misplaced(folder: Path, begins: Mapping[str, int]) -> None:
    """Removes from an hour's index the files that were entered under another time zone."""
    camera = folder.parents[1]
    for link in folder.glob("*.mp4"):
        start = begins.get(os.readlink(link)) if link.is_symlink() else None
        if start is not None and link != _link(camera, start):
            rows = read_rows(folder)
            is_misplaced = rows["file_ms"] == video_ms(link.name)
            write_atomically(folder / FRAMES_FILE, rows[~is_misplaced].tobytes())
            link.unlink()


def _link(camera: Path, begins_ns: int) -> Path:
    return hour_folder(camera, begins_ns) / video_name(begins_ns % HOUR // 1_000_000)


def _safe_name(camera: str) -> str:
    return re.sub(r"[^A-Za-z0-9._-]", "-", camera)


def _index(camera: Path, file: _File, next_file: _File | None) -> None:
    """Links *file* into its hour's folder and indexes its frames, unless that is already done.

    *next_file* is the next file. Names have whole seconds, so a file may appear to overlap the next
    one; its timestamps are then compressed.
    """
    link = _link(camera, file.begins_ns)
    folder = link.parent
    file_ms = file.begins_ns % HOUR // 1_000_000
    if link.is_symlink():
        written_ns = max(
            recording.path.stat().st_mtime_ns for recording in (file, next_file or file)
        )
        if written_ns <= link.lstat().st_mtime_ns:
            return
        rows = read_rows(folder)  # it has grown since, or another one has followed
        write_atomically(folder / FRAMES_FILE, rows[rows["file_ms"] != file_ms].tobytes())
        link.unlink()

    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    try:
        with open_video(file.path) as (container, stream):
            size = stream.codec_context.width, stream.codec_context.height
            rate = float(stream.average_rate or 0)
            packets = sorted(
                (presentation_us(packet, stream), packet.is_keyframe)
                for packet in container.demux(stream)
                if packet.size and packet.pts is not None and packet.pts >= 0 and packet.time_base
            )
    except CaptureError:
        return  # being written, or damaged

    rows = np.zeros(len(packets), FRAME_ROW)
    rows["file_ms"] = file_ms
    rows["rate"] = rate
    rows["file_us"] = [presentation_time_us for presentation_time_us, _ in packets]
    rows["key"] = [is_keyframe for _, is_keyframe in packets]
    rows["width"], rows["height"] = size
    rows["incarnation"] = 1

    times_ns = rows["file_us"].astype(np.float64) * 1000
    if file.path.suffix == ".ts" and packets:
        times_ns -= times_ns[0]  # MPEG-TS timestamps continue from the previous segment
    if next_file is not None and len(packets) > 1:
        duration_ns = times_ns[-1] * len(packets) / (len(packets) - 1)
        times_ns *= min(1.0, (next_file.begins_ns - file.begins_ns) / max(duration_ns, 1.0))

    rows["utc_ns"] = file.begins_ns + times_ns.astype(np.int64)
    rows["mono_ns"] = rows["utc_ns"]
    rows["sequence"] = rows["utc_ns"] // 1000  # increasing, and the same whenever it is indexed
    with (folder / FRAMES_FILE).open("ab") as index:
        index.write(rows.tobytes())
    link.symlink_to(file.path.absolute())
