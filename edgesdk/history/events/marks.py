"""Marks an event as wrong or as another class, by annotating several frames of its track."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Annotated, Literal, NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace

from edgesdk.errors import UsageError
from edgesdk.history.events.result_columns import columns_of
from edgesdk.history.events.summary import StoredEvent
from edgesdk.history.operation_body import BoundedName
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.frame_annotations import (
    MAX_NAME,
    Verdict,
    keep_verdict,
    read_verdicts,
    remove_verdicts,
)
from edgesdk.history.video.overlay import results_between
from edgesdk.support.time_units import MICROSECOND, MILLISECOND, SECOND

if TYPE_CHECKING:
    from edgesdk.history.events.index import EventIndex
    from edgesdk.history.events.listing import EventRow

_MAX_FRAMES = 8
_EXCERPT_NS = 15 * SECOND  # a long track is read in one excerpt per frame
_SAME_FRAME_NS = 50 * MILLISECOND  # a camera's analysed and recorded streams may differ
_WRITING_NS = 30 * SECOND  # newer video may not be on the disk yet


class EventMark(msgspec.Struct, frozen=True, kw_only=True):
    """Marks the listed event that has these fields.

    *correct_label* is its real class, or empty if it shows no object. The *verdict* ``right``
    removes the event's mark.
    """

    camera: BoundedName
    app: BoundedName
    track: Annotated[int, msgspec.Meta(ge=-(1 << 62), le=1 << 62)]
    start_us: Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
    output: BoundedName = ""
    label: BoundedName = ""
    verdict: Literal["wrong", "right"]
    correct_label: Annotated[str, msgspec.Meta(max_length=MAX_NAME)] = ""


class MarkedTrack(msgspec.Struct, frozen=True):
    """Says how many *frames* have annotations with the id *event*, and when their track lasted."""

    event: BoundedName
    frames: int
    start_us: int
    end_us: int


class _Sighting(NamedTuple):
    is_best: bool
    is_detected: bool
    score: float
    verdict: Verdict


def mark_event(archive: Archive, index: EventIndex, mark: EventMark, detector: str) -> MarkedTrack:
    """Stores *mark* on detections of the operator *detector*. Raises EdgeError and OSError."""
    event_id, track = _find_track(index, mark)
    if track is None:
        raise UsageError(
            f"no boxes of track {mark.track} are stored at that time, so it cannot be marked; "
            f"the application {mark.app[:MAX_NAME]} must return its tracks"
        )

    # A further mark uses the same boxes, and so overrides all annotations of the first.
    stored = read_verdicts(archive.verdicts(mark.camera))
    verdicts = [verdict for verdict in stored if verdict.event == event_id]
    if mark.verdict == "right":
        remove_verdicts(archive.root, mark.camera, verdicts)
        return MarkedTrack(event_id, 0, track.start_us, track.end_us)

    verdicts = verdicts or _choose_frames(archive, mark, track)
    for verdict in verdicts:
        is_right = verdict.label == mark.correct_label
        annotation = replace(
            verdict,
            camera=mark.camera,  # its folder may have been renamed
            verdict="right" if is_right else "wrong",
            correct_label="" if is_right else mark.correct_label,
            operator=detector[:MAX_NAME],
            event=event_id,
        )
        keep_verdict(archive.root, annotation)
    return MarkedTrack(event_id, len(verdicts), track.start_us, track.end_us)


def show_marks(archive: Archive, index: EventIndex, events: Sequence[EventRow]) -> None:
    """Sets ``is_wrong`` and ``correct_label`` of *events*. Raises HistoryError and OSError."""
    for camera in {event.camera for event in events}:
        verdicts = read_verdicts(archive.verdicts(camera))
        marks = {verdict.event: verdict for verdict in verdicts if verdict.verdict == "wrong"}
        marked_tracks = {event_id.partition("/")[0] for event_id in marks}

        for event in events:
            has_track = event.box and event.kind != "event"
            if event.camera == camera and has_track and str(event.track) in marked_tracks:
                event_id, track = _find_track(index, event)
                if track is not None and event_id in marks:
                    event.is_wrong = True
                    event.correct_label = marks[event_id].correct_label


def _find_track(index: EventIndex, event: EventMark | EventRow) -> tuple[str, StoredEvent | None]:
    """Returns the id of the marks on *event*, and its track if that has boxes."""
    tracks = index.tracks_at(event.camera, event.app, event.track, event.start_us)
    candidates = [track for app, track in tracks if app == event.app and track.box]
    if not candidates:
        return "", None

    # An application can have several trackers, and several applications can share one.
    track = max(
        candidates,
        key=lambda candidate: (event.output in candidate.outputs, event.label in candidate.votes),
    )
    first_app = min(app for app, other in tracks if other.box == track.box)
    event_id = f"{track.track}/{track.start_us}/{first_app}"
    if sum(other.start_us == track.start_us for other in candidates) > 1:
        event_id += f"/{track.outputs[0]}"
    return event_id[:MAX_NAME], track


def _choose_frames(archive: Archive, mark: EventMark, track: StoredEvent) -> list[Verdict]:
    """Returns the best recorded sighting in each part of *track*. Raises UsageError without any."""
    by_time: dict[int, _Sighting] = {}
    for start_ns, end_ns in _excerpts(archive, mark.camera, track):
        for sighting in _sightings(archive, mark, track, start_ns, end_ns):
            if sighting.is_best or sighting.verdict.utc_ns not in by_time:
                by_time[sighting.verdict.utc_ns] = sighting
    sightings = [by_time[utc_ns] for utc_ns in sorted(by_time)]

    is_recent = time.time_ns() - track.best_us * MICROSECOND < _WRITING_NS
    if is_recent and not any(sighting.is_best for sighting in sightings):
        raise UsageError("the video of this event is not stored yet; try again in half a minute")
    if not sightings:
        raise UsageError(
            "this event cannot be marked, because its video has expired or was not recorded; "
            f"mark a newer one, or set keep for the camera {mark.camera}"
        )

    verdicts = []
    for part in np.array_split(np.arange(len(sightings)), min(_MAX_FRAMES, len(sightings))):
        candidates = sightings[part[0] : part[-1] + 1]
        best = max(
            candidates,
            key=lambda candidate: (candidate.is_best, candidate.is_detected, candidate.score),
        )
        verdicts.append(best.verdict)
    return verdicts


def _excerpts(archive: Archive, camera: str, track: StoredEvent) -> list[tuple[int, int]]:
    """Returns the periods of *track* whose results are read."""
    start_ns = track.start_us * MICROSECOND
    end_ns = (track.end_us + 1) * MICROSECOND
    if end_ns - start_ns <= _MAX_FRAMES * _EXCERPT_NS:
        return [(start_ns, end_ns)]

    starts_ns: list[int] = []
    for first_ns, last_ns in archive.recorded(camera, start_ns, end_ns):
        starts_ns += range(first_ns, last_ns + 1, _EXCERPT_NS)
    positions = np.linspace(0, len(starts_ns) - 1, min(_MAX_FRAMES - 1, len(starts_ns)), dtype=int)
    chosen_ns = [track.best_us * MICROSECOND, *(starts_ns[position] for position in positions)]
    return [(first_ns, min(end_ns, first_ns + _EXCERPT_NS)) for first_ns in chosen_ns]


def _sightings(
    archive: Archive, mark: EventMark, track: StoredEvent, start_ns: int, end_ns: int
) -> Iterator[_Sighting]:
    """Yields the sightings of *track* in a period whose frames are recorded."""
    rows = archive.frame_rows(mark.camera, start_ns - _SAME_FRAME_NS, end_ns + _SAME_FRAME_NS)
    lines = results_between(archive.root / mark.camera, start_ns, end_ns).get(mark.app, [])
    results = columns_of(lines)
    outputs = [results.tracks[name] for name in track.outputs if name in results.tracks]
    if not outputs or not len(rows):
        return

    objects = max(outputs, key=lambda output: len(output.frame))  # the others are filtered views
    previous_score = None
    for position in np.flatnonzero(objects.track == track.track):
        frame = objects.frame[position]
        utc_us = int(results.utc_us[frame])
        score = float(objects.score[position])
        # A still object's last detection is repeated, with the same score.
        is_detected = utc_us == track.start_us or previous_score not in (None, score)
        previous_score = score

        distances_ns = abs(rows["utc_ns"] - utc_us * MICROSECOND)
        if distances_ns.min() > _SAME_FRAME_NS:
            continue

        row = rows[distances_ns.argmin()]
        size = np.maximum([results.width[frame], results.height[frame]] * 2, 1)
        verdict = Verdict(
            camera=mark.camera,
            utc_ns=int(row["utc_ns"]),
            incarnation=int(row["incarnation"]),
            sequence=int(row["sequence"]),
            verdict="wrong",
            label=objects.labels[objects.label[position]][:MAX_NAME] or "object",
            box=tuple((objects.box[position] / size).clip(0, 1).tolist()),
        )
        yield _Sighting(utc_us == track.best_us, is_detected, score, verdict)
