"""Runs applications over stored values and recorded video, with the same graph as live.

Only missing values are inferred, and video is decoded only where an operator needs pixels.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture import parse_source
from edgesdk.capture.readers.recordings import VIDEO_FOLDER, frames_of, read_selection
from edgesdk.config import CameraConfig, Config
from edgesdk.core.sampling import KeyframeClock
from edgesdk.errors import UsageError
from edgesdk.graph import Application
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.replay.configured import PresentSettings
from edgesdk.history.replay.evaluation import blank_view, may_lack_crops
from edgesdk.history.replay.stored_history import ReplayHistory
from edgesdk.history.replay.updates import UpdatedValues
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.values import STORED_WITHIN_NS, ValueReader
from edgesdk.runtime import Node
from edgesdk.runtime.models.choice import compile_with_choices
from edgesdk.runtime.models.manager import Progress, no_progress
from edgesdk.runtime.pipeline.score_heads import is_rescored
from edgesdk.runtime.pipeline.stages import Stage, StageGraph
from edgesdk.runtime.pipeline.stored_values import BY_BOX, EXACT
from edgesdk.support.time_units import DAY, HOUR

# The cost of decoding and processing a frame, relative to skipping one.
_DECODING_COST = 20
# Frames this near to one with stored values were missed by a live run, or lost when it was killed.
_NEARBY_NS = STORED_WITHIN_NS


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
    present: PresentSettings | None = None,
) -> Iterator[Node]:
    """Yields a node that runs *apps* over the recordings of *cameras* from *start_ns* up to
    *end_ns*.

    Times are nanoseconds since 1970. Without *cameras*, all cameras of *archive* are used. *quick*
    processes only key frames. *complete* also processes the frames that live runs missed between
    processed ones. With the *present* settings of the recording node, its updates and rotations
    apply to the whole period, except that a quick run reuses all stored values.

    Start, await and stop it like any other node; :func:`share_done` reports its progress. Raises
    UsageError if the period has no recording, and the errors of :class:`Node`.
    """
    spans = _recorded_spans(archive, cameras, start_ns, end_ns)

    # Not in the archive: it may be read-only, and other runs may be reading it.
    scratch = tempfile.TemporaryDirectory(prefix="edgesdk-selection-")
    with scratch as folder, closing(ReplayHistory(archive.root)) as history:
        files = {camera: new_selection(Path(folder, camera), archive, camera) for camera in spans}
        uris = {camera: f"recording:{file}" for camera, file in files.items()}
        if present is not None:
            private_cameras = {
                camera: CameraConfig(uri=uri, frames="node")
                for camera, uri in uris.items()
                if camera in present.private_folders
            }
            config = msgspec.structs.replace(config or Config(), cameras=private_cameras)
        node = Node(apps, uris, config=config, out=out, history=history)
        plan = compile_with_choices(node.spec, {}, node.registry, progress, archive=archive.root)
        history.plan = plan
        if present is not None:  # all else in that state folder belongs to the running node
            node.inference.heads = present.heads

        for number, (camera, file) in enumerate(files.items()):
            if camera not in plan.cameras:
                continue
            if present is not None:
                stored = history.stored(camera)
                heads = None if quick else present.heads
                stored.follow(StageGraph(plan, camera), present.sources.get(camera), heads)

            def report_progress(share: float, cameras_done: int = number) -> None:
                progress("checking stored values", (cameras_done + share) / len(files))

            selection = FrameSelection(
                plan, camera, archive, history, quick=quick, complete=complete
            )
            selection.write(file, *spans[camera], report_progress)
        yield node


def new_selection(folder: Path, archive: Archive, camera: str) -> Path:
    """Creates *folder* with an empty selection of the frames of *camera*, and returns its file."""
    folder.mkdir()
    (folder / VIDEO_FOLDER).symlink_to((archive.root / camera).absolute())
    file = folder / "selection"
    file.touch()
    return file


def _recorded_spans(
    archive: Archive, cameras: Sequence[str], start_ns: int, end_ns: int
) -> dict[str, tuple[int, int]]:
    """Returns the recorded part of the period for each camera that has one. Raises UsageError."""
    recorded_cameras = archive.cameras()
    for camera in cameras:
        if camera not in recorded_cameras:
            camera_list = ", ".join(recorded_cameras) or "none"
            raise UsageError(
                f"camera {camera!r} has no recordings; recorded cameras: {camera_list}"
            )
    cameras = list(cameras or recorded_cameras)
    archive.check_version(cameras)

    spans = {}
    for camera in cameras:
        first_ns, last_ns = archive.bounds(camera, start_ns, end_ns)
        if first_ns < last_ns:
            spans[camera] = first_ns, last_ns
    if not spans:
        raise UsageError(f"{archive.root}: no frames were recorded in that period")
    return spans


def share_done(node: Node, peer_frames: int = 0) -> float:
    """Returns the progress of a run over recordings, from 0 to 1, with its peers' frames."""
    history = node.inference.history
    assert isinstance(history, ReplayHistory)
    frame_counts = {name: view.frames for name, view in node.snapshot().cameras.items()}

    done_work = _DECODING_COST * peer_frames
    total_work = 0
    for camera, cumulative_work in history.work.items():
        if not len(cumulative_work):
            continue
        total_work += int(cumulative_work[-1])
        if frame_count := frame_counts.get(camera, 0):
            done_work += int(cumulative_work[frame_count - 1])
    return min(1.0, done_work / max(1, total_work))


