"""``edgesdk counts --recompute``: counts recordings again, with the present lines and zones."""

from __future__ import annotations

import math
import os
import tempfile
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, TypeVar

import typer

from edgesdk.capture.recording.files import FRAMES_FILE
from edgesdk.cli.display import console, fetching, peer_lines, progress_display
from edgesdk.cli.interrupts import interrupts
from edgesdk.cli.replay import peer_shares, replay_notes, run_over
from edgesdk.config import CameraConfig, Config
from edgesdk.errors import EdgeError, ModelNotFound, UsageError
from edgesdk.graph import Application
from edgesdk.graph.place import format_user_error
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.counts.logs import SECOND_US, TimeSpan
from edgesdk.history.counts.node_counts import planned_counters
from edgesdk.history.counts.periods import report_periods
from edgesdk.history.counts.report import CountReport
from edgesdk.history.counts.silences import CounterName
from edgesdk.history.events.result_columns import ResultLine, decode_lines
from edgesdk.history.events.summary import CounterKind
from edgesdk.history.replay.configured import (
    applications_on,
    camera_folders,
    present_settings,
    recording_plan,
)
from edgesdk.history.replay.recount import (
    MIN_GAP_US,
    StoredCounting,
    hours_in,
    logs_of,
    recorded_in,
    warm_up_start,
)
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.location import history_root
from edgesdk.history.store.spans import Span
from edgesdk.history.store.values import STORED_WITHIN_NS, VALUES_FILE
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.node.recount.estimate import RecountEstimate
from edgesdk.node.recount.peer_recordings import own_names, recorded_elsewhere
from edgesdk.node.recount.report import CameraRecount, LineRecount, report_of
from edgesdk.runtime.models.manager import Progress
from edgesdk.runtime.node_spec import cache_directory, node_name
from edgesdk.support.durations import format_count, format_time
from edgesdk.support.redaction import redact
from edgesdk.support.spans import spans_without
from edgesdk.support.time_units import HOUR, MICROSECOND, MINUTE, SECOND

# The other model sees all of the video, so a gap in the configured counts would look like its gain.
_MIN_COMPARED_GAP_US = 3 * SECOND_US

_Item = TypeVar("_Item")


def recomputed_report(
    settings: Config, history: Path | None, stored: CountReport, camera: str, name: str
) -> CountReport:
    """Returns the report *stored*, computed again for one *camera* and counter *name*, or for all.

    Progress goes to stderr. Raises EdgeError.
    """
    archive = Archive(history_root(settings, history))
    return _report(settings, _Recounter(settings, archive, stored, name), stored, camera, name)


def compared_reports(
    settings: Config, history: Path | None, stored: CountReport, camera: str, name: str, model: str
) -> tuple[CountReport, CountReport]:
    """Returns the :func:`recomputed_report`, and the same with the detector *model*.

    It first prints how long that will take.
    """
    archive = Archive(history_root(settings, history))
    configured = _Recounter(settings, archive, stored, name, min_gap_us=_MIN_COMPARED_GAP_US)
    other = _Recounter(settings, archive, stored, name, model=model, now_s=configured.now_s)
    other.print_estimate(camera)
    configured.print_gaps(camera)

    # This comes first, so that a running node has time to store its latest detections.
    other_report = _report(settings, other, stored, camera, name)
    return _report(settings, configured, stored, camera, name), other_report


def recounted_lines(
    settings: Config, history: Path | None, stored: CountReport, camera: str, model: str
) -> LineRecount:
    """Counts the period of *stored* on *camera* again, with the detector *model* unless that is
    empty, and keeps each crossing. Progress goes to stderr. Raises EdgeError."""
    archive = Archive(history_root(settings, history))
    recounter = _Recounter(
        settings, archive, stored, "", model=model, min_gap_us=_MIN_COMPARED_GAP_US, is_brief=True
    )
    if model:
        recounter.print_estimate(camera)
    recount = LineRecount("", camera, "")
    folder = recounter.folders[camera]
    recounter.count_camera(recount, folder)
    for app, plan, _ in recounter.counting_applications(camera, folder):
        recount.plans[app.name] = plan
    recount.notes += dict.fromkeys(recounter.notes)
    return recount


