"""Defines the counting operators' per-track state, and its format for migration between nodes.

Exported state is versioned plain data, small enough for one operator's part of a request. State
that is malformed or has another version is rejected as a whole, and the operator starts afresh.
Times are on the writer's CLOCK_MONOTONIC; the reader is given the offset of its own clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Annotated, Any, Generic, Literal, TypeVar

import msgspec

from edgesdk.support.time_units import SECOND
from edgesdk.values import Detections

MAX_TRACKS = 800
"""The number of most recently seen tracks that are exported, since they may reappear."""

# More than the frames for which a tracker retains a hidden object, at 60 FPS.
RETENTION_STEPS = 2000
_RETENTION_NS = 60 * SECOND
_MAX_REMEMBERED = 100_000

NonNegative = Annotated[int, msgspec.Meta(ge=0, lt=1 << 53)]
TrackId = Annotated[int, msgspec.Meta(ge=1, lt=1 << 53)]
Nanoseconds = Annotated[int, msgspec.Meta(ge=-(1 << 62), le=1 << 62)]
Number = Annotated[float, msgspec.Meta(ge=-1e15, le=1e15)]

E = TypeVar("E")
S = TypeVar("S", bound=msgspec.Struct)


class StateV1(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Forms the base of operator states in version 1; *v* rises when the meaning changes."""

    v: Literal[1]


class StateV2(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Forms the base of operator states in their second version."""

    v: Literal[2]


def read_state(state: Any, kind: type[S]) -> S:
    """Converts *state*, which came from another node, to a *kind*. Raises ValueError."""
    try:
        return msgspec.convert(state, kind)
    except msgspec.ValidationError as error:
        raise ValueError(f"this operator cannot read the state: {error}") from None


def check_finite(*numbers: float) -> None:
    """Raises ValueError if one of *numbers* is infinite or not a number."""
    if not all(map(math.isfinite, numbers)):
        raise ValueError("the state contains an infinite or NaN number")


def track_ids(tracks: Detections) -> list[int]:
    """Returns the ids of *tracks*; none for detections that were not tracked."""
    return [] if tracks.track_ids is None else tracks.track_ids.tolist()


@dataclass(slots=True)
class Sighting(Generic[E]):
    """Describes a track in a frame.

    *missed* is the number of frames, and *elapsed_ns* the time, since it was last seen (0 if the
    clock went back). Both are 0 for a new track.
    """

    track: int
    entry: E
    is_new: bool
    missed: int
    elapsed_ns: int


class TrackMemory(Generic[E]):
    """Keeps an entry per track id, and drops it once the track is unseen for 2,000 steps and a
    minute.

    Both conditions are needed: a gate may hold all frames for an hour while a person stands still,
    and a fast camera needs less than a minute for these frames.
    """

    def __init__(self, new_entry: Callable[[], E]) -> None:
        self._new_entry = new_entry
        # By track: its entry, and the step and time at which it was last seen. Oldest first.
        self._entries: dict[int, tuple[E, int, int]] = {}
        self._steps = 0

    def __contains__(self, track: object) -> bool:
        return track in self._entries

    def __getitem__(self, track: int) -> E:
        entry, _, _ = self._entries[track]
        return entry

    def observe(
        self, tracks: Iterable[int], now_ns: int, unobserved: Iterable[int] = ()
    ) -> list[Sighting[E]]:
        """Records the tracks of a frame, and returns a sighting for each, in order. The frame does
        not count as a miss for the *unobserved* tracks."""
        self._steps += 1
        for track in unobserved:
            if track in self._entries:
                entry, seen_step, seen_ns = self._entries[track]
                self._entries[track] = (entry, seen_step + 1, seen_ns)

        sightings = []
        for track in tracks:
            previous = self._entries.pop(track, None)
            if previous is None:
                entry = self._new_entry()
                sightings.append(Sighting(track, entry, is_new=True, missed=0, elapsed_ns=0))
            else:
                entry, seen_step, seen_ns = previous
                missed = max(0, self._steps - seen_step - 1)
                elapsed_ns = max(0, now_ns - seen_ns)
                sightings.append(Sighting(track, entry, False, missed, elapsed_ns))
            self._entries[track] = (entry, self._steps, now_ns)

        self._forget(now_ns)
        return sightings

    def steps_since(self, track: int) -> int:
        """Returns the number of steps since *track* was last seen."""
        _, seen_step, _ = self._entries[track]
        return self._steps - seen_step

    def backdate(self, track: int, steps_ago: int, seen_ns: int) -> None:
        """Records a sighting of *track* that was left out of an earlier step."""
        entry, _, _ = self._entries.pop(track)
        self._entries[track] = (entry, self._steps - steps_ago, seen_ns)

    def drop(self, is_void: Callable[[int], bool]) -> None:
        """Forgets the tracks whose ids *is_void* accepts."""
        self._entries = {track: kept for track, kept in self._entries.items() if not is_void(track)}

    def latest(self, limit: int = MAX_TRACKS) -> Iterator[tuple[int, int, int, E]]:
        """Yields the *limit* most recently seen tracks, oldest first. Each is its id, the steps
        since it was last seen, the time of that in nanoseconds, and its entry."""
        first_index = max(0, len(self._entries) - limit)
        for index, (track, (entry, seen_step, seen_ns)) in enumerate(self._entries.items()):
            if index >= first_index:
                yield track, self._steps - seen_step, seen_ns, entry

    def export(self) -> list[list[Any]]:
        """Returns the result of :meth:`latest` as plain data."""
        exported: list[list[Any]] = msgspec.to_builtins([list(track) for track in self.latest()])
        return exported

    def restore(self, latest: Iterable[tuple[int, int, int, E]], ahead_ns: int = 0) -> None:
        """Replaces its content with the result of another memory's :meth:`latest`. The local clock
        is *ahead_ns* ahead of that memory's.
        """
        self._entries = {
            track: (entry, -steps_ago, seen_ns + ahead_ns)
            for track, steps_ago, seen_ns, entry in latest
        }
        self._steps = 0

    def _forget(self, now_ns: int) -> None:
        while self._entries:
            track, (_, seen_step, seen_ns) = next(iter(self._entries.items()))
            unseen_steps = self._steps - seen_step
            has_expired = unseen_steps > RETENTION_STEPS and now_ns - seen_ns > _RETENTION_NS
            if not has_expired and len(self._entries) <= _MAX_REMEMBERED:
                return
            del self._entries[track]
