"""Analyses several stretches of a survey at once, on a private node that loads each model once.

Each stretch has a pipeline of its own, so its results do not depend on which others run beside it.
That node has no cluster, sinks or notifications, and its state is deleted at the end.
"""

from __future__ import annotations

import shutil
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from edgesdk.capture import parse_source
from edgesdk.capture.status import END_OF_FILE
from edgesdk.config import CameraConfig, Config
from edgesdk.config.schema import HistoryConfig
from edgesdk.errors import Cancelled, CaptureError, EdgeError
from edgesdk.graph import Application, ExecutionPlan
from edgesdk.graph.operators.count import ZoneCount
from edgesdk.history.replay.runner import FrameSelection, new_selection
from edgesdk.history.replay.stored_history import ReplayHistory
from edgesdk.history.store.archive import Archive
from edgesdk.inference.host import cores
from edgesdk.node.loop.private_node import private_folder
from edgesdk.node.survey.stretches import Stretch
from edgesdk.runtime import Node
from edgesdk.runtime.accounting.ledger import Ledger
from edgesdk.runtime.delivery.results import FrameResult, ResultStream
from edgesdk.runtime.models.manager import Progress
from edgesdk.runtime.pipeline.camera import CameraFeed, demand_of, slots_needed
from edgesdk.runtime.pipeline.camera_pipeline import CameraPipeline, FrameHistory
from edgesdk.runtime.pipeline.stages import StageClock, StageGraph
from edgesdk.runtime.shm_cleanup import shm_name
from edgesdk.support.durations import format_count, format_time
from edgesdk.support.records import ResultRecord
from edgesdk.support.time_units import MICROSECOND

# It is never opened. Its kind makes the node choose and load models as for a video file.
_UNOPENED_SOURCE = "pipe:/dev/null?fps=1"
_DEFAULT_CAMERA = CameraConfig(uri="")
_WRITER_SLOTS = 2
_MAX_CONCURRENT = 8  # one thread runs the trackers of all, and each decoder takes memory
_POLL_S = 0.02


class StretchJob(NamedTuple):
    """Asks for the results of a *stretch* from *start_ns* on.

    *deliver* gets each in turn, and may raise OSError. *finish* gets what went wrong, at the end.
    """

    stretch: Stretch
    start_ns: int
    deliver: Callable[[ResultRecord], object] = lambda record: None
    finish: Callable[[list[str]], object] = lambda faults: None


class _Services:
    """Gives one pipeline the services of *node*, but a *history* of its own."""

    def __init__(self, node: Node, history: FrameHistory | None) -> None:
        inference = node.inference
        self.history = history
        self.name, self.heads = inference.name, inference.heads
        self.call, self.infer, self.is_loaded = inference.call, inference.infer, inference.is_loaded
        self.provenance, self.provenance_of = inference.provenance, inference.provenance_of
        self.observed = inference.observed


class _Playing:
    """Holds a *job* that has begun, with its *feed* and the *resources* that end with it."""

    feed: CameraFeed

    def __init__(self, job: StretchJob) -> None:
        self.job = job
        self.resources = ExitStack()
        self.last_record: ResultRecord | None = None
        self.faults: dict[str, None] = {}
        self.error: OSError | None = None

    def deliver(self, result: FrameResult, done: Callable[[], None]) -> None:
        record = self.last_record = result.record
        if record.state == "failed" and len(self.faults) < 3:
            self.faults[f"frames of {record.app} failed, and are not counted: {record.reason}"] = (
                None
            )
        try:
            self.job.deliver(record)
        except OSError as error:
            self.error = error
        done()

    @property
    def done_ns(self) -> int:
        return max(0, self.feed.analysed_until_ns - self.job.start_ns)

    def end_open_stays(self) -> None:
        """Delivers a record for each zone that ends its open stays, without a length."""
        graph = self.feed.pipeline.graph
        record = self.last_record
        for app, output, index in graph.named_stages() if record else ():
            zone = graph.stages[index].step
            if record and isinstance(zone, ZoneCount) and zone.stays.open_stays:
                captured = replace(record.captured, utc_ns=record.captured.utc_ns + MICROSECOND)
                outputs = {output: zone.last_measurement().to_json()}
                frame = {"sequence": record.sequence + 1, "captured": captured}
                record = replace(record, app=app, state="ok", reason=None, outputs=outputs, **frame)
                self.job.deliver(record)


