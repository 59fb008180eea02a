"""Follows a track to the lines and zones, and says why they have not counted it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime

from edgesdk.graph.counting.association import mismatch_of, path_at
from edgesdk.graph.counting.outcomes import TrackOutcome, line_outcomes, zone_outcomes
from edgesdk.graph.counting.paths import TrackPath, TrailFrame, counted_paths
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators import OPERATORS
from edgesdk.graph.plan import ExecutionPlan, PlannedOperator
from edgesdk.history.audit.comparison import NOT_ANALYSED
from edgesdk.history.counts.logs import TimeSpan
from edgesdk.history.replay.diagnosis import Finding
from edgesdk.history.replay.trails import StoredTrail
from edgesdk.history.store.archive import Archive
from edgesdk.support.time_units import MICROSECOND, SECOND

_FOLLOWED_NS = 30 * SECOND  # before and after the frame in question
_MISS_NS = 15 * SECOND  # of the tracks around a missed crossing
_PAUSE_NS = SECOND  # between a crossing and the nearest frame
_MAX_GAP = 10.0  # in sizes of a box; a path that ends further from a line is not about to cross it
_SURE_GAP = 2.0
_NO_TRACK = (
    "no track came near the line at that time: the object was not detected, or not confirmed as a "
    "track. Pause its video and click it"
)


def counter_findings(
    archive: Archive, plan: ExecutionPlan, camera: str, frame: FrameInfo, point: Sequence[float]
) -> list[Finding]:
    """Returns what each line and zone of *plan* made of the object at *point*, in fractions of the
    recorded *frame*. Raises HistoryError."""
    utc_ns = frame.capture_utc_ns
    span = (utc_ns - _FOLLOWED_NS) // MICROSECOND, (utc_ns + _FOLLOWED_NS) // MICROSECOND
    trails: dict[object, list[TrailFrame]] = {}
    findings = []
    for app, output, counter in _counters(plan, camera):
        stream = counter.inputs, counter.selectors
        if stream not in trails:
            trails[stream] = StoredTrail(archive, plan, camera, app, output).of_span(span)
        if not trails[stream]:
            continue

        paths = counted_paths(trails[stream], counter.start)
        nearest = min(trails[stream], key=lambda stored: abs(stored.info.capture_utc_ns - utc_ns))
        path, is_tracked = path_at(nearest, paths, point)
        name = f"{counter.counts} {output}"
        if path is None:
            reason = "it has no confirmed track, or a filter before the counter removes that"
            findings.append(Finding(name, counter.location, False, reason, is_counted=False))
        else:
            findings.append(_finding(name, counter, path, is_tracked=is_tracked))
    return findings


def lacks_tracks(archive: Archive, plan: ExecutionPlan, camera: str, span: TimeSpan) -> bool:
    """Returns whether a line or zone of *plan* gets no frame from the stored values of *span*."""
    for app, output, _ in _counters(plan, camera):
        if not list(StoredTrail(archive, plan, camera, app, output).replayed([span])):
            return True
    return False


def miss_reason(
    trail: StoredTrail, direction: str, utc_ns: int, counted_ns: Sequence[int] = ()
) -> str:
    """Returns why the line of *trail* has not counted a true crossing. *counted_ns* has the times
    of its counts in that *direction*, which belong to other objects. Raises HistoryError."""
    span = (utc_ns - _MISS_NS) // MICROSECOND, (utc_ns + _MISS_NS) // MICROSECOND
    frames = trail.of_span(span)
    times_ns = [frame.info.capture_utc_ns for frame in frames]
    before_ns = max((at for at in times_ns if at <= utc_ns), default=utc_ns - _MISS_NS)
    after_ns = min((at for at in times_ns if at > utc_ns), default=utc_ns + _MISS_NS)
    is_in_pause = min(utc_ns - before_ns, after_ns - utc_ns) > _PAUSE_NS
    is_outage = after_ns - before_ns >= _MISS_NS or any(
        frame.is_restart and frame.info.capture_utc_ns == after_ns for frame in frames
    )
    if is_in_pause and is_outage:
        return NOT_ANALYSED  # the counts tolerate a pause of a minute, such as a short outage
    if is_in_pause:
        return (
            f"no frame was analysed from {_clock(before_ns)} to {_clock(after_ns)}: the gate saw "
            "too little motion, or the node was restarting or overloaded"
        )

    candidates = []
    for path in counted_paths(frames, trail.counter.start):
        for outcome in _outcomes(trail.counter, path):
            is_known = any(abs(outcome.utc_ns - time_ns) < SECOND for time_ns in counted_ns)
            if outcome.direction != direction or (outcome.cause == "counted" and is_known):
                continue
            if (mismatch := mismatch_of(outcome, path, utc_ns)) is not None:
                candidates.append((mismatch, outcome, path))
    if not candidates:
        return _NO_TRACK

    _, outcome, path = min(candidates, key=lambda candidate: candidate[0])
    if outcome.cause == "counted":
        return "the present line counts it; the line was elsewhere, or frames were late then"
    text = _cause_text(outcome, path, "line")
    return text if outcome.gap <= _SURE_GAP else f"probably {text}"


def _counters(plan: ExecutionPlan, camera: str) -> Iterator[tuple[str, str, PlannedOperator]]:
    """Yields application, output and operator of each line and zone that has a total."""
    for app in plan.applications_on(camera):
        for output, index in plan.outputs[app, camera].items():
            counter = plan.operators[index]
            if counter.counts == "line" or (
                counter.is_zone and "total" in OPERATORS[counter.kind].fields
            ):
                yield app, output, counter


def _outcomes(counter: PlannedOperator, path: TrackPath) -> list[TrackOutcome]:
    params = counter.params
    if counter.counts == "line":
        outcomes = line_outcomes(path, params["line"], "", params["anchor"], params["margin"])
    else:
        outcomes = zone_outcomes(path, params["polygon"], "", params["anchor"])
    return [outcome for outcome in outcomes if outcome.gap <= _MAX_GAP]


def _finding(name: str, counter: PlannedOperator, path: TrackPath, *, is_tracked: bool) -> Finding:
    noun = str(counter.counts)
    outcomes = _outcomes(counter, path)
    counts = [outcome for outcome in outcomes if outcome.cause == "counted"]
    has_passed = bool(counts) or not outcomes or path.is_rider
    if counts:
        word = "crossed {} at {}" if noun == "line" else "entered at {1}"
        text = ", and ".join(word.format(count.direction, _clock(count.utc_ns)) for count in counts)
        text = f"its track {text}"
        if "when" in counter.params:
            text += ", which counts only if the condition was true then"
    elif path.is_rider:
        text = "it rides a vehicle, which counts in its place"
    elif outcomes:
        text = _cause_text(min(outcomes, key=lambda outcome: outcome.gap), path, noun)
    else:
        verb = "cross" if noun == "line" else "enter"
        period = f"from {_clock(path.times_ns[0])} to {_clock(path.times_ns[-1])}"
        text = f"its track does not {verb} the {noun} {period}"
    if not is_tracked:
        text = f"it has no track in this frame; if a nearby one is its own, {text}"
    return Finding(name, counter.location, has_passed, text, is_counted=bool(counts))


def _cause_text(outcome: TrackOutcome, path: TrackPath, noun: str) -> str:
    first, last = _clock(path.times_ns[0]), _clock(path.times_ns[-1])
    if outcome.cause == "began beyond" and not path.has_start:
        return (
            f"its track was already beyond the {noun} at {first}, where the examined video begins"
        )
    if outcome.cause == "ended before" and not path.has_end:
        return f"its track was not yet clear of the {noun} at {last}, where the examined video ends"
    return {
        "began beyond": f"its track began beyond the {noun}, at {first}",
        "ended before": f"its track ended before the {noun}, at {last}",
        "not confirmed": f"its track was not confirmed: it was seen in too few frames "
        f"{'on one side of' if noun == 'line' else 'inside'} the {noun}",
        "view moved": f"the view moved while its track reached the {noun}, so counting was "
        "suspended",
        "passed beside": "its track passed beside the end of the line",
    }[outcome.cause]


def _clock(utc_ns: int) -> str:
    return datetime.fromtimestamp(utc_ns / SECOND).strftime("%H:%M:%S.%f")[:-5]