def _report(
    settings: Config, recounter: _Recounter, stored: CountReport, camera: str, name: str
) -> CountReport:
    folders = recounter.folders
    elsewhere = recorded_elsewhere(settings, recounter.whole_span)

    recounts = []
    for recount, is_local in _cameras(settings, stored, folders):
        if camera not in ("", recount.camera):
            continue
        if is_local:
            recounter.count_camera(recount, folders[recount.camera])
        recount.counters = {
            key: kind for key, kind in recount.counters.items() if name in ("", key[1])
        }
        by_node = elsewhere.get(recount.camera, {})
        recount.elsewhere = {
            node: spans for node, spans in by_node.items() if recount.node in ("", node)
        }
        recounts.append(recount)

    if not any(recount.counters for recount in recounts):
        counter_text = f"line or zone {name!r}" if name else "line or zone"
        place = f"a camera {camera!r}" if camera else "any camera"
        raise UsageError(
            f"there is no {counter_text} on {place}; draw one on the web UI's page Live, or name "
            "the node's file with --config"
        )
    report = report_of(recounts, recounter.periods, stored, recounter.now_s)
    report.notes += dict.fromkeys(recounter.notes)
    for recount in recounts:
        entry = settings.cameras.get(recount.camera)
        if entry is not None and entry.nodes and not recount.elsewhere:
            nodes = ", ".join(entry.nodes)
            report.notes.append(
                f"{recount.camera} is shared by {nodes}; only this node's recordings were counted"
            )
    return report


def _cameras(
    settings: Config, stored: CountReport, local_cameras: Collection[str]
) -> Iterator[tuple[CameraRecount, bool]]:
    """Yields each camera of the site, and whether it is one of this node's.

    The others have their stored lines and zones, so that the report can say where to count them.
    """
    recounts: dict[tuple[str, str], CameraRecount] = {}
    for counter in stored.counters:
        recount = CameraRecount(counter.node, counter.camera, counter.title)
        recount = recounts.setdefault((counter.node, counter.camera), recount)
        recount.counters[counter.app, counter.name] = counter.kind

    own_nodes = {"", *own_names(settings)}
    for camera in local_cameras:
        if not any((node, camera) in recounts for node in own_nodes):
            entry = settings.cameras.get(camera) or CameraConfig(uri="")
            node = "" if entry.nodes else node_name(settings.node)
            recounts[node, camera] = CameraRecount(node, camera, entry.title)

    for (node, camera), recount in recounts.items():
        yield recount, node in own_nodes and camera in local_cameras