class StretchPlayer:
    """Runs *plan* on *camera* of *archive*, whose model outputs it reuses, and *keeps_values*.

    The *node* and the *folder* are from :func:`started_node`.
    *check_video* raises if a stretch's files cannot be read.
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
        self._playing: list[_Playing] = []
        # The node has constructed its custom operators already, and will close them.
        self._unused_graphs = [node.pipeline_manager.unopened[self._camera].graph]

    def play(
        self, jobs: Sequence[StretchJob], step: str, progress: Progress, cancel: threading.Event
    ) -> None:
        """Runs *jobs* to their end. Raises EdgeError, and Cancelled once *cancel* is set."""
        # An operator with close() may write a file of a fixed name.
        writes_files = any(one.custom and one.custom.declares_close for one in self._plan.operators)
        limit = 1 if writes_files else min(cores(), _MAX_CONCURRENT)
        waiting = deque(jobs)
        if limit > 1:  # so that no core is left with a long one at the end
            waiting = deque(sorted(jobs, key=lambda job: job.start_ns - job.stretch.end_ns))
        total_ns = sum(job.stretch.end_ns - job.start_ns for job in jobs)
        finished_ns = 0

        while waiting or self._playing:
            if waiting and len(self._playing) < limit:
                self._begin(waiting.popleft(), cancel)
            elif cancel.wait(_POLL_S):
                raise Cancelled("the survey was stopped")
            self._node.check()
            for playing in list(self._playing):
                if playing.error is not None:
                    raise playing.error
                if playing.feed.ended:
                    self._finish(playing)
                    finished_ns += playing.job.stretch.end_ns - playing.job.start_ns
            progress(step, (finished_ns + sum(one.done_ns for one in self._playing)) / total_ns)

    def _begin(self, job: StretchJob, cancel: threading.Event) -> None:
        node, camera = self._node, self._camera
        playing = _Playing(job)
        name = f"{camera} at {format_time(job.start_ns)} ({job.stretch.incarnation})"
        with playing.resources as resources:
            history = ReplayHistory(self._archive.root, keeps_values=self._keeps_values)
            resources.enter_context(closing(history))
            file = new_selection(self._folder / str(id(playing)), self._archive, camera)
            resources.callback(shutil.rmtree, file.parent)

            def check_cancel(share: float) -> None:
                if cancel.is_set():
                    raise Cancelled("the survey was stopped")

            selection = FrameSelection(
                self._plan, camera, self._archive, history, quick=False, complete=True
            )
            bounds_ns = (
                time_ns // MICROSECOND * MICROSECOND
                for time_ns in (job.start_ns, job.stretch.end_ns)
            )
            selection.write(file, next(bounds_ns), next(bounds_ns), check_cancel)
            if history.rows[camera]["decode"].any():
                self._check_video(job.stretch)
            if job.start_ns == job.stretch.start_ns:
                history.note_restart(camera)

            pipeline = self._pipeline(playing, history)
            resources.callback(node.executor_pool.disconnect, pipeline.ports)
            source = replace(
                parse_source(f"recording:{file}"), decode=node.config.node.decode or ""
            )
            slots = slots_needed(
                pipeline, _DEFAULT_CAMERA.slots, _DEFAULT_CAMERA.queue, keeps_pixels=False
            )
            demand = demand_of(source, pipeline.graph, watched=False, full_frames=False)
            node.supervisor.add(name, source, ring=shm_name(), slots=slots, demand=demand)
            resources.callback(node.supervisor.remove, name, 0)
            max_held = slots - _WRITER_SLOTS
            playing.feed = CameraFeed(name, source, pipeline, node.supervisor, max_held=max_held)
            playing.resources = resources.pop_all()
        self._poll([*self._playing, playing])

    def _pipeline(self, playing: _Playing, history: ReplayHistory) -> CameraPipeline:
        node, camera = self._node, self._camera
        assert node.plan is not None
        if self._unused_graphs:
            graph = self._unused_graphs.pop()
        else:
            graph = StageGraph(node.plan, camera)
            node.pipeline_manager.identities.connect(graph, None)
            node.pipeline_manager.operators.start(graph)

        ledger = Ledger()
        pipeline = CameraPipeline(
            graph,
            {
                app: ResultStream(ledger.channel(app, camera), playing.deliver)
                for app in graph.deadlines_ns
            },
            node.executor_pool.connect(node.plan, graph, node.model_manager.models, node.spec),
            {
                index: StageClock(one.planned.name, one.planned.id)
                for index, one in graph.stages.items()
            },
            _Services(node, history),
            lossless=True,
            may_pause=True,
        )
        pipeline.tracking.has_assumed_rate = playing.job.stretch.parts[
            0
        ].video.file.has_assumed_rate
        return pipeline

    def _poll(self, playing: list[_Playing]) -> None:
        self._playing = playing
        feeds = [one.feed for one in playing]
        self._node.dispatcher.call(lambda: self._node.pipeline_manager.poll_only(feeds), 60.0)

    def _finish(self, playing: _Playing) -> None:
        self._poll([one for one in self._playing if one is not playing])
        operators = self._node.pipeline_manager.operators
        operators.keep([one.feed.pipeline.graph for one in self._playing])
        playing.resources.close()

        status, stretch = playing.feed.status, playing.job.stretch
        if status.failed:
            raise CaptureError(status.reason)
        if operators.errors:
            raise EdgeError("\n".join(operators.errors))
        faults = list(playing.faults)
        if status.damaged or status.reason != END_OF_FILE:
            self._check_video(stretch)  # its card may have been pulled out
            lost = format_count(status.damaged, "damaged frame")
            faults.append(f"the video from {stretch.parts[0].video.file.name} on has {lost}")
        playing.end_open_stays()
        playing.job.finish(faults)

    def close(self) -> None:
        """Abandons the jobs that have not ended. Their model outputs so far stay stored."""
        abandoned = self._playing

        def stop() -> None:
            for playing in abandoned:
                playing.job = StretchJob(playing.job.stretch, playing.job.start_ns)
                playing.feed.finish()
                playing.feed.pipeline.abandon()

        self._node.dispatcher.call(stop, 5.0)
        self._poll([])
        for playing in abandoned:
            playing.resources.close()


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
