"""Runs the pipeline of one stretch on a node, from its video or from its stored model outputs."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace

from edgesdk.capture import parse_source
from edgesdk.capture.readers.recordings import frames_of
from edgesdk.capture.status import END_OF_FILE
from edgesdk.config import CameraConfig
from edgesdk.core.limits import buffer_bytes
from edgesdk.core.sampling import KeyframeClock
from edgesdk.errors import CaptureError
from edgesdk.graph import ExecutionPlan
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.count import ZoneCount
from edgesdk.history.replay.runner import FrameSelection, new_selection
from edgesdk.history.replay.stored_history import ReplayHistory
from edgesdk.history.store.archive import Archive
from edgesdk.node.survey.stretches import Stretch
from edgesdk.runtime import Node
from edgesdk.runtime.accounting.ledger import Ledger
from edgesdk.runtime.delivery.results import FrameResult, ResultStream
from edgesdk.runtime.pipeline.camera import CameraFeed, demand_of, slots_needed
from edgesdk.runtime.pipeline.camera_pipeline import CameraPipeline
from edgesdk.runtime.pipeline.services import LOSSLESS_OPEN, FrameHistory
from edgesdk.runtime.pipeline.stages import StageClock, StageGraph
from edgesdk.runtime.shm_cleanup import shm_name
from edgesdk.support.durations import format_count
from edgesdk.support.records import ResultRecord
from edgesdk.support.time_units import MICROSECOND

_DEFAULT_CAMERA = CameraConfig(uri="")
_WRITER_SLOTS = 2
_AMPLE_SLOTS = 32  # with these, a decoder works ahead while the detector is busy
_STORED_FRAMES_PER_TURN = 200
_MAX_FAILURES = 3  # that are told apart


class StretchFaults(NamedTuple):
    """Says why results lack frames. Another run may have no *failures*, but the *damage*."""

    failures: list[str]
    damage: str


class StretchJob(NamedTuple):
    """Asks for the results of a *stretch* from *start_ns* on. *deliver* gets each in turn on the
    dispatcher, and may raise OSError. *finish* is called once there are no more."""

    stretch: Stretch
    start_ns: int
    deliver: Callable[[ResultRecord], object] = lambda record: None
    finish: Callable[[StretchFaults], object] = lambda faults: None

    @property
    def length_ns(self) -> int:
        return self.stretch.end_ns - self.start_ns


class _Services:
    """Gives one pipeline the services of *node*, but a *history* of its own."""

    def __init__(self, node: Node, history: FrameHistory | None) -> None:
        inference = node.inference
        self.history = history
        self.name, self.heads = inference.name, inference.heads
        self.call, self.infer, self.is_loaded = inference.call, inference.infer, inference.is_loaded
        self.provenance, self.provenance_of = inference.provenance, inference.provenance_of
        self.observed = inference.observed


class StretchRun:
    """Runs *job* with *graph*, whose custom operators are constructed. Methods raise EdgeError.

    Attributes:
        feed: Reads its frames from a decoder. None if no operator needs their pixels.
        error: What has gone wrong on the dispatcher.
    """

    pipeline: CameraPipeline
    _selection: Path
    _stored_frames: Iterator[dict[str, Any]]

    def __init__(self, job: StretchJob, node: Node, graph: StageGraph) -> None:
        self.job = job
        self.graph = graph
        self.feed: CameraFeed | None = None
        self.error: Exception | None = None
        self._node = node
        self._resources = ExitStack()
        self._last_record: ResultRecord | None = None
        self._failures: dict[str, None] = {}
        self._is_fed = False

    def prepare(
        self,
        plan: ExecutionPlan,
        history: ReplayHistory,
        archive: Archive,
        folder: Path,
        report_progress: Callable[[float], None],
    ) -> bool:
        """Selects its frames in the new *folder*, and returns whether any must be decoded. It owns
        *history* from now on."""
        job, camera = self.job, self.graph.camera
        self._resources.enter_context(closing(history))
        self._selection = new_selection(folder, archive, camera)
        self._resources.callback(shutil.rmtree, folder)
        selection = FrameSelection(plan, camera, archive, history, quick=False, complete=True)
        start_us, end_us = job.start_ns // MICROSECOND, job.stretch.end_ns // MICROSECOND
        selection.write(
            self._selection, start_us * MICROSECOND, end_us * MICROSECOND, report_progress
        )
        if job.start_ns == job.stretch.start_ns:
            history.note_restart(camera)

        self.pipeline = self._new_pipeline(history)
        self._resources.callback(self._node.executor_pool.disconnect, self.pipeline.ports)
        self._stored_frames = frames_of(history.rows[camera], KeyframeClock())
        return bool(history.rows[camera]["decode"].any())

    def _new_pipeline(self, history: ReplayHistory) -> CameraPipeline:
        node, graph = self._node, self.graph
        assert node.plan is not None
        ledger = Ledger()
        streams = {
            app: ResultStream(ledger.channel(app, graph.camera), self._deliver)
            for app in graph.deadlines_ns
        }
        clocks = {
            index: StageClock(stage.planned.name, stage.planned.id)
            for index, stage in graph.stages.items()
        }
        ports = node.executor_pool.connect(node.plan, graph, node.model_manager.models, node.spec)
        services = _Services(node, history)
        pipeline = CameraPipeline(
            graph, streams, ports, clocks, services, lossless=True, may_pause=True
        )
        pipeline.tracking.has_assumed_rate = self.job.stretch.first_file.has_assumed_rate
        return pipeline

    def start_decoder(self) -> None:
        """Creates :attr:`feed`, which the dispatcher must then poll."""
        node, stretch = self._node, self.job.stretch
        name = f"{self.graph.camera} {stretch.incarnation}"
        source = parse_source(f"recording:{self._selection}")
        source = replace(source, decode=node.config.node.decode or "")
        needed = slots_needed(
            self.pipeline, _DEFAULT_CAMERA.slots, _DEFAULT_CAMERA.queue, keeps_pixels=False
        )
        ample = min(_AMPLE_SLOTS, buffer_bytes() // stretch.frame_bytes)
        slots = max(needed, ample)
        demand = demand_of(source, self.graph, watched=False, full_frames=False)
        node.supervisor.add(
            name, source, ring=shm_name(), slots=slots, demand=demand, min_slots=ample
        )
        self._resources.callback(node.supervisor.remove, name, 0)
        self.feed = CameraFeed(
            name, source, self.pipeline, node.supervisor, max_held=slots - _WRITER_SLOTS
        )

    @property
    def wants_stored_frames(self) -> bool:
        """Returns whether it has no decoder, and its pipeline has room for more frames."""
        return self.feed is None and not self._is_fed and self.pipeline.open_tasks < LOSSLESS_OPEN

    def feed_stored_frames(self) -> None:
        """Passes some frames without pixels to the pipeline. Runs on the dispatcher."""
        width, height = self.job.stretch.first_file.options.size
        view = FrameView(np.zeros((height, width, 3), np.uint8))
        try:
            for _ in range(_STORED_FRAMES_PER_TURN):
                if not self.wants_stored_frames:
                    break
                if fields := next(self._stored_frames, None):
                    self.pipeline.frame(FrameInfo(**fields), view, time.monotonic_ns())
                else:
                    self._is_fed = True
        except Exception as error:
            self.error = error

    def _deliver(self, result: FrameResult, done: Callable[[], None]) -> None:
        record = self._last_record = result.record
        if record.state == "failed" and len(self._failures) < _MAX_FAILURES:
            failure = f"frames of {record.app} failed, and are not counted: {record.reason}"
            self._failures[failure] = None
        try:
            self.job.deliver(record)
        except OSError as error:
            self.error = error
        done()

    @property
    def done_ns(self) -> int:
        record = self._last_record
        return 0 if record is None else record.captured.utc_ns - self.job.start_ns

    @property
    def has_ended(self) -> bool:
        is_fed = self._is_fed if self.feed is None else self.feed.done
        return is_fed and not self.pipeline.open_tasks

    def faults(self) -> StretchFaults:
        """Returns those of the ended run. Raises CaptureError if its decoder has failed."""
        damage = ""
        if self.feed is not None:
            status = self.feed.status
            if status.failed:
                raise CaptureError(status.reason)
            if status.damaged or status.reason != END_OF_FILE:
                frames = format_count(status.damaged, "frame")
                name = self.job.stretch.first_file.name
                damage = f"the video from {name} on is damaged, so its analysis lacks {frames}"
        return StretchFaults(list(self._failures), damage)

    def end_open_stays(self) -> None:
        """Delivers a record for each zone that ends its open stays, without a length."""
        record = self._last_record
        for app, output, index in self.graph.named_stages():
            zone = self.graph.stages[index].step
            if record is None or not isinstance(zone, ZoneCount) or not zone.stays.open_stays:
                continue
            record = replace(
                record,
                app=app,
                id=f"{record.id}/{output}",
                sequence=record.sequence + 1,
                captured=replace(record.captured, utc_ns=record.captured.utc_ns + MICROSECOND),
                state="ok",
                reason=None,
                outputs={output: zone.last_measurement().to_json()},
            )
            self.job.deliver(record)

    def abandon(self) -> None:
        """Drops its frames in flight, and delivers no more. Runs on the dispatcher."""
        self.job = StretchJob(self.job.stretch, self.job.start_ns)
        if self.feed is not None:
            self.feed.finish()
        self.pipeline.abandon()

    def close(self) -> None:
        """Stores its model outputs, and frees all else. Idempotent."""
        self._resources.close()