class _GateNotStored(Exception):
    """A gate lacks a stored decision, so all of its decisions must be computed again."""


class _Gates:
    """Supplies a camera's gate decisions to the pipeline.

    Without a *stored* decision, a frame passes and :attr:`was_undecided` marks it for processing;
    with *all_stored*, that raises instead. :attr:`decided` is set if a live run stored a decision.
    """

    def __init__(self, stored: ValueReader | None, *, all_stored: bool) -> None:
        self._stored = stored
        self._all_stored = all_stored
        self.was_undecided = False
        self.decided = False

    def gate(self, camera: str, operator: str, info: FrameInfo) -> bool:
        frame = (info.incarnation, info.sequence)
        decision = None
        if self._stored is not None:
            decision = self._stored.gate(operator, frame, info.capture_utc_ns)
        if decision is None and self._all_stored:
            raise _GateNotStored

        self.was_undecided = self.was_undecided or decision is None
        if decision is not None and self._stored is not None and not self.decided:
            self.decided = not self._stored.is_replayed(operator, frame, info.capture_utc_ns)
        return decision is not False


def _continue_ids(rows: NDArray[np.void], last_id: tuple[int, int]) -> tuple[int, int]:
    """Raises the incarnations of *rows* unless they follow the frame *last_id*, as where an index
    has reused ids. Returns the last id, which is an incarnation and a sequence number."""
    if not len(rows):
        return last_id

    first_id = int(rows["incarnation"][0]), int(rows["sequence"][0])
    if last_id != (0, 0) and first_id <= last_id:
        rows["incarnation"] += last_id[0] + 1 - first_id[0]
    return int(rows["incarnation"][-1]), int(rows["sequence"][-1])


def _rows_for_quick_run(rows: NDArray[np.void], values: ValueReader) -> NDArray[np.void]:
    """Returns the frames for a quick run: those already processed, and the key frames of files that
    have none.
    """
    is_processed = values.has_any_value(rows)
    file_ids = rows["utc_ns"] // HOUR * 10**7 + rows["file_ms"]  # an hour has under 10^7 ms
    is_in_unprocessed_file = ~np.isin(file_ids, file_ids[is_processed])
    selected_rows: NDArray[np.void] = rows[is_processed | (rows["key"] & is_in_unprocessed_file)]
    return selected_rows


class _RowFlags:
    """What is known of each row of a selection, as boolean arrays.

    is_needed: a stage processes the frame.
    is_undecided: a gate has no stored decision for it.
    has_live_gate: a live run stored a gate's decision for it.
    has_live_value: a live run stored a model output for it.
    lacks_values: it needs inference, and no model output is stored.
    has_doubtful_crops: only its boxes will show whether its crops are the stored ones.
    """

    def __init__(self, count: int) -> None:
        self.is_needed = np.zeros(count, np.bool_)
        self.is_undecided = np.zeros(count, np.bool_)
        self.has_live_gate = np.zeros(count, np.bool_)
        self.has_live_value = np.zeros(count, np.bool_)
        self.lacks_values = np.zeros(count, np.bool_)
        self.has_doubtful_crops = np.zeros(count, np.bool_)


