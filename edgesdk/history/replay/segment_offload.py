"""Offloads recorded video to peers in segments, working backwards from the end.

Their values are stored as if this node had computed them, so the local run finds them when it gets
there. It never waits for a peer: what is unfinished by then, it processes itself.
"""

from __future__ import annotations

import logging
import sqlite3
import threading
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.readers.recordings import SELECTED_ROW, file_of
from edgesdk.errors import EdgeError
from edgesdk.history.replay.segment_messages import FillAnswer, FilledValue, FillRequest
from edgesdk.history.replay.updates import UpdatedValues
from edgesdk.history.store.values import KeptValue
from edgesdk.support.time_units import SECOND

log = logging.getLogger(__name__)

# The warm-up in which a gate learns the background, and a detector finds the standing objects.
_WARM_UP_NS = 3 * SECOND
_MIN_SPLIT_NS = 4 * _WARM_UP_NS
# A single file may exceed these limits.
_MAX_SEGMENT_NS = 120 * SECOND
_MAX_SEGMENT_BYTES = 64 << 20
_MAX_SEGMENT_FILES = 16
_RETRY_SECONDS = 2.0
_MAX_FAILURES = 3  # in a row, after which a peer is no longer asked
_BUSY = "its live work left no capacity"
_SEGMENT_ERRORS = EdgeError, msgspec.ValidationError, OSError, sqlite3.Error, IndexError

SEGMENTS_PER_NODE = 2
"""One segment is transferred while the other is processed."""


class _Segment(NamedTuple):
    """The rows from *begin* up to *end* for one peer. Those from *warm_up* on prepare its gates."""

    warm_up: int
    begin: int
    end: int


