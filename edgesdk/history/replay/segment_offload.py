"""Offloads recorded video to peers in segments, working backwards from the end.

Their values are stored as if this node had computed them, so the local run finds them when it gets
there. Each segment is retried until a node has processed it. Duplicates are harmless because values
are keyed.
"""

from __future__ import annotations

import logging
import sqlite3
import threading
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.readers.geometry import TAG_PREFIX
from edgesdk.capture.readers.recordings import SELECTED_ROW
from edgesdk.capture.recording.recorder import hour_folder, video_name
from edgesdk.errors import EdgeError, HistoryError
from edgesdk.history.replay.segment_server import FillAnswer, FillRequest
from edgesdk.history.store.values import KeptValue, write_values

log = logging.getLogger(__name__)

# The warm-up after which a gate decides as it would in a continuous run.
_LEAD_NS = 10_000_000_000
_PIECE_NS = 60_000_000_000
_BUSY_SECONDS = 2.0  # until a busy peer is asked again
_MAX_FAILURES = 3  # in a row, after which a peer is no longer asked
_MAX_BYTES = 48 << 20
_THREADS_PER_NODE = 2  # one segment is transferred while the other is processed


class Piece(NamedTuple):
    """Describes a segment of a selection for one node. Rows from *lead* to *end* are requested;
    those from *first* up to *lead* warm up gates.
    """

    first: int
    lead: int
    end: int


class Helpers:
    """Distributes the frames of one camera's *selection* (a file of SELECTED_ROW) to *nodes*.

    ``ask(node, request)`` makes the call and raises EdgeError. *local_progress* returns how many
    rows this node has processed from the start. *operators* are the ids of all gates and inferences
    of *app*.
    """

    def __init__(
        self,
        folder: Path,
        selection: Path,
        app: str,
        operators: Sequence[str],
        *,
        nodes: Sequence[Any],
        ask: Callable[[Any, Any], Any],
        local_progress: Callable[[], int],
    ) -> None:
        self.frames_done = 0
        """The frames that peers have processed."""
        self._folder = folder
        self._app = app
        self._operators = list(operators)
        self._ask = ask
        self._local_progress = local_progress
        self._rows: NDArray[np.void] = np.memmap(selection, SELECTED_ROW, mode="r+")
        self._pieces = deque(_pieces(self._rows))
        self._lock = threading.Lock()
        self._stopping = threading.Event()

        for node in nodes:
            for _ in range(_THREADS_PER_NODE):
                threading.Thread(
                    target=self._serve, args=(node,), name="helper", daemon=True
                ).start()

    def close(self) -> None:
        """Stops sending requests, without waiting for those in flight."""
        self._stopping.set()

    def _serve(self, node: Any) -> None:
        failures = 0
        while failures < _MAX_FAILURES and not self._stopping.is_set():
            piece = self._next_piece()
            if piece is None:
                return

            try:
                answer = self._answer_of(node, piece)
            except (EdgeError, msgspec.ValidationError, OSError) as error:
                log.info("a peer cannot process recordings: %s", error)
                failures += 1
                self._put_back(piece)
                continue

            if answer.busy:
                self._put_back(piece)
                self._stopping.wait(_BUSY_SECONDS)
                continue
            if self._stopping.is_set():
                return

            try:
                self._store(answer)
            except (OSError, sqlite3.Error, HistoryError, IndexError) as error:
                log.warning("history: values computed by a peer were not stored: %s", error)
                return

            failures = 0
            done_row = min(piece.end, piece.lead + answer.done)
            with self._lock:
                # These frames no longer need decoding: see RecordingReader.
                self._rows["decode"][piece.lead : done_row] = False
                self.frames_done += done_row - piece.lead
            if done_row < piece.end:
                self._put_back(_piece(self._rows, done_row, piece.end))

    def _answer_of(self, node: Any, piece: Piece) -> FillAnswer:
        """Sends *piece* to *node*. Raises HistoryError if that has analysed the wrong pixels."""
        request = self._request(piece)
        answer = msgspec.convert(self._ask(node, request), FillAnswer)
        if answer.busy or answer.applies_geometry:
            return answer
        if any(TAG_PREFIX.encode() in video for video in request["files"].values()):
            raise HistoryError("it cannot rotate or widen this camera's video; upgrade it")
        return answer

    def _store(self, answer: FillAnswer) -> None:
        by_hour: dict[Path, list[KeptValue]] = {}
        for filled in answer.values:
            provenance = [answer.executions[number] for number in filled.provenance]
            content = filled.value if isinstance(filled.value, bool) else (filled.value, provenance)
            frame = filled.utc_ns, filled.incarnation, filled.sequence
            entry = KeptValue(self._folder.name, *frame, filled.operator, content)
            by_hour.setdefault(hour_folder(self._folder, filled.utc_ns), []).append(entry)

        for folder, entries in by_hour.items():
            write_values(folder, entries, live=False)

    def _next_piece(self) -> Piece | None:
        """Returns the last segment that this node will not reach soon."""
        with self._lock:
            if not self._pieces:
                return None
            piece = self._pieces.pop()
            return piece if piece.first > self._local_progress() else None

    def _put_back(self, piece: Piece) -> None:
        with self._lock:
            self._pieces.append(piece)

    def _request(self, piece: Piece) -> Any:
        rows = self._rows[piece.first : piece.end]
        files = {}
        for hour, file_ms in {(row["hour"].decode(), int(row["file_ms"])) for row in rows}:
            path = self._folder / hour / video_name(file_ms)
            files[f"{hour}/{file_ms}"] = path.read_bytes()
        if sum(map(len, files.values())) > _MAX_BYTES:
            raise HistoryError("one minute of its video exceeds the request size limit")

        decoded_rows = rows.copy()
        decoded_rows["decode"] = True
        request = FillRequest(
            self._app,
            self._folder.name,
            self._operators,
            decoded_rows.tobytes(),
            piece.lead - piece.first,
            files,
        )
        return msgspec.to_builtins(request, builtin_types=(bytes,))


def _pieces(rows: NDArray[np.void]) -> list[Piece]:
    """Cuts a selection into pieces of a minute, by whole files."""
    if not len(rows):
        return []
    file_starts_ns = rows["utc_ns"] - rows["file_us"].astype(np.int64) * 1000
    first_rows_of_files = np.flatnonzero(
        np.r_[True, np.diff(rows["file_ms"].astype(np.int64)) != 0]
    )

    pieces: list[Piece] = []
    begin = 0
    for end in [*first_rows_of_files[1:].tolist(), len(rows)]:
        if end < len(rows) and file_starts_ns[end] - file_starts_ns[begin] < _PIECE_NS:
            continue
        if rows["decode"][begin:end].any():
            pieces.append(_piece(rows, begin, end))
        begin = end
    return pieces


def _piece(rows: NDArray[np.void], begin: int, end: int) -> Piece:
    """Returns the segment of *rows* from *begin* to *end*, with the warm-up for gates."""
    since_ns = int(rows["utc_ns"][begin]) - _LEAD_NS
    return Piece(int(np.searchsorted(rows["utc_ns"][:begin], since_ns)), begin, end)