class FrameSelection:
    """Selects the frames of one camera for a run over recordings, and tells its *history*."""

    def __init__(
        self,
        plan: ExecutionPlan,
        camera: str,
        archive: Archive,
        history: ReplayHistory,
        *,
        quick: bool,
        complete: bool,
    ) -> None:
        self._plan = plan
        self._camera = camera
        self._archive = archive
        self._history = history
        self._quick = quick
        self._complete = complete
        self._left_out = 0  # frames that a live run should have processed, but missed
        self._has_doubtful_crops: list[NDArray[np.bool_]] = []  # of the written rows, by day

    def write(
        self, file: Path, start_ns: int, end_ns: int, report_progress: Callable[[float], None]
    ) -> None:
        """Writes the rows (SELECTED_ROW) to *file*, with ``decode`` set where pixels are needed."""
        history, camera = self._history, self._camera
        history.gates[camera] = self._select(file, start_ns, end_ns, report_progress)
        history.left_out += self._left_out

        stored = history.stored(camera)
        rows = read_selection(parse_source(f"recording:{file}"))
        history.rows[camera] = np.asarray(rows)  # a memmap is slow to index
        stored.add_rows(history.rows[camera])
        has_doubtful_crops = np.concatenate(self._has_doubtful_crops)
        if has_doubtful_crops.any():
            may_lack = may_lack_crops(StageGraph(self._plan, camera), stored, rows)
            writable_rows = np.memmap(file, rows.dtype, mode="r+")  # *rows* show its changes
            writable_rows["decode"] |= has_doubtful_crops & may_lack
        history.work[camera] = np.cumsum(1 + _DECODING_COST * rows["decode"].astype(np.int64))

    def _select(
        self, file: Path, start_ns: int, end_ns: int, report_progress: Callable[[float], None]
    ) -> frozenset[str]:
        """Writes the rows, and returns the gates whose decisions are stored for all of them.

        A gate that missed some frames reprocesses all of them, because its decisions depend on
        earlier frames. Unless the run is complete, the last seconds of a killed live run do not
        count as missed.
        """
        with suppress(_GateNotStored):
            self._write_rows(file, start_ns, end_ns, report_progress, use_stored_gates=True)
            if self._quick:
                return frozenset()
            stages = StageGraph(self._plan, self._camera).stages.values()
            return frozenset(stage.planned.id for stage in stages if stage.planned.kind == "gate")

        self._write_rows(file, start_ns, end_ns, report_progress, use_stored_gates=False)
        return frozenset()

    def _write_rows(
        self,
        file: Path,
        start_ns: int,
        end_ns: int,
        report_progress: Callable[[float], None],
        *,
        use_stored_gates: bool,
    ) -> None:
        self._left_out = 0
        self._has_doubtful_crops.clear()
        graph = StageGraph(self._plan, self._camera)
        keyframes = KeyframeClock()
        is_exact = use_stored_gates and not self._quick
        last_id = 0, 0

        values = self._history.stored(self._camera).values
        with closing(values), file.open("wb") as out:
            gates = _Gates(
                values if use_stored_gates else None, all_stored=is_exact and self._complete
            )
            # A day at a time: a week of a camera has fifteen million frames.
            for day_ns in range(start_ns, end_ns, DAY):
                rows = self._archive.frame_rows(self._camera, day_ns, min(end_ns, day_ns + DAY))
                last_id = _continue_ids(rows, last_id)
                if self._quick:
                    rows = _rows_for_quick_run(rows, values)
                report_progress((day_ns - start_ns) / (end_ns - start_ns))

                values.remove_false_objects(rows)
                flags = _examine_rows(graph, rows, values, gates, keyframes)
                is_for_timing = rows["key"] & ~flags.is_needed & needs_all_keyframes(graph)
                if is_exact and not self._complete:
                    is_left_out = _missed_by_live_run(rows, flags)
                    self._left_out += int(is_left_out.sum())
                    flags.is_needed &= ~is_left_out
                    if is_left_out.any():  # a keyframe may be picked in place of such a frame
                        rows["decode"] |= is_for_timing
                is_selected = flags.is_needed | is_for_timing
                out.write(rows[is_selected].tobytes())
                self._has_doubtful_crops.append(flags.has_doubtful_crops[is_selected])


