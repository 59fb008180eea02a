"""Measures how long objects stay in a zone, in capture time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.track_context import ObjectEstimate, TrackContext, TrackMotion
from edgesdk.support.time_units import MILLISECOND, SECOND

GRACE_NS = 2500 * MILLISECOND
"""An object may be absent for this long within its stay, and so may the frames."""
# Frames that are further apart were held by a gate, so the object had not moved between them.
_MAX_FRAME_INTERVAL_NS = SECOND
# Behind a gate, one missed frame would stand for many seconds. Frames that are always further apart
# than this must each count, or the next object on a spot would continue a stay.
_MIN_MISSES = 4
_MAX_FAST_INTERVAL_NS = 600 * MILLISECOND
# After a pan or a gap, the objects that were inside all along reappear within this time.
_REAPPEARANCE_NS = SECOND
# The tracker confirms a file's first objects at once, so only a missed detection delays them.
_FILE_REAPPEARANCE_NS = 100 * MILLISECOND


@dataclass(slots=True)
class _Stay:
    """Holds when a track came inside, and when it was last seen there.

    Attributes:
        absent_ns: Since when it has been outside or unseen; None while it is inside.
        misses: The number of frames since then.
        is_seen_outside: Whether one of those has shown it elsewhere.
        is_confirmed: Whether the counter has confirmed that it entered.
        has_start: False if it may have been inside before it was first seen, or another object may
            have taken its place.
        has_end: False if the view has moved or was lost since it was last seen, or it has vanished
            without any motion.
        is_carried: Whether only a pan has brought it inside, so that it has not entered.
    """

    label: str
    first_ns: int
    last_ns: int
    absent_ns: int | None = None
    misses: int = 0
    is_seen_outside: bool = False
    is_confirmed: bool = False
    has_start: bool = True
    has_end: bool = True
    is_carried: bool = False

    @property
    def seconds(self) -> float:
        return round((self.last_ns - self.first_ns) / SECOND, 3)


class Stays:
    """Follows the tracks of one zone. In each frame, call :meth:`begin_frame`, then :meth:`see` for
    the tracks inside, and then :meth:`end_frame`.

    A stay ends once its object has been outside or unseen for 2.5 s. It has a length only if its
    start and its end were both seen. Neither is seen during a pan, before the first frame, or in a
    gap: 2.5 s in which no frame was analysed or held by a gate, or a cut in a video.
    """

    def __init__(self) -> None:
        self._stays: dict[int, _Stay] = {}
        self._inherited_labels: list[str] = []  # of an earlier counter's open stays
        self._ended: list[tuple[int, _Stay]] = []  # with this frame
        self._seen_ids: set[int] = set()  # inside, in this frame
        self._info: FrameInfo | None = None
        self._now_ns = 0
        self._previous_ns = 0
        self._interval_ns = 0  # between two frames, unless a gate holds them
        self._resumed_ns = 0  # the first frame after a start, a gap or a pan
        self._settled_ns = _FILE_REAPPEARANCE_NS  # an object that appears later has come in
        self._was_after_hold = False
        self._is_starting = False  # until the detector has searched the whole view once

    @property
    def open_stays(self) -> dict[str, int]:
        """Returns how many stays of each class have begun, and have yet to be reported."""
        counts = Counter(self._inherited_labels)
        for stay in self._stays.values():
            if stay.is_confirmed and not stay.is_carried:
                counts[stay.label] += 1
        return dict(counts)

    def inherit(self, open_stays: Mapping[str, int]) -> None:
        """Takes over the *open_stays* of an earlier counter. No effect after the first frame."""
        if self._info is None:
            self._inherited_labels = list(Counter(open_stays).elements())

    def begin_frame(self, info: FrameInfo, context: TrackContext, *, is_restarted: bool) -> None:
        """Begins a frame. The counter *is_restarted* if it continues the work of an earlier one."""
        self._seen_ids.clear()
        previous, self._info = self._info, info
        elapsed_ns = 0 if previous is None else info.capture_mono_ns - previous.capture_mono_ns
        # This clock of its own never goes back, as capture times do after a reboot in a recount.
        self._previous_ns = self._now_ns
        self._now_ns += max(elapsed_ns, 0)
        if 0 < elapsed_ns <= _MAX_FRAME_INTERVAL_NS:
            self._interval_ns = elapsed_ns
        elif elapsed_ns > 0 and not self._interval_ns:
            self._interval_ns = _MAX_FRAME_INTERVAL_NS
        if elapsed_ns > _MAX_FRAME_INTERVAL_NS:
            self._end_absent_stays()
        if context.follows_cut:
            self._end_stays_before_cut()

        has_reconnected = previous is not None and previous.incarnation != info.incarnation
        if has_reconnected:
            is_gap = not 0 <= elapsed_ns < GRACE_NS
        else:
            is_gap = context.follows_loss and elapsed_ns >= GRACE_NS
        is_gap |= context.follows_cut
        if is_gap:  # another object may be there now
            for stay in self._stays.values():
                stay.has_start = False
                if has_reconnected:
                    stay.first_ns = stay.last_ns = self._now_ns

        if previous is None:
            begins_file = info.capture_mono_ns - info.origin_ns < _REAPPEARANCE_NS
            self._is_starting = is_restarted or not begins_file
        elif not context.is_searching:
            self._is_starting = False

        if is_gap or has_reconnected or context.view_moves or self._is_starting:
            self._resumed_ns = self._now_ns
            self._settled_ns = self._now_ns + _REAPPEARANCE_NS
            for track, stay in self._stays.items():
                is_carried = context.motion_of(track) is not TrackMotion.OWN
                if stay.absent_ns is None and (has_reconnected or is_carried):
                    stay.has_end = False

    def _end_absent_stays(self) -> None:
        """Ends the stays of objects that had left before a gate closed, since the next object on
        that spot may get their track. One that a few frames have missed may still be there."""
        for track, stay in list(self._stays.items()):
            if stay.absent_ns is None or not self._is_over(stay):
                continue
            if self._previous_ns - stay.absent_ns > _MAX_FRAME_INTERVAL_NS:
                self._ended.append((track, self._stays.pop(track)))

    def _end_stays_before_cut(self) -> None:
        """Ends the stays of objects that have left, since their grace would end in the cut."""
        for track, stay in list(self._stays.items()):
            absence_ns = 0 if stay.absent_ns is None else self._previous_ns - stay.absent_ns
            has_left = stay.is_seen_outside or absence_ns >= _MAX_FRAME_INTERVAL_NS
            if has_left and stay.misses >= _MIN_MISSES:
                self._ended.append((track, self._stays.pop(track)))

    @property
    def _is_fast(self) -> bool:
        return self._interval_ns <= _MAX_FAST_INTERVAL_NS

    def _is_over(self, stay: _Stay) -> bool:
        is_long_absent = stay.absent_ns is not None and self._now_ns - stay.absent_ns >= GRACE_NS
        return is_long_absent and (stay.misses >= _MIN_MISSES or not self._is_fast)

    def see(
        self,
        estimate: ObjectEstimate,
        context: TrackContext,
        *,
        is_confirmed: bool,
        began_inside: bool,
        was_in_view: bool,
        is_counted: bool,
    ) -> None:
        """Notes an object inside. A new track *began_inside* if it was there before the tracker
        confirmed it. *was_in_view* is of the previous frame. It *is_counted* if its entry was,
        perhaps by the node that sent the state."""
        is_own_motion = context.motion_of(estimate.track) is TrackMotion.OWN
        stay = self._stays.get(estimate.track)
        if stay is None:
            # On average, the frames miss half of their interval at each end of a stay.
            first_ns = self._now_ns - self._interval_ns
            arrival = context.arrivals.get(estimate.track)
            if arrival and began_inside and self._info:
                first_ns -= max(self._info.capture_mono_ns - arrival.first_ns, 0)
            stay = self._stays[estimate.track] = _Stay(estimate.label, first_ns, self._now_ns)
            outruns_view = is_own_motion and estimate.track in context.motions
            was_seen_outside = was_in_view and self._resumed_ns <= self._previous_ns < self._now_ns
            stay.has_start = first_ns > self._settled_ns or outruns_view or was_seen_outside
            stay.is_carried = not is_own_motion
            if is_counted and is_confirmed and self._inherited_labels:
                self.forget_start(estimate.track)

        self._seen_ids.add(estimate.track)
        stay.label = estimate.label
        if is_confirmed:  # so that an exit has the last length that was reported inside
            stay.last_ns = self._now_ns
        stay.absent_ns = None
        stay.misses = 0
        stay.is_seen_outside = False
        stay.is_confirmed |= is_confirmed
        stay.has_end |= is_own_motion

    def note_entry(self, track: int) -> None:
        """Notes that the counter has counted *track*."""
        if track in self._stays:
            self._stays[track].is_carried = False

    def discard(self, track: int) -> None:
        """Forgets the stay of *track*, whose entry does not count."""
        self._stays.pop(track, None)

    def forget_start(self, track: int) -> None:
        """Notes that *track* was inside before a restart, so that it continues a stay from then."""
        stay = self._stays.get(track)
        if stay is None:
            return
        stay.has_start = False
        labels = self._inherited_labels
        if labels:
            labels.remove(stay.label if stay.label in labels else labels[0])

    def seconds_of(self, track: int) -> float:
        """Returns for how long *track* is known to have been inside so far."""
        return self._stays[track].seconds if track in self._stays else 0.0

    def end_frame(
        self, context: TrackContext, *, expects_earlier_objects: bool
    ) -> dict[str, list[dict[str, Any]]]:
        """Returns the stays that end with this frame: ``exits`` with a length, and ``unmeasured``
        without one. The inherited ones end once their objects would have reappeared, and the
        counter no longer *expects_earlier_objects*."""
        is_after_hold = self._is_fast and self._now_ns - self._previous_ns >= GRACE_NS
        is_periodic = is_after_hold and self._was_after_hold  # so the last frame had no motion
        self._was_after_hold = is_after_hold

        for track, stay in list(self._stays.items()):
            if track in self._seen_ids or track in context.unobserved_ids:
                continue
            if stay.absent_ns is None:
                stay.absent_ns = max(self._now_ns - self._interval_ns, self._previous_ns)
                if stay.last_ns == self._previous_ns:  # it stood there while a gate held the frames
                    stay.last_ns = stay.absent_ns
            elif stay.misses == 1 and is_periodic:
                stay.has_end = False
            stay.misses += 1
            stay.is_seen_outside |= context.has_detected(track)
            if not stay.is_confirmed or self._is_over(stay):
                self._ended.append((track, self._stays.pop(track)))

        exits = []
        unmeasured = []
        for track, stay in self._ended:
            record = {"track_id": track, "label": stay.label}
            if stay.is_confirmed and stay.has_start and stay.has_end:
                exits.append({**record, "seconds": stay.seconds})
            elif stay.is_confirmed and not stay.is_carried:
                unmeasured.append(record)
        self._ended.clear()

        if not expects_earlier_objects and self._now_ns >= self._settled_ns:
            unmeasured += lost_stays(self._inherited_labels)
            self._inherited_labels.clear()
        return {"exits": exits, "unmeasured": unmeasured}


def lost_stays(labels: Iterable[str]) -> list[dict[str, Any]]:
    """Returns items of ``unmeasured`` for stays whose tracker has ended. Their ids are negative,
    because a new tracker's tracks may have the former ones."""
    return [{"track_id": -number, "label": label} for number, label in enumerate(labels, 1)]