class _Recounter:
    """Counts cameras of *archive* in the periods of the report *stored*; only the counter *name*,
    unless that is empty. ``notes`` says why counts are missing or may be wrong.

    With a *model*, that replaces the detectors. Only the requested period is counted then, and if
    the recount *is_brief*.
    """

    def __init__(
        self,
        settings: Config,
        archive: Archive,
        stored: CountReport,
        name: str,
        *,
        model: str = "",
        now_s: float = 0,
        min_gap_us: int = MIN_GAP_US,
        is_brief: bool = False,
    ) -> None:
        self.folders = {own: own for own in settings.cameras} | camera_folders(settings, archive)
        archive.check_version(self.folders.values())
        self._model = model
        self._min_gap_us = min_gap_us
        self._settings = settings
        self._archive = archive
        self._name = name
        self._present = present_settings(settings, archive)
        self.notes: list[str] = []
        self.now_s = now_s or time.time()
        self.periods = report_periods(stored.query, self.now_s)

        now_us = int(self.now_s * SECOND_US)
        today, self._period, week_earlier, *_ = [
            (start_s * SECOND_US, min(end_s * SECOND_US, now_us))
            for start_s, end_s in self.periods.requested()
        ]
        self._spans = [self._period] if model or is_brief else [week_earlier, self._period, today]
        self.whole_span = week_earlier[0], now_us
        self._settled_us = now_us - STORED_WITHIN_NS // MICROSECOND

    def print_estimate(self, camera: str) -> None:
        """Obtains the model, and says how long it takes for *camera*, or for all."""
        registry = ModelRegistry(cache_directory(self._settings.node))
        with progress_display(quiet=False) as show_progress:
            card = self._obtain_model(registry, show_progress)
            show_progress(f"timing {card.name}", None)
            estimate = RecountEstimate(registry, card)
            for name, folder in self.folders.items():
                span_us = self._recorded_period(folder) if camera in ("", name) else None
                if span_us is not None:
                    for app, *_ in self.counting_applications(name, folder):
                        estimate.add(self._span(span_us), app, folder)
            duration_ns = estimate.duration_ns() if estimate.frames else 0

        if not estimate.runs:
            return  # the recount reports missing video or counters
        text = f"No frame of this period is left for {card.name} to analyse."
        if estimate.frames:
            text = (
                f"Analysing {format_count(estimate.frames, 'frame')} with {card.name} will take "
                f"about {_rough_duration(duration_ns)} on this machine, and less with peers. "
                "After Ctrl-C, the same command resumes."
            )
        console.print(text, markup=False)

    def print_gaps(self, camera: str) -> None:
        """Announces the video of *camera*, or of all, that the configured models must analyse."""
        gaps = []
        for name, folder in self.folders.items():
            if camera not in ("", name):
                continue
            for app, plan, counters in self.counting_applications(name, folder):
                gaps += self._gaps(name, folder, self._counting(app, plan, counters, folder))
        if gaps:
            console.print(
                f"In addition, the configured model must analyse {_minutes(gaps)} min of video."
            )

    def _obtain_model(self, registry: ModelRegistry, progress: Progress) -> ModelCard:
        try:
            return registry.obtain(self._model, fetching(progress)).card
        except ModelNotFound:
            if find_spec("cryptography") is None:
                raise  # without the cluster extra, there are no peers to ask
            from edgesdk.node.recount.peer_model import fetch_from_peers  # it imports the cluster

            progress("asking the peers for the model", None)
            if not fetch_from_peers(self._settings, registry, redact(self._model)):
                raise
        return registry.resolve(self._model)

    def _counting(
        self,
        app: Application[Any],
        plan: ExecutionPlan,
        counters: Iterable[CounterName],
        folder: str,
    ) -> StoredCounting:
        outputs = [output for _, output in counters]
        return StoredCounting(plan, app.name, outputs, self._archive, folder, self._present)

    def _settled_hours(self, folder: str) -> list[TimeSpan]:
        start_us, end_us = self._period
        return self._hours(folder, [(start_us, min(end_us, self._settled_us))])

    def _gaps(self, camera: str, folder: str, counting: StoredCounting) -> list[TimeSpan]:
        if counting.needs_pipeline:
            return []
        hours = _with_progress(f"checking the detections of {camera}", self._settled_hours(folder))
        return counting.gaps(hours, self._min_gap_us)

    def counting_applications(
        self, camera: str, folder: str
    ) -> Iterator[tuple[Application[Any], ExecutionPlan, dict[CounterName, CounterKind]]]:
        """Yields each application that has counters to count, with its plan and those counters."""
        for app in applications_on(self._settings, camera, folder):
            plan = recording_plan(self._settings, self._archive, [app], folder)
            all_counters = planned_counters(plan).get(folder, {})
            counters = {
                key: kind for key, kind in all_counters.items() if self._name in ("", key[1])
            }
            if counters and self._model:
                app = app._with_detector(self._model)
                plan = recording_plan(self._settings, self._archive, [app], folder)
            if counters:
                yield app, plan, counters

    def _recorded_period(self, folder: str) -> TimeSpan | None:
        """Returns the requested period with its warm-up; None if *folder* has no video of it."""
        start_us, end_us = self._period
        if not recorded_in(self._archive, folder, self._period):
            return None
        return warm_up_start(self._archive, folder, start_us), end_us

    def _span(self, span_us: TimeSpan) -> Span:
        return Span(self._archive, span_us[0] * MICROSECOND, span_us[1] * MICROSECOND)

    def count_camera(self, recount: CameraRecount, folder: str) -> None:
        """Gives *recount* the present counters of the camera in *folder*, and their counts."""
        recount.counters.clear()
        for app, plan, counters in self.counting_applications(recount.camera, folder):
            recount.counters |= counters
            counting = self._counting(app, plan, counters, folder)
            if not counting.needs_pipeline:
                if self._model:
                    self._analyse_period(recount, plan, folder)
                else:
                    self._fill_gaps(recount, plan, folder, counting)
                    self._fill_crash_gaps(recount, plan, folder, counting)
                self._apply_update(recount, plan, folder, counting)
                self._count_stored(recount, app, folder, counting)
                self.notes += counting.stored.notes(recount.camera)
            elif self._may_run(plan):
                self._count_video(recount, app, folder)

    def _analyse_period(self, recount: CameraRecount, plan: ExecutionPlan, folder: str) -> None:
        span_us = self._recorded_period(folder)
        if span_us is None:
            return
        if reason := self._try_to_run(plan, folder, [span_us], complete=False):
            raise UsageError(f"{recount.camera} cannot be counted with another model: {reason}")
        recount.reanalysed.append(self._period)

    def _fill_gaps(
        self, recount: CameraRecount, plan: ExecutionPlan, folder: str, counting: StoredCounting
    ) -> None:
        """Analyses the video of the period that lacks model outputs, as after a new model."""
        gaps = self._gaps(recount.camera, folder, counting)
        if not gaps or not self._may_run(plan):
            return

        console.print(
            f"{recount.camera}: {_minutes(gaps)} min of video have no detections for the present "
            "settings, and are analysed now"
        )
        for span in _extents(self._settled_hours(folder), gaps):
            self._run(list(plan.applications.values()), folder, span)
        recount.reanalysed += gaps

    def _fill_crash_gaps(
        self, recount: CameraRecount, plan: ExecutionPlan, folder: str, counting: StoredCounting
    ) -> None:
        """Analyses the last seconds before each crash again, and notes where that fails."""
        for hour in self._hours(folder, self._spans):
            gaps = counting.crash_gaps(hour, self._settled_us)
            if not gaps:
                continue
            reason = self._try_to_run(plan, folder, gaps, complete=True)
            if reason:
                self.notes.append(
                    f"{recount.camera} lacks some seconds {_period_text(gaps)}, because the node "
                    f"ended before it had stored their detections: {reason}"
                )

    def _apply_update(
        self, recount: CameraRecount, plan: ExecutionPlan, folder: str, counting: StoredCounting
    ) -> None:
        """Replaces the detections from the time of another update, and notes where that fails."""
        if not counting.stored.values.has_updates:
            return
        spans = [span for _, span in self._hours_with_warm_up(folder, self._spans)]
        outdated = []
        for span in _with_progress(f"applying the update of {recount.camera}", spans):
            counting.apply_update(span)
            outdated += counting.outdated(span)
        if not outdated:
            return

        console.print(
            f"{recount.camera}: {_minutes(outdated)} min of video have detections from before the "
            "last update or its undoing, and are analysed now"
        )
        reason = self._try_to_run(plan, folder, _extents(spans, outdated), complete=False)
        if remaining := [part for span in spans for part in counting.outdated(span)]:
            reason = reason or "the video is damaged, or the disk is full"
            self.notes.append(
                f"{recount.camera} is counted without its present update "
                f"{_period_text(remaining)}: {reason}"
            )

    def _count_stored(
        self, recount: CameraRecount, app: Application[Any], folder: str, counting: StoredCounting
    ) -> None:
        hours = self._hours_with_warm_up(folder, self._spans)
        for hour, span in _with_progress(f"counting {recount.camera}", hours):
            try:
                results = list(counting.results(span))
            except EdgeError:
                raise
            except Exception as error:  # of a custom operator
                raise UsageError(f"application {app.name}: {format_user_error(error)}") from error
            self._add(recount, app, folder, hour, results)

    def _count_video(self, recount: CameraRecount, app: Application[Any], folder: str) -> None:
        notes: list[str] = []
        for hour in self._hours(folder, [self._period]):
            span = warm_up_start(self._archive, folder, hour[0]), hour[1]
            with tempfile.NamedTemporaryFile(prefix="edgesdk-", suffix=".jsonl") as out:
                notes = self._run([app], folder, span, Path(out.name)) or notes
                self._add(recount, app, folder, hour, decode_lines(out))
        recount.reanalysed.append(self._period)
        self.notes += notes  # the latest ones cover the earlier hours too

    def _add(
        self,
        recount: CameraRecount,
        app: Application[Any],
        folder: str,
        hour: TimeSpan,
        results: Iterable[ResultLine],
    ) -> None:
        for output, log in logs_of(results, hour, recorded_in(self._archive, folder, hour)).items():
            if self._name in ("", output):
                recount.add(app.name, output, hour[0], log)

    def _hours(self, folder: str, spans: Sequence[TimeSpan]) -> list[TimeSpan]:
        """Returns the hours of *spans* that may have frames. Video files can outlast their hour,
        small frames can precede it, and a client's lists need no video."""
        indexed = set()
        for hour in self._archive.hours(folder):
            if any((hour.folder / name).exists() for name in (FRAMES_FILE, VALUES_FILE)):
                indexed |= {hour.begins_ns // HOUR + step for step in (-1, 0, 1)}
        return [span for span in hours_in(spans) if span[0] * MICROSECOND // HOUR in indexed]

    def _hours_with_warm_up(
        self, folder: str, spans: Sequence[TimeSpan]
    ) -> list[tuple[TimeSpan, TimeSpan]]:
        """Returns each of :meth:`_hours`, with the span that continues the tracks up to its end."""
        hours = []
        tracked_until_us = 0
        for hour in self._hours(folder, spans):
            start_us = hour[0]
            if tracked_until_us < start_us:
                start_us = max(tracked_until_us, warm_up_start(self._archive, folder, start_us))
            hours.append((hour, (start_us, hour[1])))
            tracked_until_us = hour[1]
        return hours

    def _may_run(self, plan: ExecutionPlan) -> bool:
        """Returns whether *plan* may run beside its live instance, and notes why if not."""
        if reason := _obstacle(plan):
            camera = next(iter(plan.cameras))
            self.notes.append(f"the video of {camera} was not analysed, because {reason}")
        return not reason

    def _try_to_run(
        self, plan: ExecutionPlan, folder: str, spans: Sequence[TimeSpan], *, complete: bool
    ) -> str:
        """Runs *plan* over *spans*. Returns why that is impossible, as without a runtime."""
        if not os.access(self._archive.root / folder, os.W_OK):
            return "the history cannot be written"
        if reason := _obstacle(plan):
            return reason
        try:
            for span in spans:
                self._run(list(plan.applications.values()), folder, span, complete=complete)
        except EdgeError as error:
            return str(error)
        return ""

    def _run(
        self,
        apps: Sequence[Application[Any]],
        folder: str,
        span_us: TimeSpan,
        out: Path | None = None,
        *,
        complete: bool = True,
    ) -> list[str]:
        """Runs *apps* over the video of *span_us*, and returns the notes of that run."""
        if not recorded_in(self._archive, folder, span_us):
            return []
        span = self._span(span_us)
        with interrupts:
            node = run_over(span, apps, [folder], out=out, complete=complete, config=self._settings)
        if node is None or interrupts.requested.is_set():
            raise typer.Exit(130)
        for line in peer_lines(peer_shares(node)):
            console.print(line, markup=False)
        return replay_notes(node)


def _obstacle(plan: ExecutionPlan) -> str:
    """Returns why *plan* must not run beside its live instance; empty if it may."""
    for planned in plan.operators:
        if planned.custom is not None and planned.custom.declares_close:
            return (
                f"{planned.name} has close() and could overwrite its live files; "
                "use edgesdk run --from"
            )
    return ""


def _extents(hours: Iterable[TimeSpan], gaps: Sequence[TimeSpan]) -> list[TimeSpan]:
    """Returns, for each of *hours* with any *gaps*, the span from its first to its last."""
    extents = []
    for hour in hours:
        if parts := spans_without([hour], spans_without([hour], gaps)):
            extents.append((parts[0][0], parts[-1][1]))
    return extents


def _minutes(spans: Iterable[TimeSpan]) -> int:
    return math.ceil(sum(end_us - start_us for start_us, end_us in spans) / (60 * SECOND_US))


def _rough_duration(duration_ns: int) -> str:
    for unit, unit_ns in (("hours", HOUR), ("minutes", MINUTE)):
        if duration_ns >= 2 * unit_ns:
            return f"{round(duration_ns / unit_ns)} {unit}"
    return f"{max(2, round(duration_ns / SECOND))} seconds"


def _period_text(spans: Sequence[TimeSpan]) -> str:
    first = format_time(spans[0][0] * MICROSECOND)
    last = format_time(spans[-1][1] * MICROSECOND)
    return f"between {first} and {last}"


def _with_progress(step: str, hours: Sequence[_Item]) -> Iterator[_Item]:
    with progress_display(quiet=False) as show_progress:
        for number, hour in enumerate(hours):
            show_progress(step, number / len(hours))
            yield hour
