"""Runs a camera's applications on recorded clips, with an update and without it.

The runs have a state folder of their own, no history and no sinks, so they change and send nothing.
"""

from __future__ import annotations

import gc
import os
import shutil
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.readers.recordings import VIDEO_FOLDER
from edgesdk.config import Config, NodeConfig, state_directory
from edgesdk.core.heap import release_memory
from edgesdk.graph import Application
from edgesdk.history.corrections.changes import EventChanges
from edgesdk.history.events.result_columns import ResultLine, columns_of
from edgesdk.inference.host import cpu_seconds
from edgesdk.runtime import Node
from edgesdk.runtime.models.manager import Progress
from edgesdk.runtime.pipeline.score_heads import AdaptedModel, write_heads
from edgesdk.support.time_units import SECOND

_POLL_S = 0.5


class _AppResult(ResultLine, gc=False):
    app: str = ""


@dataclass(frozen=True)
class UpdateComparison:
    """Runs *apps* on the camera whose history is in *camera_folder*, with a node's *settings*.

    Only one may run per node at a time.
    """

    apps: Sequence[Application[Any]]
    camera_folder: Path
    settings: NodeConfig
    progress: Progress

    def run(
        self,
        changes: EventChanges,
        rows: NDArray[np.void],
        heads_before: Mapping[str, AdaptedModel],
        heads_after: Mapping[str, AdaptedModel],
        max_cpu_s: float,
    ) -> None:
        """Adds to *changes* what differs in the frames *rows*, or in as many as *max_cpu_s* allows.

        The heads are by card digest. Raises the errors of :class:`Node`.
        """
        after = self._results(rows, heads_after, "testing with the update", max_cpu_s / 2)
        rows = _rows_up_to(rows, after)
        before = self._results(rows, heads_before, "testing without the update", max_cpu_s / 2)
        rows = _rows_up_to(rows, before)

        frames = set(rows[["incarnation", "sequence"]].tolist())
        runs_by_clip: dict[tuple[str, int], list[list[ResultLine]]] = defaultdict(lambda: [[], []])
        for run, results in enumerate((before, after)):
            for result in results:
                if result.state == "failed":
                    changes.failure = result.reason or result.state
                if (result.incarnation, result.sequence) in frames:
                    runs_by_clip[result.app, result.incarnation][run].append(result)

        for clip_before, clip_after in runs_by_clip.values():
            changes.add(columns_of(clip_before), columns_of(clip_after))
        for clip in {clip for _, clip in runs_by_clip}:
            changes.seconds += float(np.ptp(rows["utc_ns"][rows["incarnation"] == clip])) / SECOND

    def _results(
        self, rows: NDArray[np.void], heads: Mapping[str, AdaptedModel], step: str, max_cpu_s: float
    ) -> list[_AppResult]:
        if not len(rows) or not self.apps:
            return []
        gc.collect()  # the previous session must be gone before the next is loaded
        release_memory()

        camera = self.camera_folder.name
        with _scratch_folder(state_directory(self.settings)) as state:
            (state / VIDEO_FOLDER).symlink_to(self.camera_folder.absolute())
            (state / "selection").write_bytes(rows.tobytes())
            for digest, model in heads.items():
                without_trial = AdaptedModel(name=model.name, accepted=model.accepted[-1:])
                write_heads(state, camera, digest, without_trial)

            node = Node(
                [app.without_sinks() for app in self.apps],
                {camera: f"recording:{state / 'selection'}"},
                config=Config(node=msgspec.structs.replace(self.settings, state=str(state))),
                out=state / "results.jsonl",
            )
            self._play(node, len(rows), step, max_cpu_s)
            lines = (state / "results.jsonl").read_bytes()
        return msgspec.json.Decoder(_AppResult).decode_lines(lines)

    def _play(self, node: Node, frame_count: int, step: str, max_cpu_s: float) -> None:
        """Runs *node* until its frames end, or it has used *max_cpu_s* with its decoder."""
        camera = self.camera_folder.name
        started_cpu_s = cpu_seconds(os.getpid())
        share_of_time = 0.0
        with node:
            while not node.wait(_POLL_S) and share_of_time < 1:
                release_memory()
                cpu_s = cpu_seconds(os.getpid()) + cpu_seconds(node.supervisor.status(camera).pid)
                share_of_time = (cpu_s - started_cpu_s) / max_cpu_s
                share_of_frames = node.feeds[camera].frames / frame_count
                self.progress(step, min(1, max(share_of_time, share_of_frames)))


@contextmanager
def _scratch_folder(node_state: Path) -> Iterator[Path]:
    """Yields an empty folder. It is always the same, so that killed runs cannot pile up results."""
    folder = (node_state / "learning.tmp").absolute()
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700, parents=True)
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _rows_up_to(rows: NDArray[np.void], results: Sequence[ResultLine]) -> NDArray[np.void]:
    """Returns *rows* up to the last frame of a run, which may have been stopped early."""
    frames = [
        (result.incarnation, result.sequence) for result in results if result.state != "dropped"
    ]
    clip, sequence = max(frames, default=(0, 0))
    is_in_last_clip = (rows["incarnation"] == clip) & (rows["sequence"] <= sequence)
    covered_rows: NDArray[np.void] = rows[(rows["incarnation"] < clip) | is_in_last_clip]
    return covered_rows
