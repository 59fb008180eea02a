"""Chooses the recorded video on which an update is tested."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from itertools import chain, zip_longest

import numpy as np
from numpy.typing import NDArray

from edgesdk.capture.readers.recordings import SELECTED_ROW
from edgesdk.errors import HistoryError
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.frame_annotations import Verdict
from edgesdk.history.store.spans import Span
from edgesdk.history.store.values import ValueReader
from edgesdk.models.postprocess.boxes import overlaps
from edgesdk.support.spans import spans_without
from edgesdk.support.time_units import MICROSECOND, SECOND

_TOTAL_NS = 300 * SECOND
_CLIP_NS = 20 * SECOND
_MIN_CLIP_NS = 3 * SECOND
_LEAD_NS = 4 * SECOND  # before an event: for a keyframe, and for the tracker to start
_MARK_MARGIN_NS = SECOND
_MAX_EVENTS = 200
_ACTIVITY_SPAN_NS = 600 * SECOND  # on either side of a mark
_BUSY_FRAMES_APART_NS = SECOND

_Period = tuple[int, int]


def held_out_frames(
    span: Span, camera: str, marks: Sequence[Verdict], detector_id: str
) -> NDArray[np.void]:
    """Returns the rows (SELECTED_ROW) of clips that show no marked moment.

    The most telling clips come first, since a slow machine tests only those. Each has the next
    incarnation, from 1 on, so that it is tracked by itself. *marks* is not empty, newest first.
    """
    archive = span.archive
    unused_periods = archive.recorded(camera, span.start_ns, span.end_ns)
    for mark in marks:
        if mark.verdict != "right":
            unused_periods = _without(
                unused_periods, mark.utc_ns - _MARK_MARGIN_NS, mark.utc_ns + _MARK_MARGIN_NS
            )

    # Removed objects show among the events, and added ones where something moved.
    in_turns = zip_longest(
        *_event_times(span, camera, marks), _busy_times(archive, camera, marks[0], detector_id)
    )
    moments = filter(None, chain.from_iterable(in_turns))

    clips = [np.zeros(0, SELECTED_ROW)]
    chosen_ns = 0
    while unused_periods and chosen_ns < _TOTAL_NS:
        newest_start_ns, newest_end_ns = unused_periods[-1]
        moment_ns = next(moments, max(newest_start_ns, newest_end_ns - _CLIP_NS + _LEAD_NS))
        period = _clip_around(moment_ns, unused_periods)
        if period is None:
            continue

        unused_periods = _without(unused_periods, *period)
        chosen_ns += period[1] - period[0]
        rows = _from_keyframe(archive.frame_rows(camera, *period))
        rows["incarnation"] = len(clips)
        rows["decode"] = True
        clips.append(rows)
    return np.concatenate(clips)


def _clip_around(moment_ns: int, periods: Sequence[_Period]) -> _Period | None:
    for start_ns, end_ns in periods:
        if start_ns <= moment_ns <= end_ns:
            first_ns = max(start_ns, moment_ns - _LEAD_NS)
            return first_ns, min(end_ns, first_ns + _CLIP_NS)
    return None


def _without(periods: list[_Period], cut_start_ns: int, cut_end_ns: int) -> list[_Period]:
    """Returns the parts of *periods* outside a cut that are long enough for a clip."""
    parts = spans_without(periods, [(cut_start_ns, cut_end_ns)])
    return [(start_ns, end_ns) for start_ns, end_ns in parts if end_ns - start_ns >= _MIN_CLIP_NS]


def _from_keyframe(rows: NDArray[np.void]) -> NDArray[np.void]:
    """Returns the first incarnation of *rows*, from an early keyframe if it has one. The reader
    then decodes no frames before them."""
    if not len(rows):
        return rows
    rows = rows[rows["incarnation"] == rows["incarnation"][0]]
    is_early_keyframe = rows["key"] & (rows["utc_ns"] < rows["utc_ns"][0] + _LEAD_NS)
    return np.asarray(rows[is_early_keyframe.argmax() :])


def _event_times(span: Span, camera: str, marks: Sequence[Verdict]) -> tuple[list[int], list[int]]:
    """Returns when the latest events began: those at a marked place, and the others."""
    # Imported late, because only a command that tests an update needs the index.
    from edgesdk.history.events.index import EventIndex
    from edgesdk.history.events.listing import LATEST_US, EventQuery

    query = EventQuery(
        start_us=span.start_ns // MICROSECOND,
        end_us=min(LATEST_US, span.end_ns // MICROSECOND),
        limit=_MAX_EVENTS,
    )
    marked_boxes = np.array([mark.box for mark in marks])

    at_marks: list[int] = []
    elsewhere: list[int] = []
    with suppress(HistoryError):  # the newest video serves too
        index = EventIndex(span.archive)
        for event in index.search(query, [camera], node="").events:
            iou, _ = overlaps(np.array(event.box or (0, 0, 0, 0)), marked_boxes)
            times = at_marks if iou.any() else elsewhere
            times.append(event.start_us * MICROSECOND)
    return at_marks, elsewhere


def _busy_times(archive: Archive, camera: str, mark: Verdict, detector_id: str) -> Iterator[int]:
    """Yields times around *mark*, a clip apart, at which the detector ran frame after frame."""
    rows = archive.frame_rows(
        camera, mark.utc_ns - _ACTIVITY_SPAN_NS, mark.utc_ns + _ACTIVITY_SPAN_NS
    )
    previous_ns = 0
    next_clip_ns = 0
    with suppress(HistoryError), closing(ValueReader(archive.root / camera)) as values:
        for incarnation, sequence, utc_ns in rows[["incarnation", "sequence", "utc_ns"]].tolist():
            if utc_ns > next_clip_ns and values.has_value(
                detector_id, (incarnation, sequence), utc_ns
            ):
                if utc_ns - previous_ns <= _BUSY_FRAMES_APART_NS:
                    next_clip_ns = utc_ns + _CLIP_NS - _LEAD_NS
                    yield utc_ns
                previous_ns = utc_ns
