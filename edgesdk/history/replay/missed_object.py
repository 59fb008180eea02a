"""Reprocesses the recordings around a frame to find where an object was lost."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from edgesdk.history.store.spans import Span
from edgesdk.support.durations import format_seconds
from edgesdk.support.time_units import MICROSECOND

if TYPE_CHECKING:
    from edgesdk.graph import Application
    from edgesdk.graph.frames import FrameInfo
    from edgesdk.graph.plan import ExecutionPlan
    from edgesdk.history.replay.diagnosis import Finding
    from edgesdk.history.replay.evaluation import EvaluatedFrame
    from edgesdk.history.store.archive import Archive

# Trackers need the frames that precede the requested one.
BEFORE_NS = 20_000_000_000
AFTER_NS = 1_000_000_000
_ONWARD_NS = 6_000_000_000
# Within this time, an object is assumed not to have moved.
_SAME_PLACE_NS = 300_000_000
_EVERY_FRAME_FPS = 1000


def trace_object(
    archive: Archive,
    application: Application[Any],
    camera: str,
    utc_ns: int,
    place: tuple[float, float],
    label: str,
    run: Callable[[Span, Application[Any]], ExecutionPlan],
) -> tuple[FrameInfo, list[Finding]]:
    """Runs *application* up to *utc_ns*, including frames that were not processed live, and
    traces the object at *place*. *run* processes a span, and returns the plan that it used.
    """
    from edgesdk.capture.recording.recorder import hour_folder
    from edgesdk.history.replay.counter_findings import counter_findings, lacks_tracks
    from edgesdk.history.replay.diagnosis import Finding, explain
    from edgesdk.history.replay.evaluation import evaluate
    from edgesdk.history.results import live_end

    def evaluate_span(
        app: Application[Any], start: int, end: int
    ) -> tuple[EvaluatedFrame, ExecutionPlan]:
        plan = run(Span(archive, start, end), app)
        rows = archive.frame_rows(camera, start, end)
        return evaluate(plan, camera, archive.root / camera, rows, utc_ns), plan

    frame, plan = evaluate_span(application, utc_ns - BEFORE_NS, utc_ns + AFTER_NS)
    findings = explain(plan, frame, place, label)
    loss = next((finding for finding in findings if finding.passed is False), None)

    rows = archive.frame_rows(camera, utc_ns - BEFORE_NS, utc_ns + AFTER_NS)
    requested_ns = int(rows[abs(rows["utc_ns"] - utc_ns).argmin()]["utc_ns"])
    sampler = next((operator for operator in plan.operators if operator.kind == "sample"), None)
    distance_ns = abs(requested_ns - frame.info.capture_utc_ns)
    if loss is not None and sampler is not None and distance_ns > _SAME_PLACE_NS:
        # Sampling skipped the requested frame. Check whether the object survives in that frame.
        requested_frame, full_rate_plan = evaluate_span(
            application.at_rate(_EVERY_FRAME_FPS), requested_ns, requested_ns + 1
        )
        requested_findings = explain(full_rate_plan, requested_frame, place, label)
        if requested_findings and all(finding.passed for finding in requested_findings):
            reason = (
                "it skipped this frame, and the object is gone in the frame "
                f"{format_seconds(distance_ns / 1e9)} away"
            )
            return requested_frame.info, [Finding(sampler.name, sampler.location, False, reason)]

    if loss is None and findings:
        hour = hour_folder(archive.root / camera, frame.info.capture_utc_ns)
        outcome = live_end(hour, application.name, (frame.info.incarnation, frame.info.sequence))
        state, live_reason = outcome or ("ok", None)
        if state != "ok":
            reason = (
                f"in the live run, this frame was {state} ({live_reason or 'after its deadline'})"
            )
            findings.append(Finding("the node", application.name, False, reason))

    # Where the application has not run live, a track needs some more frames to reach a counter.
    onward_ns = utc_ns + AFTER_NS, utc_ns + _ONWARD_NS
    is_tracked = any(finding.passed and finding.operator == "track" for finding in findings)
    if is_tracked and len(archive.frame_rows(camera, *onward_ns)):
        onward_us = onward_ns[0] // MICROSECOND, onward_ns[1] // MICROSECOND
        if lacks_tracks(archive, plan, camera, onward_us):
            run(Span(archive, *onward_ns), application)
    return frame.info, findings + counter_findings(archive, plan, camera, frame.info, place)
