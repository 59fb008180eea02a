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
from edgesdk.capture.recording_reader import VIDEO_FOLDER, frame_of, read_selection
from edgesdk.config import Config
from edgesdk.errors import UsageError
from edgesdk.graph import Application
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.archive import HOUR_NS, Archive
from edgesdk.history.past_history import PastHistory
from edgesdk.history.values import ValueReader
from edgesdk.runtime import Node
from edgesdk.runtime.model_choice import compile_with_choices
from edgesdk.runtime.model_manager import Progress, no_progress
from edgesdk.runtime.pipeline_stages import Stage, StageGraph
from edgesdk.runtime.score_heads import is_rescored
from edgesdk.runtime.stored_values import EXACT

# What it takes to decode a picture and look at it, when to pass one over takes 1.
_DECODED = 20
_DAY_NS = 24 * HOUR_NS
_SOON_NS = 10_000_000_000


@contextmanager
def node_of_the_past(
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
    """Gives a node that runs *apps* over what *cameras* saw from *start_ns* up to *end_ns*
    (nanoseconds since 1970); all cameras of *archive* where none are named. quick: over the key
    frames alone. complete: also over pictures that live runs did not come to, among
    others that they looked at.

    Start it, wait for its end, and stop it, as any other; :func:`share_done` tells how far it is.
    Raises UsageError where nothing is kept of that time, and what :class:`Node` raises.
    """
    known = archive.cameras()
    for camera in cameras:
        if camera not in known:
            listed = ", ".join(known) or "none"
            raise UsageError(f"camera {camera!r} has no recordings; recorded cameras: {listed}")
    chosen = list(cameras or known)
    archive.check_version(chosen)
    spans = {camera: archive.bounds(camera, start_ns, end_ns) for camera in chosen}
    there = [camera for camera, (start, end) in spans.items() if start < end]
    if not there:
        raise UsageError(f"{archive.root}: no frames were recorded in that period")
    # Not in the archive: it may be read-only, and other runs may be reading it.
    scratch = tempfile.TemporaryDirectory(prefix="edgesdk-selection-")
    with scratch as folder, closing(PastHistory(archive.root)) as history:
        files = {camera: Path(folder, camera, "selection") for camera in there}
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

            def tell(share: float, before: int = number) -> None:
                progress("checking stored values", (before + share) / len(files))

            history.gates[camera] = selection.write(file, *spans[camera], tell)
            history.left_out += selection.left_out
            rows = read_selection(parse_source(uris[camera]))
            history.rows[camera] = rows
            history.work[camera] = np.cumsum(1 + _DECODED * rows["decode"].astype(np.int64))
        yield node


def share_done(node: Node) -> float:
    """Returns how much of its work a node of the past has done, 0 to 1."""
    history = node.inference.history
    assert isinstance(history, PastHistory)
    frames = {name: view.frames for name, view in node.snapshot().cameras.items()}
    begun = [(work, frames.get(c, 0)) for c, work in history.work.items() if len(work)]
    done = sum(int(work[taken - 1]) for work, taken in begun if taken)
    return done / max(1, sum(int(work[-1]) for work, _ in begun))


class _GateNotStored(Exception):
    pass


class _Gates:
    """Answers for a camera's gates, as the pipeline asks. Without a *stored* decision a frame
    passes, and :attr:`asked` says that it has to be looked at; *all_stored*: that raises.
    :attr:`decided`: a live run stored one."""

    def __init__(self, stored: ValueReader | None, *, all_stored: bool) -> None:
        self._stored, self._all_stored = stored, all_stored
        self.asked = self.decided = False

    def gate(self, camera: str, operator: str, info: FrameInfo) -> bool:
        frame, found = (info.incarnation, info.sequence), None
        if self._stored is not None:
            found = self._stored.gate(operator, frame, info.capture_utc_ns)
        if found is None and self._all_stored:
            raise _GateNotStored
        self.asked = self.asked or found is None
        if found is not None and self._stored is not None and not self.decided:
            self.decided = not self._stored.is_replayed(operator, frame, info.capture_utc_ns)
        return found is not False


def _quick_ones(rows: NDArray[np.void], values: ValueReader) -> NDArray[np.void]:
    """Returns the pictures that a first answer takes: those that somebody has looked at, and the
    key frames of files in which there are none."""
    known = values.known(rows)
    files = rows["utc_ns"] // HOUR_NS * 10**7 + rows["file_ms"]
    keys: NDArray[np.bool_] = rows["key"] & ~np.isin(files, files[known])
    chosen: NDArray[np.void] = rows[known | keys]
    return chosen


class _Selection:
    """Chooses the pictures of one camera that a run over the past has to go through."""

    def __init__(
        self, plan: ExecutionPlan, camera: str, archive: Archive, *, quick: bool, complete: bool
    ) -> None:
        self._plan, self._camera, self._archive, self._quick = plan, camera, archive, quick
        self._complete = complete
        self.left_out = 0
        """Pictures that a live run should have looked at, and did not."""

    def write(
        self, file: Path, start_ns: int, end_ns: int, tell: Callable[[float], None]
    ) -> frozenset[str]:
        """Writes the rows (SELECTED_ROW) to *file*, with ``decode`` set where somebody has to look
        at the pixels. Returns the gates whose decisions are stored for all of them.

        A gate that did not see all of the frames looks at all of them again: what it decides
        depends on those before. Unless the run is *complete*, the last seconds of a live run that
        was killed are no reason for that.
        """
        graph = StageGraph(self._plan, self._camera)
        gates = frozenset(s.planned.id for s in graph.stages.values() if s.planned.kind == "gate")
        quick = self._quick
        for known in (True, False) if gates and not quick else (True,):
            values = ValueReader(self._archive.root / self._camera)
            self.left_out = 0
            try:
                with file.open("wb") as out:
                    graph = StageGraph(self._plan, self._camera)
                    asks = _Gates(
                        values if known else None, all_stored=known and self._complete and not quick
                    )
                    # A day at a time: a week of a camera has fifteen million pictures.
                    for begin in range(start_ns, end_ns, _DAY_NS):
                        rows = self._archive.pictures(
                            self._camera, begin, min(end_ns, begin + _DAY_NS)
                        )
                        rows = _quick_ones(rows, values) if self._quick else rows
                        tell((begin - start_ns) / (end_ns - start_ns))
                        needed = self._needed(graph, rows, values, asks, all_stored=known)
                        out.write(needed.tobytes())
            except _GateNotStored:
                continue
            finally:
                values.close()
            return gates if known and not self._quick else frozenset()
        raise AssertionError("without stored decisions a gate cannot lack one")

    def _needed(
        self,
        graph: StageGraph,
        rows: NDArray[np.void],
        values: ValueReader,
        gates: _Gates,
        *,
        all_stored: bool,
    ) -> NDArray[np.void]:
        looking = {s.index for s in graph.stages.values() if s.own and s.takes_frames}
        nothing = FrameView(np.zeros((1, 1, 3), np.uint8))
        needed, undecided, decided, missed, seen = np.zeros((5, len(rows)), np.bool_)
        for number, row in enumerate(rows):
            info = FrameInfo(**frame_of(row))
            gates.asked = gates.decided = False
            active, _ = graph.look(info, nothing, gates)  # type: ignore[arg-type]
            needed[number] = gates.asked or bool(active.stages)
            frame = info.incarnation, info.sequence
            known = {
                stage.index: _is_stored(values, stage, frame, info.capture_utc_ns)
                for stage in active.stages
                if stage.planned.role == "inference" and stage.index not in graph.heads
            }
            row["decode"] = gates.asked or any(
                stage.index in looking or not known.get(stage.index, True)
                for stage in active.stages
            )
            undecided[number], decided[number] = gates.asked, gates.decided
            missed[number] = bool(known) and not any(known.values())
            # Another run over the recordings may sample them otherwise, or not have ended yet.
            seen[number] = any(
                has
                and not values.is_replayed(graph.stages[i].planned.id, frame, info.capture_utc_ns)
                for i, has in known.items()
            )
        if all_stored and not self._complete and not self._quick:
            # Incarnations are moved apart: a restarted node says nothing of the time before.
            rank = np.unique(rows["incarnation"], return_inverse=True)[1]
            at = rows["utc_ns"] + rank * _SOON_NS
            by_gates, by_models = _gaps(decided, at), _gaps(seen, at)
            lost = np.where(undecided, by_gates, np.where(missed, by_models, _SOON_NS))
            left_out = (lost.max(axis=0) < _SOON_NS) & needed
            if (undecided & (by_gates.min(axis=0) >= _SOON_NS)).any():
                raise _GateNotStored
            self.left_out += int(left_out.sum())
            needed &= ~left_out
        return rows[needed]


def _gaps(seen: NDArray[np.bool_], utc_ns: NDArray[np.int64]) -> NDArray[np.int64]:
    """Returns, in two rows, each frame's time since the last one that was *seen*, and to the
    next."""
    times = np.r_[-_SOON_NS, np.sort(utc_ns[seen]), 1 << 62]
    after = np.searchsorted(times[1:-1], utc_ns) + 1
    return np.stack([utc_ns - times[after - 1], times[after] - utc_ns])


def _is_stored(values: ValueReader, stage: Stage, frame: tuple[int, int], utc_ns: int) -> bool:
    """Returns whether the inference *stage* can reuse a stored value. An exact application cannot
    reuse detections that a score head has changed."""
    key = stage.planned.id
    if not stage.planned.exact or stage.planned.kind != "detect":
        return values.has(key, frame, utc_ns)
    found = values.value(key, frame, utc_ns, stage.stored_count(1))
    if found is None:
        return False
    return not is_rescored(found.made_by) or values.has(key + EXACT, frame, utc_ns)
