"""Analyses the videos of a survey on a private node, and counts them as a recount does.

That node has no history, cluster or notifications, and its state is deleted at the end.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, closing
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from edgesdk.capture.status import END_OF_FILE
from edgesdk.config import Config
from edgesdk.errors import CaptureError, EdgeError
from edgesdk.graph import Application
from edgesdk.graph.operators.count import ZoneCount
from edgesdk.history.counts.logs import HOUR_US
from edgesdk.history.counts.periods import ReportPeriods
from edgesdk.history.counts.report import CountReport, merge_counts
from edgesdk.history.events.result_columns import ResultLine, StoredTime
from edgesdk.history.replay.recount import logs_of
from edgesdk.node.loop.images import ImageFeeder
from edgesdk.node.loop.private_node import private_folder
from edgesdk.node.loop.video_files import PlayedVideos
from edgesdk.node.recount.report import CameraRecount, report_of
from edgesdk.node.running import start_node
from edgesdk.node.survey.videos import TOLERANCE_NS, SurveyVideo, without_gaps
from edgesdk.runtime.models.manager import Progress
from edgesdk.runtime.pipeline.stages import StageGraph
from edgesdk.support.records import encode
from edgesdk.support.time_units import MICROSECOND, SECOND


class SurveyCounter:
    """Counts *videos* with *apps*, into the counters of *recount*. Of *settings*, it uses only what
    the models need."""

    def __init__(
        self,
        settings: Config,
        apps: Sequence[Application[Any]],
        recount: CameraRecount,
        videos: Sequence[SurveyVideo],
    ) -> None:
        self._settings = settings
        self._apps = apps
        self._recount = recount
        self._videos = videos
        self._notes: list[str] = []
        self._incarnation = 0  # the time between two of them is not analysed
        self._hour_results: dict[str, list[ResultLine]] = {}  # by application

    def report(self, periods: ReportPeriods, progress: Progress) -> CountReport:
        """Analyses all videos, and returns their counts in *periods*. Raises EdgeError."""
        total_ns = sum(video.end_ns - video.start_ns for video in self._videos)
        done_ns = 0
        for stretch in without_gaps(self._videos):
            start_ns = stretch[0].start_ns
            with closing(self._records(stretch, progress)) as records:
                for utc_ns, record in records:
                    self._add(utc_ns // MICROSECOND, record)
                    progress("counting", min(1.0, (done_ns + utc_ns - start_ns) / total_ns))
            done_ns += stretch[-1].end_ns - start_ns
        for app in self._hour_results:
            self._count_hour(app)

        now_s = time.time()
        empty = merge_counts(periods, {}, {}, (), now_s, self._settings.node.speed_unit)
        report = report_of([self._recount], periods, empty, now_s)
        report.notes += dict.fromkeys(self._notes)
        report.time_zone = datetime.fromtimestamp(periods.steps[0][0]).astimezone().tzname() or ""
        return report

    def _records(
        self, stretch: Sequence[SurveyVideo], progress: Progress
    ) -> Generator[tuple[int, dict[str, Any]], None, None]:
        """Plays *stretch* as one video, and yields each result with the time of its filming."""
        camera = self._recount.camera
        with ExitStack() as resources:
            folder = private_folder(resources)
            uri, played = _open(stretch, folder, resources)
            node_settings = replace(self._settings.node, state=str(folder))
            config = Config(node=node_settings, emulated=self._settings.emulated)
            running = start_node(
                config, self._apps, {camera: uri}, standing=False, progress=progress
            )
            resources.enter_context(running)

            dated_position = -1
            offset_ns = 0  # from the node's clock to the filming of that video
            last_record = None
            for record in running.results():
                mono_ns = record["captured"]["mono_ns"]
                position = 0
                index = record["sequence"] - 1
                if played is not None:
                    played.update()
                    position = played.position_of(index)
                    index -= played.first_frame_of(position)
                if position > dated_position:
                    video = stretch[position]
                    new_offset_ns = video.start_ns + round(index * SECOND / video.fps) - mono_ns
                    # The video before it may have ended early.
                    if dated_position < 0 or new_offset_ns - offset_ns > TOLERANCE_NS:
                        self._incarnation += 1
                    dated_position, offset_ns = position, new_offset_ns
                yield mono_ns + offset_ns, record
                last_record = record

            if last_record is not None:
                graph = running.node.feeds[camera].pipeline.graph
                for record in _with_open_stays(last_record, graph):
                    yield mono_ns + offset_ns, record
            if played is not None:
                played.update()
            status = running.node.feeds[camera].status
        if status.failed:
            raise CaptureError(status.reason)
        if running.node.close_errors:
            raise EdgeError("\n".join(running.node.close_errors))
        if status.reason != END_OF_FILE:
            self._notes.append(f"the video from {stretch[0].source.location} on: {status.reason}")

    def _add(self, utc_us: int, record: dict[str, Any]) -> None:
        app = record["app"]
        if record["state"] == "failed":
            self._notes.append(f"frames of {app} failed, and are not counted: {record['reason']}")
        outputs = {}
        for name, value in (record.get("outputs") or {}).items():
            if (app, name) in self._recount.counters:
                outputs[name] = msgspec.Raw(encode(value))
        if not outputs:
            return

        results = self._hour_results.setdefault(app, [])
        if results:
            last_us = results[-1].captured.utc_ns // MICROSECOND
            utc_us = max(utc_us, last_us + 1)  # two files may overlap within the tolerance
            if utc_us // HOUR_US > last_us // HOUR_US:
                self._count_hour(app)
        frame = self._incarnation, record["sequence"], record["width"], record["height"]
        results.append(
            ResultLine(
                StoredTime(utc_us * MICROSECOND),
                *frame,
                outputs=outputs,
                counts_unreliable=bool(record.get("counts_unreliable")),
            )
        )

    def _count_hour(self, app: str) -> None:
        results = self._hour_results[app]
        hour_us = results[0].captured.utc_ns // MICROSECOND // HOUR_US * HOUR_US
        hour = hour_us, hour_us + HOUR_US
        for output, log in logs_of(results, hour, [hour]).items():
            self._recount.add(app, output, hour_us, log)
        results.clear()


def _with_open_stays(last_record: dict[str, Any], graph: StageGraph) -> Iterator[dict[str, Any]]:
    """Yields a record for each zone of *graph* that ends its open stays, without a length."""
    for app, output, index in graph.named_stages():
        zone = graph.stages[index].step
        if isinstance(zone, ZoneCount) and zone.stays.open_stays:
            value = zone.last_measurement().to_json()
            yield {**last_record, "app": app, "state": "ok", "outputs": {output: value}}


def _open(
    stretch: Sequence[SurveyVideo], folder: Path, resources: ExitStack
) -> tuple[str, PlayedVideos | None]:
    """Returns the URI that plays *stretch* and, if it has several videos, their positions."""
    first = stretch[0]
    paths = [Path(video.source.location).absolute() for video in stretch]
    if len(paths) == 1:  # this way is faster, since it decodes on several cores
        rate = f"&fps={first.source.fps:f}" if first.source.fps else ""
        return f"file:{quote(bytes(paths[0]))}?pace=fast&{first.options}{rate}", None

    feeder = ImageFeeder(paths, folder / "frames", first.fps, Path, first.source.fps)
    resources.callback(feeder.close)
    return f"{feeder.uri}&{first.options}", feeder.videos
