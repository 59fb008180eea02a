"""Runs applications over stored values and recorded video, with the same graph as live.

Only missing values are inferred, and video is decoded only where an operator needs pixels.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture import parse_source
from edgesdk.capture.readers.recordings import VIDEO_FOLDER, frame_of, read_selection
from edgesdk.config import Config
from edgesdk.core.sampling import KeyframeClock
from edgesdk.errors import UsageError
from edgesdk.graph import Application
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.replay.stored_history import ReplayHistory
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.values import STORED_WITHIN_NS, ValueReader
from edgesdk.runtime import Node
from edgesdk.runtime.models.choice import compile_with_choices
from edgesdk.runtime.models.manager import Progress, no_progress
from edgesdk.runtime.pipeline.score_heads import is_rescored
from edgesdk.runtime.pipeline.stages import Stage, StageGraph
from edgesdk.runtime.pipeline.stored_values import EXACT
from edgesdk.support.time_units import DAY, HOUR

# The cost of decoding and processing a frame, relative to skipping one.
_DECODED = 20
# Frames this near to one with stored values were missed by a live run, or lost when it was killed.
_SOON_NS = STORED_WITHIN_NS


@contextmanager
def replay_node(
    archive: Archive,
    apps: Sequence[Application[Any] | str],
    cameras: Sequence[str],
    start_ns: int,
    end_ns: int,
    *,
    config: Config | None = None,
    out: Path | None = None,
    quick: bool = False,
    complete: bool = True,
    progress: Progress = no_progress,
) -> Iterator[Node]:
    """Yields a node that runs *apps* over the recordings of *cameras* from *start_ns* up to
    *end_ns*.

    Times are nanoseconds since 1970. Without *cameras*, all cameras of *archive* are used. *quick*
    processes only key frames. *complete* also processes the frames that live runs missed between
    processed ones.

    Start, await and stop it like any other node; :func:`share_done` reports its progress. Raises
    UsageError if the period has no recording, and the errors of :class:`Node`.
    """
    recorded = archive.cameras()
    for camera in cameras:
        if camera not in recorded:
            camera_list = ", ".join(recorded) or "none"
            raise UsageError(
                f"camera {camera!r} has no recordings; recorded cameras: {camera_list}"
            )
    chosen = list(cameras or recorded)
    archive.check_version(chosen)
    spans = {camera: archive.bounds(camera, start_ns, end_ns) for camera in chosen}
    with_frames = [camera for camera, (start, end) in spans.items() if start < end]
    if not with_frames:
        raise UsageError(f"{archive.root}: no frames were recorded in that period")
    # Not in the archive: it may be read-only, and other runs may be reading it.
    scratch = tempfile.TemporaryDirectory(prefix="edgesdk-selection-")
    with scratch as folder, closing(ReplayHistory(archive.root)) as history:
        files = {camera: Path(folder, camera, "selection") for camera in with_frames}
        for camera, file in files.items():
            file.parent.mkdir()
            file.with_name(VIDEO_FOLDER).symlink_to((archive.root / camera).absolute())
            file.touch()
        uris = {camera: f"recording:{file}" for camera, file in files.items()}
        node = Node(apps, uris, config=config, out=out, history=history)
        plan = compile_with_choices(node.spec, {}, node.registry, progress, archive=archive.root)
        for number, (camera, file) in enumerate(files.items()):
            if camera not in plan.cameras:
                continue
            selection = _Selection(plan, camera, archive, quick=quick, complete=complete)

            def report_progress(share: float, before: int = number) -> None:
                progress("checking stored values", (before + share) / len(files))

            history.gates[camera] = selection.write(file, *spans[camera], report_progress)
            history.left_out += selection.left_out
            rows = read_selection(parse_source(uris[camera]))
            history.rows[camera] = rows
            history.work[camera] = np.cumsum(1 + _DECODED * rows["decode"].astype(np.int64))
        yield node


def share_done(node: Node) -> float:
    """Returns the progress of a run over recordings, from 0 to 1."""
    history = node.inference.history
    assert isinstance(history, ReplayHistory)
    frames = {name: view.frames for name, view in node.snapshot().cameras.items()}
    started = [(work, frames.get(c, 0)) for c, work in history.work.items() if len(work)]
    done = sum(int(work[frames_done - 1]) for work, frames_done in started if frames_done)
    return done / max(1, sum(int(work[-1]) for work, _ in started))


class _GateNotStored(Exception):
    pass


class _Gates:
    """Supplies a camera's gate decisions to the pipeline.

    Without a *stored* decision, a frame passes and :attr:`was_undecided` marks it for processing;
    with *all_stored*, that raises instead. :attr:`decided` is set if a live run stored a decision.
    """

    def __init__(self, stored: ValueReader | None, *, all_stored: bool) -> None:
        self._stored, self._all_stored = stored, all_stored
        self.was_undecided = self.decided = False

    def gate(self, camera: str, operator: str, info: FrameInfo) -> bool:
        frame, decision = (info.incarnation, info.sequence), None
        if self._stored is not None:
            decision = self._stored.gate(operator, frame, info.capture_utc_ns)
        if decision is None and self._all_stored:
            raise _GateNotStored
        self.was_undecided = self.was_undecided or decision is None
        if decision is not None and self._stored is not None and not self.decided:
            self.decided = not self._stored.is_replayed(operator, frame, info.capture_utc_ns)
        return decision is not False


def _continue_ids(rows: NDArray[np.void], last: tuple[int, int]) -> tuple[int, int]:
    """Raises the incarnations of *rows* unless they follow the frame id *last*, as where an index
    has reused ids. Returns the last id."""
    if not len(rows):
        return last
    first = int(rows["incarnation"][0]), int(rows["sequence"][0])
    if last != (0, 0) and first <= last:
        rows["incarnation"] += last[0] + 1 - first[0]
    return int(rows["incarnation"][-1]), int(rows["sequence"][-1])


def _quick_ones(rows: NDArray[np.void], values: ValueReader) -> NDArray[np.void]:
    """Returns the frames for a quick run: those already processed, and the key frames of files that
    have none.
    """
    is_processed = values.has_any_value(rows)
    files = rows["utc_ns"] // HOUR * 10**7 + rows["file_ms"]
    keys: NDArray[np.bool_] = rows["key"] & ~np.isin(files, files[is_processed])
    chosen: NDArray[np.void] = rows[is_processed | keys]
    return chosen


class _Selection:
    """Selects the frames of one camera for a run over recordings."""

    def __init__(
        self, plan: ExecutionPlan, camera: str, archive: Archive, *, quick: bool, complete: bool
    ) -> None:
        self._plan, self._camera, self._archive, self._quick = plan, camera, archive, quick
        self._complete = complete
        self.left_out = 0
        """Frames that a live run should have processed, but missed."""

    def write(
        self, file: Path, start_ns: int, end_ns: int, report_progress: Callable[[float], None]
    ) -> frozenset[str]:
        """Writes the rows (SELECTED_ROW) to *file*, with ``decode`` set where pixels are needed.
        Returns the gates whose decisions are stored for all rows.

        A gate that missed some frames reprocesses all of them, because its decisions depend on
        earlier frames. Unless the run is *complete*, the last seconds of a killed live run do not
        count as missed.
        """
        graph = StageGraph(self._plan, self._camera)
        gates = frozenset(s.planned.id for s in graph.stages.values() if s.planned.kind == "gate")
        quick = self._quick
        for use_stored_gates in (True, False) if gates and not quick else (True,):
            values = ValueReader(self._archive.root / self._camera)
            self.left_out = 0
            try:
                with file.open("wb") as out:
                    graph, keyframes = StageGraph(self._plan, self._camera), KeyframeClock()
                    asks = _Gates(
                        values if use_stored_gates else None,
                        all_stored=use_stored_gates and self._complete and not quick,
                    )
                    last = 0, 0
                    # A day at a time: a week of a camera has fifteen million frames.
                    for begin in range(start_ns, end_ns, DAY):
                        rows = self._archive.frame_rows(
                            self._camera, begin, min(end_ns, begin + DAY)
                        )
                        last = _continue_ids(rows, last)
                        rows = _quick_ones(rows, values) if self._quick else rows
                        report_progress((begin - start_ns) / (end_ns - start_ns))
                        needed = self._rows_to_replay(
                            graph, rows, values, asks, keyframes, all_stored=use_stored_gates
                        )
                        out.write(needed.tobytes())
            except _GateNotStored:
                continue
            finally:
                values.close()
            return gates if use_stored_gates and not self._quick else frozenset()
        raise AssertionError("without stored decisions a gate cannot lack one")

    def _rows_to_replay(
        self,
        graph: StageGraph,
        rows: NDArray[np.void],
        values: ValueReader,
        gates: _Gates,
        keyframes: KeyframeClock,
        *,
        all_stored: bool,
    ) -> NDArray[np.void]:
        looking = {s.index for s in graph.stages.values() if s.own and s.takes_frames}
        blank_view = FrameView(np.zeros((1, 1, 3), np.uint8))
        needed, undecided, decided, missed, is_seen = np.zeros((5, len(rows)), np.bool_)
        for number, row in enumerate(rows):
            info = FrameInfo(**frame_of(row, keyframes))
            gates.was_undecided = gates.decided = False
            active, _ = graph.select(info, blank_view, gates)  # type: ignore[arg-type]
            needed[number] = gates.was_undecided or bool(active.stages)
            frame = info.incarnation, info.sequence
            stored_by_stage = {
                stage.index: _is_stored(values, stage, frame, info.capture_utc_ns)
                for stage in active.stages
                if stage.planned.role == "inference" and stage.index not in graph.heads
            }
            row["decode"] = gates.was_undecided or any(
                stage.index in looking or not stored_by_stage.get(stage.index, True)
                for stage in active.stages
            )
            undecided[number], decided[number] = gates.was_undecided, gates.decided
            missed[number] = bool(stored_by_stage) and not any(stored_by_stage.values())
            # Another run over the recordings may sample them differently, or not have ended yet.
            is_seen[number] = any(
                is_stored
                and not values.is_replayed(graph.stages[i].planned.id, frame, info.capture_utc_ns)
                for i, is_stored in stored_by_stage.items()
            )
        samplers = [s.planned.params for s in graph.stages.values() if s.planned.kind == "sample"]
        # Among another sampler's frames, the run must measure the same keyframe intervals.
        measures = len(samplers) > 1 and any(params.get("keyframes") for params in samplers)
        timing: NDArray[np.bool_] = rows["key"] & ~needed & measures
        if all_stored and not self._complete and not self._quick:
            # Incarnations are spaced apart, so that frames after a restart are not neighbours of
            # those before.
            rank = np.unique(rows["incarnation"], return_inverse=True)[1]
            time_ns = rows["utc_ns"] + rank * _SOON_NS
            by_gates, by_models = _gaps(decided, time_ns), _gaps(is_seen, time_ns)
            lost = np.where(undecided, by_gates, np.where(missed, by_models, _SOON_NS))
            left_out = (lost.max(axis=0) < _SOON_NS) & needed
            if (undecided & (by_gates.min(axis=0) >= _SOON_NS)).any():
                raise _GateNotStored
            self.left_out += int(left_out.sum())
            needed &= ~left_out
            rows["decode"] |= timing & left_out.any()  # it may be picked in place of one
        return np.asarray(rows[needed | timing])


def _gaps(is_seen: NDArray[np.bool_], utc_ns: NDArray[np.int64]) -> NDArray[np.int64]:
    """Returns, in two rows, each frame's time since the last one that was *is_seen*, and to the
    next."""
    times = np.r_[-_SOON_NS, np.sort(utc_ns[is_seen]), 1 << 62]
    after = np.searchsorted(times[1:-1], utc_ns) + 1
    return np.stack([utc_ns - times[after - 1], times[after] - utc_ns])


def _is_stored(values: ValueReader, stage: Stage, frame: tuple[int, int], utc_ns: int) -> bool:
    """Returns whether the inference *stage* can reuse a stored value. An exact application cannot
    reuse detections that a score head has changed."""
    key = stage.planned.id
    if not stage.planned.exact or stage.planned.kind != "detect":
        return values.has_value(key, frame, utc_ns)
    stored = values.value(key, frame, utc_ns, stage.stored_count(1))
    if stored is None:
        return False
    return not is_rescored(stored.provenance) or values.has_value(key + EXACT, frame, utc_ns)
