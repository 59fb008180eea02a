"""Re-identifies people who enter a camera's view, on the same camera or on another.

A person is a random name with their latest sightings: camera, time and mean embedding. The data is
held in memory only and is deleted when it expires.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from weakref import WeakSet

import numpy as np

from edgesdk.graph.identity.similarity import PersonSimilarity, Vector
from edgesdk.graph.identity.travel import TravelTimes
from edgesdk.support.time_units import SECOND

# Embeddings are rationed by a token bucket: while people are in view, a camera earns tokens at this
# interval and saves some for bursts of arrivals.
_EARNED_NS, _SAVED = 17 * SECOND // 10, 5.0
# A track is embedded when its gain times the saved tokens reaches this threshold.
_MIN_GAIN = 0.5
# A younger track usually shows a person only partly.
_FIRST_EMBEDDING_NS = SECOND // 2
# A single embedding is unreliable, so a track's identity may be revised up to the third. More than
# six add no information.
_REVISED, _EMBEDDINGS_PER_TRACK = 3, 6
# One person in this many is matched on all cameras, so that new transitions are learnt.
_EXPLORED = 64
# Only each person's latest sightings are kept, because lighting changes.
_GALLERY = 6
# The maximum number of known people.
_MAX_PEOPLE = 10_000
_MAX_ARRIVALS = 100


@dataclass(eq=False, slots=True)
class PersonSighting:
    """Records a track on *camera*, from *entered_ns* to *seen_ns*, with its unit-length
    *embeddings*.
    """

    camera: str
    entered_ns: int
    seen_ns: int
    embeddings: list[Vector] = field(default_factory=list)

    def overlaps(self, other: PersonSighting) -> bool:
        """Returns whether both were in one view at the same time, which makes them different
        people.
        """
        overlap_start = max(self.entered_ns, other.entered_ns)
        return self.camera == other.camera and overlap_start <= min(self.seen_ns, other.seen_ns)


@dataclass(eq=False, slots=True)
class Person:
    """Records a known person.

    *announced_ns* is the time up to which peers have been informed. *cameras* lists every camera
    that may have seen them, including those before the latest *sightings*.
    """

    name: str
    sightings: list[PersonSighting] = field(default_factory=list)
    announced_ns: int = 0
    cameras: set[str] = field(default_factory=set)

    @property
    def embeddings(self) -> list[Vector]:
        """Returns the mean embedding of each sighting, normalised to unit length."""
        return [unit(np.mean(other.embeddings, axis=0)) for other in self.sightings]

    @property
    def last_ns(self) -> int:
        """Returns when they were seen last."""
        return max(other.seen_ns for other in self.sightings)

    @property
    def is_explored(self) -> bool:
        """Returns whether they are matched on all cameras, so that new transitions are learnt."""
        return int(self.name, 16) % _EXPLORED == 0


@dataclass(eq=False, slots=True)
class _Track:
    """Holds a track's state. *due_ns* has the times of the frames whose embeddings are pending, and
    *recent* the sum of the embeddings received since the last sample.
    """

    sighting: PersonSighting
    due_ns: list[int] = field(default_factory=list)
    recent: Vector | float = 0.0
    person: Person | None = None

    def gain(self, now_ns: int) -> float:
        """Returns the value of another embedding: 1 for the first, and little right
        after another.
        """
        if now_ns - self.sighting.entered_ns < _FIRST_EMBEDDING_NS:
            return 0.0
        since_ns = now_ns - self.due_ns[-1] if self.due_ns else SECOND
        return min(1.0, since_ns / SECOND) / (1 + len(self.due_ns)) ** 2


class IdentityDirectory:
    """Holds the people seen by the cameras that share it. Not thread-safe. Times are UTC
    nanoseconds.

    *memory_ns* is how long a person is retained after their last sighting. *similarity* is the
    match threshold (see :class:`PersonSimilarity`). *everywhere* embeds every frame and compares
    with everyone, as a baseline for accuracy and cost.
    """

    def __init__(
        self,
        travel: TravelTimes,
        memory_ns: int,
        *,
        similarity: float | None = None,
        everywhere: bool = False,
    ) -> None:
        self.travel = travel
        self.memory_ns = memory_ns
        self.everywhere = everywhere
        self.similarity = PersonSimilarity(similarity)
        self.people: dict[str, Person] = {}
        """The known people, by name."""
        self._views: WeakSet[CameraIdentities] = WeakSet()
        self.arrived: deque[tuple[str, str, float]] = deque(maxlen=_MAX_ARRIVALS)
        """Transitions from the cameras of peers that have not yet been reported to them."""

    def connect(self, view: CameraIdentities) -> None:
        """Registers *view*, so that its tracks expire."""
        self._views.add(view)

    def departed(self, now_ns: int) -> list[Person]:
        """Returns up to a hundred people who have left all views since the last call."""
        departed = [
            person
            for person in self.people.values()
            if person.announced_ns < person.last_ns < now_ns - SECOND
        ][:_MAX_ARRIVALS]
        for person in departed:
            person.announced_ns = person.last_ns
        return departed

    def meet(self, name: str, embeddings: Sequence[Vector], camera: str, seen_ns: int) -> None:
        """Records a person whom a peer's *camera* last saw at *seen_ns*."""
        if len({embedding.shape for embedding in embeddings}) == 1:
            person = self.add(name, PersonSighting(camera, seen_ns, seen_ns, list(embeddings)))
            person.announced_ns = person.last_ns

    def find(self, sighting: PersonSighting) -> Person | None:
        """Returns the person whose other sightings best match *sighting*, or None. Learns the
        transition.
        """
        vector = np.mean(sighting.embeddings, axis=0)
        match, best_score = None, self.similarity.threshold
        for person in self.people.values():
            others = [other for other in person.sightings if other is not sighting]
            if not others or any(map(sighting.overlaps, others)):
                continue
            expected = (
                self.travel.expects(*transition) for transition in _transitions(others, sighting)
            )
            if self.everywhere or person.is_explored or any(expected):
                embeddings = [embedding for other in others for embedding in other.embeddings]
                similarity = self.similarity.score(vector, embeddings)
                if similarity >= best_score:
                    match, best_score = person, similarity
        if match is not None and sighting not in match.sightings:
            for transition in _transitions(match.sightings, sighting):
                self.travel.observe(*transition)
                if "/" in transition[0]:
                    self.arrived.append(transition)
        return match

    def add(self, name: str, sighting: PersonSighting) -> Person:
        """Adds *sighting* to the person *name*, creating them if needed, and returns them.

        Beyond ten thousand people, the least recently seen one is evicted.
        """
        if name not in self.people and len(self.people) >= _MAX_PEOPLE:
            del self.people[min(self.people.values(), key=lambda other: other.last_ns).name]
        person = self.people.setdefault(name, Person(name))
        if len(person.sightings) >= _GALLERY:
            person.sightings.remove(min(person.sightings, key=lambda other: other.seen_ns))
        person.sightings.append(sighting)
        person.cameras.add(sighting.camera)
        return person

    def remove(self, person: Person, sighting: PersonSighting) -> None:
        """Removes a misassigned sighting from *person*."""
        person.sightings = [other for other in person.sightings if other is not sighting]
        if not person.sightings:
            self.people.pop(person.name, None)

    def forget(self, now_ns: int) -> None:
        """Deletes expired people and their tracks' embeddings."""
        for view in self._views:
            view.forget(now_ns - self.memory_ns)
        for person in list(self.people.values()):
            if person.last_ns + self.memory_ns < now_ns:
                del self.people[person.name]


