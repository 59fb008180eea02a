"""Runs a camera's applications on recorded clips, with an update and without it.

The runs have a state folder of their own, no history and no sinks, so they change and send nothing.
"""

from __future__ import annotations

import gc
import os
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.readers.recordings import VIDEO_FOLDER
from edgesdk.config import Config, NodeConfig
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
class Rehearsal:
    """Runs *apps* on the camera whose history is in *camera_folder*, with a node's *settings*."""

    apps: Sequence[Application[Any]]
    camera_folder: Path
    settings: NodeConfig
    progress: Progress

    def compare(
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
        after = self._run(rows, heads_after, "testing with the update", max_cpu_s / 2)
        rows = _rows_up_to(rows, after)
        before = self._run(rows, heads_before, "testing without the update", max_cpu_s / 2)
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

    def _run(
        self, rows: NDArray[np.void], heads: Mapping[str, AdaptedModel], step: str, max_cpu_s: float
    ) -> list[_AppResult]:
        if not len(rows):
            return []
        gc.collect()  # the previous session must be gone before the next is loaded
        release_memory()

        camera = self.camera_folder.name
        with tempfile.TemporaryDirectory(prefix="edgesdk-rehearsal-") as folder:
            state = Path(folder)
            (state / VIDEO_FOLDER).symlink_to(self.camera_folder.absolute())
            (state / "selection").write_bytes(rows.tobytes())
            for digest, model in heads.items():
                write_heads(
                    state,
                    camera,
                    digest,
                    AdaptedModel(name=model.name, accepted=model.accepted[-1:]),
                )

            node = Node(
                [app.without_sinks() for app in self.apps],
                {camera: f"recording:{state / 'selection'}"},
                config=Config(node=msgspec.structs.replace(self.settings, state=folder)),
                out=state / "results.jsonl",
            )
            started_cpu_s = cpu_seconds(os.getpid())
            with node:
                share_done = 0.0
                while not node.wait(_POLL_S) and share_done < 1:
                    release_memory()
                    decoder_cpu_s = cpu_seconds(node.supervisor.status(camera).pid)
                    used_cpu_s = cpu_seconds(os.getpid()) + decoder_cpu_s - started_cpu_s
                    share_done = used_cpu_s / max_cpu_s
                    self.progress(
                        step, min(1, max(share_done, node.feeds[camera].frames / len(rows)))
                    )
            return msgspec.json.Decoder(_AppResult).decode_lines(
                (state / "results.jsonl").read_bytes()
            )


def _rows_up_to(rows: NDArray[np.void], results: Sequence[ResultLine]) -> NDArray[np.void]:
    """Returns *rows* up to the last frame of a run, which may have been stopped early."""
    frames = [
        (result.incarnation, result.sequence) for result in results if result.state != "dropped"
    ]
    clip, sequence = max(frames, default=(0, 0))
    is_in_last_clip = (rows["incarnation"] == clip) & (rows["sequence"] <= sequence)
    covered_rows: NDArray[np.void] = rows[(rows["incarnation"] < clip) | is_in_last_clip]
    return covered_rows
