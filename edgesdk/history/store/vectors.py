"""Stores the vectors by which a search finds the tracks that begin in one hour of a camera.

The file is a header that names the format and the model, and then rows of :data:`ROW`. Each row has
a checksum, so damage costs only the rows that it touches. All of it can be computed again.
"""

from __future__ import annotations

import os
from contextlib import suppress
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.recording.files import HOUR_MS, video_name
from edgesdk.errors import HistoryError
from edgesdk.history.store.hour_files import VECTORS_FILE, other_hour
from edgesdk.models.siglip.files import DIMENSIONS, NAME
from edgesdk.support.files import write_atomically
from edgesdk.support.locks import locked_folder
from edgesdk.support.stores import check_version
from edgesdk.support.time_units import MILLISECOND

VERSION = 1
ROW = np.dtype(
    [
        ("key", "<u8"),  # identifies the track
        ("start_us", "<i8"),
        ("label", "<u4"),  # a hash of its class
        ("state", "<u4"),
        ("video_ms", "<i4"),  # when its crop's video file begins; negative in the hour before
        ("length", "<f4"),  # of the vector
        ("vector", "i1", (DIMENSIONS,)),
        ("check", "<u4"),  # makes the sum of the row's 32-bit words _CHECKSUM
    ]
)

_TAG = b"edgesdk vectors "
_HEADER_BYTES = 64
_HEADER = (_TAG + f"{VERSION} {NAME}\n".encode()).ljust(_HEADER_BYTES, b"\0")
_CHECKSUM = 0x5EA2C4ED  # not zero, because a power cut leaves zeros

Rows = NDArray[np.void]


class RowState(IntEnum):
    """Says what a row stands for."""

    INDEXED = 1
    WITHOUT_VIDEO = 2
    COMPLETE = 3
    """As the last row: all tracks had a row when the hour's index of frames had ``key`` bytes."""


class HourVectors(NamedTuple):
    """Holds the intact *rows* of a file, and whether it has anything else."""

    rows: Rows
    is_damaged: bool = False

    def is_complete(self, frames_bytes: int) -> bool:
        if self.is_damaged or not len(self.rows):
            return False
        last_row = self.rows[-1]
        return bool(last_row["state"] == RowState.COMPLETE and last_row["key"] == frames_bytes)


def new_row(state: RowState, **fields: object) -> Rows:
    """Returns an array of one row, with its checksum."""
    rows = np.zeros(1, ROW)
    for name, value in {"state": state, **fields}.items():
        rows[name] = value
    rows["length"] = np.linalg.norm(rows["vector"].astype(np.float32))
    rows["check"] = np.uint32(_CHECKSUM) - _word_sums(rows)
    return rows


def _word_sums(rows: Rows) -> NDArray[np.uint32]:
    words = rows.view("<u4").reshape(len(rows), ROW.itemsize // 4)
    return np.asarray(words.sum(axis=1, dtype=np.uint32))


def read_vectors(folder: Path | str) -> HourVectors:
    """Reads the file in an hour's *folder*. That of another model counts as damaged.

    Raises HistoryError for a newer format, and OSError.
    """
    file = f"{folder}/{VECTORS_FILE}"
    try:
        with open(file, "rb", buffering=0) as stream:
            data = stream.readall()
    except FileNotFoundError:
        return HourVectors(np.zeros(0, ROW))

    if not _is_current(data, file):
        return HourVectors(np.zeros(0, ROW), is_damaged=bool(data))  # a full disk leaves none

    # A row that is still being appended, or was torn by a kill, is no damage.
    rows = np.frombuffer(data, ROW, (len(data) - _HEADER_BYTES) // ROW.itemsize, _HEADER_BYTES)
    is_intact = _word_sums(rows) == _CHECKSUM
    return HourVectors(rows) if is_intact.all() else HourVectors(rows[is_intact], is_damaged=True)


def _is_current(start: bytes, file: Path | str) -> bool:
    """Returns whether the *start* of a file names this format and model."""
    if start.startswith(_HEADER):
        return True
    version, _, _ = start[len(_TAG) : _HEADER_BYTES].partition(b" ")
    if start.startswith(_TAG) and version.isdigit():
        check_version(Path(file), int(version), VERSION, HistoryError)
    return False


def append_rows(folder: Path, rows: Rows) -> None:
    """Adds *rows* of :func:`new_row`, unless the video of one has been deleted meanwhile.

    Raises HistoryError for a newer format, and OSError.
    """
    file = folder / VECTORS_FILE
    with suppress(FileNotFoundError), locked_folder(folder):
        if not _has_video(folder, rows[rows["state"] == RowState.INDEXED]).all():
            return

        descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o666)
        with open(descriptor, "r+b") as stream:
            if not _is_current(stream.read(_HEADER_BYTES), file):
                stream.seek(0)
                stream.truncate()
                stream.write(_HEADER)
            torn_bytes = (stream.seek(0, os.SEEK_END) - _HEADER_BYTES) % ROW.itemsize
            stream.seek(-torn_bytes, os.SEEK_END)
            stream.write(rows.tobytes())


def drop_unusable_rows(folder: Path) -> None:
    """Keeps only the intact vectors in *folder* whose video exists. Raises OSError."""
    file = folder / VECTORS_FILE
    with suppress(FileNotFoundError), locked_folder(folder):
        try:
            rows = read_vectors(folder).rows
            rows = rows[(rows["state"] == RowState.INDEXED) & _has_video(folder, rows)]
            if len(rows):
                status = file.stat()
                write_atomically(file, _HEADER + rows.tobytes())
                with suppress(OSError):  # run as root, it must leave a file for the node
                    os.chown(file, status.st_uid, status.st_gid)
                return
        except (OSError, HistoryError):
            pass  # on a full disk, or in a newer format, all of them must go
        file.unlink()


def _has_video(folder: Path, rows: Rows) -> NDArray[np.bool_]:
    existing_ms = []
    for video_ms in set(rows["video_ms"].tolist()):
        video_folder = other_hour(folder, video_ms * MILLISECOND)
        if (video_folder / video_name(video_ms % HOUR_MS)).exists():
            existing_ms.append(video_ms)
    return np.isin(rows["video_ms"], existing_ms)