def _transitions(
    before: Sequence[PersonSighting], sighting: PersonSighting
) -> Iterator[tuple[str, str, float]]:
    """Yields the cameras that last saw a person, that of *sighting*, and the seconds between."""
    last_ns = max(other.seen_ns for other in before)
    for other in before:
        if other.seen_ns > last_ns - SECOND:
            yield (
                other.camera,
                sighting.camera,
                max(0, sighting.entered_ns - other.seen_ns) / SECOND,
            )


class CameraIdentities:
    """Assigns identities to the tracks of one camera. Not thread-safe.

    *directory* is shared with other cameras, which must all run on one thread.
    """

    def __init__(self, camera: str, directory: IdentityDirectory) -> None:
        self._saved, self._frame_ns = 1.0, 0
        self._camera = camera
        self._directory = directory
        self._tracks: dict[int, _Track] = {}
        directory.connect(self)

    def forget(self, before_ns: int) -> None:
        """Deletes the tracks that were not seen since *before_ns*."""
        self._tracks = {n: t for n, t in self._tracks.items() if t.sighting.seen_ns >= before_ns}

    def due(self, tracks: Sequence[int], now_ns: int) -> list[int]:
        """Returns the indices of the *tracks* (all tracks now in view) that need an embedding."""
        self._directory.forget(now_ns)
        for number in tracks:
            if number not in self._tracks:
                self._tracks[number] = _Track(PersonSighting(self._camera, now_ns, now_ns))
            self._tracks[number].sighting.seen_ns = now_ns
        indices = self._tracks_to_embed([self._tracks[number] for number in tracks], now_ns)
        return list(range(len(tracks))) if self._directory.everywhere else indices

    def _tracks_to_embed(self, tracks: Sequence[_Track], now_ns: int) -> list[int]:
        earned = min(1.0, max(0, now_ns - self._frame_ns) / _EARNED_NS)
        self._frame_ns = now_ns
        if tracks or self._saved < 1:  # always embed a person who enters an empty view
            self._saved = min(_SAVED, self._saved + earned)
        young = {
            index: track
            for index, track in enumerate(tracks)
            if len(track.due_ns) < _EMBEDDINGS_PER_TRACK
        }
        gain = sum(track.gain(now_ns) for track in young.values())
        if self._saved < 1 or gain * self._saved < _MIN_GAIN:
            return []
        self._saved -= 1
        for track in young.values():  # all of them, since the frame is processed anyway
            track.due_ns.append(now_ns)
        return list(young)

    def identify(
        self, tracks: Sequence[int], embeddings: Mapping[int, Vector], now_ns: int
    ) -> list[str | None]:
        """Returns the identity of each of *tracks*, or None where it is not yet known.

        *embeddings* holds those of the tracks that were :meth:`due`, by track.
        """
        for number, vector in embeddings.items():
            track = self._tracks.get(number)
            if track is not None:
                self._add_embedding(number, track, unit(vector), now_ns)
        people = [self._tracks[n].person if n in self._tracks else None for n in tracks]
        return [None if person is None else person.name for person in people]

    def _add_embedding(self, number: int, track: _Track, vector: Vector, now_ns: int) -> None:
        """Records an embedding of *track*, and decides its identity unless that is final."""
        track.recent = track.recent + vector
        if now_ns not in track.due_ns:
            return
        embeddings = track.sighting.embeddings
        self._directory.similarity.learn(vector, embeddings)
        embeddings.append(unit(track.recent))
        track.recent = 0.0
        if track.person is None or len(embeddings) <= _REVISED or len(track.person.sightings) == 1:
            self._decide(number, track, now_ns)

    def _decide(self, number: int, track: _Track, now_ns: int) -> None:
        """Assigns *track* to the best matching person, or to a new one."""
        own, sighting = track.person, track.sighting
        match = self._directory.find(sighting)
        if own is not None:
            if match is own or (match is None and sighting in own.sightings[:1]):
                return
            self._directory.remove(own, sighting)
        # Reproducible across runs over the same frames, and otherwise meaningless.
        new = hashlib.blake2b(f"{self._camera} {number} {now_ns}".encode(), digest_size=5)
        track.person = self._directory.add(match.name if match else new.hexdigest(), sighting)


def unit(vector: Vector) -> Vector:
    length = float(np.linalg.norm(vector))
    return np.asarray(vector / length if length > 0 else vector, np.float32)