class Helpers:
    """Distributes the frames of one camera's *selection* (a file of SELECTED_ROW) to *nodes*.

    ``ask(node, request)`` makes the call and raises EdgeError. *local_progress* returns how many
    rows this node has processed from the start. *operators* are the ids of all gates and inferences
    of *app*. A request has the paths of its files, which *ask* uploads.
    *open_values* returns a new reader of the camera's values, which knows its present update.
    With *keeps_decoding*, this node still decodes the frames that a peer has processed.

    Attributes:
        frames_by_node: The frames that each peer has spared this node.
        problems: Why a peer did not process its latest segment.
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
        open_values: Callable[[], UpdatedValues] | None = None,
        keeps_decoding: bool = False,
    ) -> None:
        self._keeps_decoding = keeps_decoding
        self.frames_by_node = dict.fromkeys(nodes, 0)
        self.problems: dict[Any, str] = {}
        self._max_files = dict.fromkeys(nodes, 1)  # of each peer's next segment
        self._folder = folder
        self._open_values = open_values or partial(UpdatedValues, folder)
        self._app = app
        self._operators = list(operators)
        self._ask = ask
        self._local_progress = local_progress
        self._rows: NDArray[np.void] = np.memmap(selection, SELECTED_ROW, mode="r+")
        self._unclaimed = _pending_files(self._rows)  # ranges of rows, in order
        self._lock = threading.Lock()
        self._stopping = threading.Event()

        for node in nodes:
            for _ in range(SEGMENTS_PER_NODE):
                threading.Thread(
                    target=self._serve, args=(node,), name="helper", daemon=True
                ).start()

    @property
    def frames_done(self) -> int:
        """Returns the frames that peers have processed."""
        return sum(self.frames_by_node.values())

    def close(self) -> None:
        """Stops sending requests, without waiting for those in flight."""
        self._stopping.set()

    def _serve(self, node: Any) -> None:
        failures = 0
        while failures < _MAX_FAILURES and not self._stopping.is_set():
            segment = self._claim_segment(node)
            if segment is None:
                return

            done_row = segment.begin
            try:
                answer = msgspec.convert(self._ask(node, self._request(segment)), FillAnswer)
                if self._stopping.is_set():
                    return
                self._store(answer)
            except _SEGMENT_ERRORS as error:
                log.info("a peer cannot process recordings: %s", error)
                failures += 1
                problem = str(error)
            else:
                failures = 0
                done_row = self._mark_done(node, segment, answer)
                problem = "" if answer.done else _BUSY

            with self._lock:
                self._unclaimed += _pending_files(self._rows, done_row, segment.end)
                self._unclaimed.sort()
            if not self._stopping.is_set():
                self.problems[node] = problem
            if problem:
                self._stopping.wait(_RETRY_SECONDS)

    def _mark_done(self, node: Any, segment: _Segment, answer: FillAnswer) -> int:
        """Spares the local reader the completed rows of *segment*, and returns where they end."""
        done_row = min(segment.end, segment.begin + answer.done)
        offsets = np.setdiff1d(np.arange(done_row - segment.begin), answer.skipped)
        completed = segment.begin + offsets
        with self._lock:
            ahead = completed[completed >= self._local_progress()]
            self.frames_by_node[node] += int(self._rows["decode"][ahead].sum())
            self._rows["decode"][ahead] &= self._keeps_decoding
        return done_row

    def _store(self, answer: FillAnswer) -> None:
        entries = []
        with closing(self._open_values()) as values:
            for filled in answer.values:
                provenance = [answer.executions[number] for number in filled.provenance]
                is_decision = isinstance(filled.value, bool)
                content: Any = filled.value if is_decision else (filled.value, provenance)
                frame = filled.incarnation, filled.sequence
                key = values.key_of(filled.operator, frame, filled.utc_ns)
                entries.append(KeptValue(self._folder.name, filled.utc_ns, *frame, key, content))
            values.write(entries)

    def _claim_segment(self, node: Any) -> _Segment | None:
        """Claims the last files that this node has not reached.

        Each segment costs a warm-up, so most are large. The first of *node* is small, so that a
        slow link still finishes it, and so are the last, so that all nodes finish together.
        """
        with self._lock:
            local_row = self._local_progress()
            self._unclaimed = [(begin, end) for begin, end in self._unclaimed if begin > local_row]
            if not self._unclaimed:
                return None

            node_count = len(self.frames_by_node) + 1
            fair_share = len(self._unclaimed) // (SEGMENTS_PER_NODE * node_count)
            file_count = min(fair_share, self._max_files[node])
            self._max_files[node] = _MAX_SEGMENT_FILES

            begin, end = self._claim_files(file_count) if file_count else self._claim_half_file()
            return _with_warm_up(self._rows, begin, end)

    def _claim_files(self, max_count: int) -> tuple[int, int]:
        """Claims the last file, and as many adjacent ones as fit into a segment."""
        begin, end = self._unclaimed.pop()
        size = self._file_size(begin)
        for _ in range(max_count - 1):
            file_begin, file_end = self._unclaimed[-1]
            size += self._file_size(file_begin)
            length_ns = self._rows["utc_ns"][end - 1] - self._rows["utc_ns"][file_begin]
            if file_end != begin or size > _MAX_SEGMENT_BYTES or length_ns > _MAX_SEGMENT_NS:
                break
            begin, _ = self._unclaimed.pop()
        return begin, end

    def _claim_half_file(self) -> tuple[int, int]:
        """Claims the second half of the last file, or all of a short one."""
        begin, end = self._unclaimed.pop()
        if self._rows["utc_ns"][end - 1] - self._rows["utc_ns"][begin] <= _MIN_SPLIT_NS:
            return begin, end
        middle = (begin + end) // 2
        self._unclaimed.append((begin, middle))
        return middle, end

    def _file_size(self, row: int) -> int:
        try:
            return file_of(self._folder, self._rows[row]).stat().st_size
        except OSError:  # it has expired
            return 0

    def _request(self, segment: _Segment) -> Any:
        rows = np.array(self._rows[segment.warm_up : segment.end])
        rows["decode"] = True
        lead = segment.begin - segment.warm_up
        stored = self._stored_values(rows)
        request = FillRequest(
            self._app,
            self._folder.name,
            self._operators,
            rows.tobytes(),
            lead,
            {},
            stored=stored,
            by_box=True,
        )

        body = msgspec.to_builtins(request, builtin_types=(bytes,))
        for begin, _ in _pending_files(rows):
            row = rows[begin]
            video = file_of(self._folder, row)
            name = f"{row['hour'].decode()}/{row['file_ms']}"
            body["files"][name] = video
        return body

    def _stored_values(self, rows: NDArray[np.void]) -> list[FilledValue]:
        stored = []
        frames = rows[["incarnation", "sequence", "utc_ns"]].tolist()
        with closing(self._open_values()) as reader:
            for incarnation, sequence, utc_ns in frames:
                for operator in self._operators:
                    place = (incarnation, sequence), utc_ns
                    key = reader.key_of(operator, *place)
                    value = reader.packed_value(key, *place) or reader.gate(key, *place)
                    if value is not None:
                        stored.append(FilledValue(operator, incarnation, sequence, utc_ns, value))
        return stored


def _pending_files(
    rows: NDArray[np.void], begin: int = 0, end: int | None = None
) -> list[tuple[int, int]]:
    """Returns the range of rows of each file, from *begin* to *end*, that needs decoding."""
    files = rows[begin:end][["hour", "file_ms"]]
    later_starts = begin + 1 + np.flatnonzero(files[1:] != files[:-1])
    ranges = pairwise([begin, *later_starts.tolist(), begin + len(files)])
    return [(first, stop) for first, stop in ranges if rows["decode"][first:stop].any()]


def _with_warm_up(rows: NDArray[np.void], begin: int, end: int) -> _Segment:
    """Returns the segment of *rows* from *begin* to *end*, with the warm-up for gates."""
    times_ns = rows["utc_ns"]
    first = begin
    while first and 0 <= times_ns[begin] - times_ns[first - 1] <= _WARM_UP_NS:
        first -= 1
    return _Segment(first, begin, end)
