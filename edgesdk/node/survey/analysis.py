"""Analyses several stretches of a survey at once, on a private node that loads each model once.

Each stretch has a pipeline of its own, so its results do not depend on which others run beside it.
That node has no cluster, sinks or notifications, and its state is deleted at the end.
"""

from __future__ import annotations

import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from edgesdk.config import Config
from edgesdk.config.schema import HistoryConfig
from edgesdk.core.limits import buffer_bytes
from edgesdk.errors import Cancelled, EdgeError
from edgesdk.graph import Application, ExecutionPlan
from edgesdk.history.replay.stored_history import ReplayHistory
from edgesdk.history.store.archive import Archive
from edgesdk.inference.host import cores
from edgesdk.node.loop.private_node import private_folder
from edgesdk.node.survey.stretch_run import StretchJob, StretchRun
from edgesdk.node.survey.stretches import Stretch
from edgesdk.runtime import Node
from edgesdk.runtime.models.manager import Progress
from edgesdk.runtime.pipeline.stages import StageGraph

# It is never opened. Its kind makes the node choose and load models as for a video file.
_UNOPENED_SOURCE = "pipe:/dev/null?fps=1"
_MAX_CONCURRENT = 8  # one thread runs the trackers of all, and each decoder takes memory
_MIN_RING_FRAMES = 8
_POLL_S = 0.02
_DISPATCHER_S = 60.0


class StretchPlayer:
    """Runs *plan* on its camera in *archive*, whose model outputs it reuses.

    It stores new ones if it *keeps_values*. The *node* and the *folder* are from
    :func:`started_node`. *check_video* raises if a stretch's files cannot be read.
    """

    def __init__(
        self,
        node: Node,
        plan: ExecutionPlan,
        archive: Archive,
        folder: Path,
        check_video: Callable[[Stretch], None],
        *,
        keeps_values: bool,
    ) -> None:
        (self._camera,) = plan.cameras
        self._node = node
        self._plan = plan
        self._archive = archive
        self._folder = folder
        self._check_video = check_video
        self._keeps_values = keeps_values
        self._runs: list[StretchRun] = []
        # The node has constructed its custom operators already, and will close them.
        self._unused_graphs = [node.pipeline_manager.unopened[self._camera].graph]

    def play(
        self, jobs: Sequence[StretchJob], step: str, progress: Progress, cancel: threading.Event
    ) -> None:
        """Runs *jobs* to their end. Raises EdgeError, and Cancelled once *cancel* is set."""
        if not jobs:
            return
        limit = self._concurrent_count(jobs)
        waiting = deque(jobs)
        if limit > 1:  # so that no core is left with a long one at the end
            waiting = deque(sorted(jobs, key=lambda job: -job.length_ns))
        total_ns = sum(job.length_ns for job in jobs)
        finished_ns = 0

        def report_progress(_share: float = 0.0) -> None:
            if cancel.is_set():
                raise Cancelled("the survey was stopped")
            progress(step, (finished_ns + sum(run.done_ns for run in self._runs)) / total_ns)

        while waiting or self._runs:
            report_progress()
            feedable = [run for run in self._runs if run.wants_stored_frames]
            if waiting and len(self._runs) < limit:
                self._begin(waiting.popleft(), report_progress)
            elif feedable:
                self._node.dispatcher.call(feedable[0].feed_stored_frames, _DISPATCHER_S)
            else:
                time.sleep(_POLL_S)

            self._node.check()
            for run in list(self._runs):
                if run.error is not None:
                    raise run.error
                if run.has_ended:
                    self._finish(run)
                    finished_ns += run.job.length_ns

    def _concurrent_count(self, jobs: Sequence[StretchJob]) -> int:
        if any(one.custom and one.custom.declares_close for one in self._plan.operators):
            return 1  # such an operator may write a file of a fixed name
        frame_bytes = max(job.stretch.frame_bytes for job in jobs)
        ring_bytes = max(buffer_bytes(), _MIN_RING_FRAMES * frame_bytes)
        ring_count = shutil.disk_usage("/dev/shm").free // ring_bytes  # noqa: S108
        return max(1, min(cores(), _MAX_CONCURRENT, ring_count))

    def _begin(self, job: StretchJob, report_progress: Callable[[float], None]) -> None:
        run = StretchRun(job, self._node, self._new_graph())
        with ExitStack() as undoing:
            undoing.callback(run.close)
            history = ReplayHistory(self._archive.root, keeps_values=self._keeps_values)
            folder = self._folder / f"selection-{job.stretch.incarnation}"
            if run.prepare(self._plan, history, self._archive, folder, report_progress):
                self._check_video(job.stretch)
                run.start_decoder()
            undoing.pop_all()
        self._poll([*self._runs, run])

    def _new_graph(self) -> StageGraph:
        if self._unused_graphs:
            return self._unused_graphs.pop()
        assert self._node.plan is not None
        graph = StageGraph(self._node.plan, self._camera)
        self._node.pipeline_manager.identities.connect(graph, None)
        self._node.pipeline_manager.operators.start(graph)
        return graph

    def _poll(self, runs: list[StretchRun]) -> None:
        """Returns once the dispatcher polls only *runs*, and has ended its work on the others."""
        self._runs = runs
        feeds = [run.feed for run in runs if run.feed is not None]
        poll_only = partial(self._node.pipeline_manager.poll_only, feeds)
        self._node.dispatcher.call(poll_only, _DISPATCHER_S)

    def _finish(self, run: StretchRun) -> None:
        self._poll([other for other in self._runs if other is not run])
        operators = self._node.pipeline_manager.operators
        operators.keep([other.graph for other in self._runs])
        run.close()
        if run.error is not None:
            raise run.error
        if operators.errors:
            raise EdgeError("\n".join(operators.errors))

        faults = run.faults()
        if faults.damage:
            self._check_video(run.job.stretch)  # its card may have been pulled out
        run.end_open_stays()
        run.job.finish(faults)

    def close(self) -> None:
        """Abandons the jobs that have not ended. Their model outputs so far stay stored."""
        abandoned = self._runs
        self._node.dispatcher.post([run.abandon for run in abandoned])
        self._poll([])
        for run in abandoned:
            run.close()


@contextmanager
def started_node(
    settings: Config,
    apps: Sequence[Application[Any]],
    camera: str,
    root: Path,
    progress: Progress,
    cancel: threading.Event,
) -> Iterator[tuple[Node, Path]]:
    """Yields a node with the models of *apps*, and a temporary folder.

    It notes its choice of models in the history *root*. Of *settings*, it uses only what the models
    need. Raises EdgeError.
    """
    with ExitStack() as resources:
        folder = private_folder(resources)
        config = Config(
            node=replace(settings.node, state=str(folder)),
            emulated=settings.emulated,
            history=HistoryConfig(path=str(root)),
        )
        node = Node(apps, {camera: _UNOPENED_SOURCE}, config=config, assembled=True)
        node.pipeline_manager.opens_cameras = False
        node.start(progress, cancel)
        resources.callback(node.stop)
        yield node, folder