def _examine_rows(
    graph: StageGraph,
    rows: NDArray[np.void],
    values: UpdatedValues,
    gates: _Gates,
    keyframes: KeyframeClock,
) -> _RowFlags:
    """Runs the selectors of *graph* over *rows*, and sets ``decode`` where pixels are needed."""
    pixel_readers = {
        stage.index for stage in graph.stages.values() if stage.own and stage.takes_frames
    }
    flags = _RowFlags(len(rows))

    for number, fields in enumerate(frames_of(rows, keyframes)):
        info = FrameInfo(**fields)
        frame = info.incarnation, info.sequence
        gates.was_undecided = False
        gates.decided = False
        active, _ = graph.select(info, blank_view(graph, values, info), gates)  # type: ignore[arg-type]
        if not (active.stages or gates.was_undecided or gates.decided):
            continue  # as for most frames, which no sampler picks

        stored_stages = []
        unstored_stages = []
        for stage in active.stages:
            if stage.planned.role == "inference" and stage.index not in graph.heads:
                if _is_stored(values, stage, frame, info.capture_utc_ns):
                    stored_stages.append(stage)
                else:
                    unstored_stages.append(stage)

        reads_pixels = any(stage.index in pixel_readers for stage in active.stages)
        # Nothing is stored for a frame in which no crop was sampled.
        may_be_empty = [stage.has_sampled_crops for stage in unstored_stages]
        flags.has_doubtful_crops[number] = any(may_be_empty) or any(
            stage.crops and not values.has_live_boxes(stage, frame, info.capture_utc_ns)
            for stage in stored_stages
        )
        is_outdated = any(
            values.is_outdated(stage.planned.id, frame, info.capture_utc_ns)
            for stage in stored_stages
            if not stage.planned.exact
        )
        rows["decode"][number] = (
            gates.was_undecided or reads_pixels or is_outdated or not all(may_be_empty)
        )

        flags.is_needed[number] = gates.was_undecided or bool(active.stages)
        flags.is_undecided[number] = gates.was_undecided
        flags.has_live_gate[number] = gates.decided
        flags.lacks_values[number] = bool(unstored_stages) and not stored_stages
        # Another run over the recordings may sample them differently, or not have ended yet.
        flags.has_live_value[number] = any(
            not values.is_replayed(stage.planned.id, frame, info.capture_utc_ns)
            and not (
                stage.crops
                and values.is_replayed(stage.planned.id + BY_BOX, frame, info.capture_utc_ns)
            )
            for stage in stored_stages
        )
    return flags


def needs_all_keyframes(graph: StageGraph) -> bool:
    """Among another sampler's frames, the run must measure the same keyframe intervals as live."""
    planned = [stage.planned for stage in graph.stages.values()]
    samplers = [operator for operator in planned if operator.kind == "sample"]
    return len(samplers) > 1 and any(sampler.params.get("keyframes") for sampler in samplers)


def _missed_by_live_run(rows: NDArray[np.void], flags: _RowFlags) -> NDArray[np.bool_]:
    """Returns which rows a live run should have processed, but missed between processed ones.

    Raises _GateNotStored if a gate lacks a decision far from any stored one.
    """
    # Incarnations are spaced apart, so that frames after a restart are not neighbours of those
    # before.
    _, incarnation_rank = np.unique(rows["incarnation"], return_inverse=True)
    times_ns = rows["utc_ns"] + incarnation_rank * _NEARBY_NS
    gate_gaps_ns = _gaps(flags.has_live_gate, times_ns)
    value_gaps_ns = _gaps(flags.has_live_value, times_ns)
    if (flags.is_undecided & (gate_gaps_ns.min(axis=0) >= _NEARBY_NS)).any():
        raise _GateNotStored

    is_between_gates = gate_gaps_ns.max(axis=0) < _NEARBY_NS
    is_between_values = flags.lacks_values & (value_gaps_ns.max(axis=0) < _NEARBY_NS)
    is_missed: NDArray[np.bool_] = np.where(flags.is_undecided, is_between_gates, is_between_values)
    return is_missed & flags.is_needed


def _gaps(is_marked: NDArray[np.bool_], utc_ns: NDArray[np.int64]) -> NDArray[np.int64]:
    """Returns, in two rows, each frame's time since the last marked frame, and to the next."""
    marked_ns = np.sort(utc_ns[is_marked])
    padded_ns = np.r_[-_NEARBY_NS, marked_ns, 1 << 62]
    next_index = np.searchsorted(marked_ns, utc_ns) + 1
    return np.stack([utc_ns - padded_ns[next_index - 1], padded_ns[next_index] - utc_ns])


def _is_stored(values: ValueReader, stage: Stage, frame: tuple[int, int], utc_ns: int) -> bool:
    """Returns whether the inference *stage* can reuse a stored value. An exact application cannot
    reuse detections that a score head has changed."""
    key = stage.planned.id
    if stage.crops and values.has_value(key + BY_BOX, frame, utc_ns):
        return True
    if not stage.planned.exact or stage.planned.kind != "detect":
        return values.has_value(key, frame, utc_ns)
    stored = values.value(key, frame, utc_ns, stage.stored_count(1))
    if stored is None:
        return False
    return not is_rescored(stored.provenance) or values.has_value(key + EXACT, frame, utc_ns)
