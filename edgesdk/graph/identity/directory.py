"""Re-identifies people who enter a camera's view, on the same camera or on another.

A person is a random name with their latest sightings: camera, time and mean embedding. The data is
held in memory only and is deleted when it expires.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakSet

import numpy as np

from edgesdk.graph.identity.similarity import PersonSimilarity, Vector
from edgesdk.graph.identity.travel import TravelTimes
from edgesdk.support.time_units import MILLISECOND, SECOND

# Embeddings are rationed by a token bucket: while people are in view, a camera earns tokens at this
# interval and saves some for bursts of arrivals. One token pays for all tracks of one frame.
_TOKEN_INTERVAL_NS = 1700 * MILLISECOND
_MAX_TOKENS = 5.0
# A frame's tracks are embedded when their total gain times the saved tokens reaches this threshold.
_MIN_GAIN = 0.5
# A younger track usually shows a person only partly.
_FIRST_EMBEDDING_NS = SECOND // 2
# A single embedding is unreliable, so a track's identity may be revised up to the third. More than
# six add no information.
_EMBEDDINGS_UNTIL_FINAL = 3
_EMBEDDINGS_PER_TRACK = 6
# One person in this many is matched on all cameras, so that new transitions are learnt.
_EXPLORE_ONE_IN = 64
# Only each person's latest sightings are kept, because lighting changes.
_MAX_SIGHTINGS = 6
_MAX_PEOPLE = 10_000
# The most departures, and the most arrivals, that are reported to peers at a time.
_MAX_REPORTS = 100


class _Transition(NamedTuple):
    """Describes a person's way from the camera *origin* to the camera *target*."""

    origin: str
    target: str
    seconds: float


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
        return [unit(np.mean(sighting.embeddings, axis=0)) for sighting in self.sightings]

    @property
    def last_ns(self) -> int:
        """Returns when they were seen last."""
        return max(sighting.seen_ns for sighting in self.sightings)

    @property
    def is_explored(self) -> bool:
        """Returns whether they are matched on all cameras, so that new transitions are learnt."""
        return int(self.name, 16) % _EXPLORE_ONE_IN == 0


@dataclass(eq=False, slots=True)
class _Track:
    """Holds a track's state.

    Attributes:
        sample_times_ns: The times of the frames that were chosen for an embedding.
        embedding_sum: The sum of the embeddings that have arrived since the last such frame. It has
            several terms only if every frame is embedded.
        person: Its identity, once that is decided.
    """

    sighting: PersonSighting
    sample_times_ns: list[int] = field(default_factory=list)
    embedding_sum: Vector | float = 0.0
    person: Person | None = None

    def gain(self, now_ns: int) -> float:
        """Returns the value of another embedding: 1 for the first, less for each later one, and
        little right after another."""
        if now_ns - self.sighting.entered_ns < _FIRST_EMBEDDING_NS:
            return 0.0
        since_sample_ns = now_ns - self.sample_times_ns[-1] if self.sample_times_ns else SECOND
        return min(1.0, since_sample_ns / SECOND) / (1 + len(self.sample_times_ns)) ** 2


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
        self._cameras: WeakSet[CameraIdentities] = WeakSet()
        self.arrived: deque[tuple[str, str, float]] = deque(maxlen=_MAX_REPORTS)
        """Transitions from the cameras of peers that have not yet been reported to them."""

    def connect(self, camera: CameraIdentities) -> None:
        """Registers *camera*, so that its tracks expire."""
        self._cameras.add(camera)

    def departed(self, now_ns: int) -> list[Person]:
        """Returns up to a hundred people who have left all views since the last call."""
        people = [
            person
            for person in self.people.values()
            if person.announced_ns < person.last_ns < now_ns - SECOND
        ]
        people = people[:_MAX_REPORTS]
        for person in people:
            person.announced_ns = person.last_ns
        return people

    def meet(self, name: str, embeddings: Sequence[Vector], camera: str, seen_ns: int) -> None:
        """Records a person whom a peer's *camera* last saw at *seen_ns*. Ignores the report unless
        it has embeddings, all of one shape."""
        if len({embedding.shape for embedding in embeddings}) == 1:
            person = self.add(name, PersonSighting(camera, seen_ns, seen_ns, list(embeddings)))
            person.announced_ns = person.last_ns

    def find(self, sighting: PersonSighting) -> Person | None:
        """Returns the person whose other sightings best match *sighting*, or None. Learns the
        transition.
        """
        match = self._best_match(sighting)
        if match is not None and sighting not in match.sightings:
            for transition in _transitions(match.sightings, sighting):
                self.travel.observe(*transition)
                if "/" in transition.origin:  # a peer's camera is named NODE/CAMERA
                    self.arrived.append(transition)
        return match

    def _best_match(self, sighting: PersonSighting) -> Person | None:
        vector = np.mean(sighting.embeddings, axis=0)
        match = None
        best_score = self.similarity.threshold
        for person in self.people.values():
            gallery = [known for known in person.sightings if known is not sighting]
            if not self._is_candidate(person, gallery, sighting):
                continue

            embeddings: list[Vector] = []
            for known in gallery:
                embeddings.extend(known.embeddings)
            score = self.similarity.score(vector, embeddings)
            if score >= best_score:
                match = person
                best_score = score
        return match

    def _is_candidate(
        self, person: Person, gallery: Sequence[PersonSighting], sighting: PersonSighting
    ) -> bool:
        """Returns whether time and place allow *sighting* to be of *person*, whose other sightings
        are *gallery*."""
        if not gallery or any(map(sighting.overlaps, gallery)):
            return False
        if self.everywhere or person.is_explored:
            return True
        transitions = _transitions(gallery, sighting)
        return any(self.travel.expects(*transition) for transition in transitions)

    def add(self, name: str, sighting: PersonSighting) -> Person:
        """Adds *sighting* to the person *name*, creating them if needed, and returns them.

        Beyond ten thousand people, the least recently seen one is evicted.
        """
        if name not in self.people and len(self.people) >= _MAX_PEOPLE:
            least_recent = min(self.people.values(), key=lambda person: person.last_ns)
            del self.people[least_recent.name]

        person = self.people.setdefault(name, Person(name))
        if len(person.sightings) >= _MAX_SIGHTINGS:
            person.sightings.remove(min(person.sightings, key=lambda known: known.seen_ns))
        person.sightings.append(sighting)
        person.cameras.add(sighting.camera)
        return person

    def remove(self, person: Person, sighting: PersonSighting) -> None:
        """Removes a misassigned sighting from *person*."""
        person.sightings = [known for known in person.sightings if known is not sighting]
        if not person.sightings:
            self.people.pop(person.name, None)

    def forget(self, now_ns: int) -> None:
        """Deletes expired people and their tracks' embeddings."""
        for camera in self._cameras:
            camera.forget(now_ns - self.memory_ns)
        for person in list(self.people.values()):
            if person.last_ns + self.memory_ns < now_ns:
                del self.people[person.name]


def _transitions(
    gallery: Sequence[PersonSighting], sighting: PersonSighting
) -> Iterator[_Transition]:
    """Yields the transition to *sighting* from each sighting in a person's *gallery* that ended
    within a second of the latest. There are several if views overlap."""
    last_ns = max(known.seen_ns for known in gallery)
    for known in gallery:
        if known.seen_ns > last_ns - SECOND:
            travel_s = max(0, sighting.entered_ns - known.seen_ns) / SECOND
            yield _Transition(known.camera, sighting.camera, travel_s)


class CameraIdentities:
    """Assigns identities to the tracks of one camera. Not thread-safe.

    *directory* is shared with other cameras, which must all run on one thread.
    """

    def __init__(self, camera: str, directory: IdentityDirectory) -> None:
        self._tokens = 1.0
        self._last_frame_ns = 0
        self._camera = camera
        self._directory = directory
        self._tracks: dict[int, _Track] = {}
        directory.connect(self)

    def forget(self, before_ns: int) -> None:
        """Deletes the tracks that were not seen since *before_ns*."""
        self._tracks = {
            track_id: track
            for track_id, track in self._tracks.items()
            if track.sighting.seen_ns >= before_ns
        }

    def due(self, tracks: Sequence[int], now_ns: int) -> list[int]:
        """Takes the ids of all *tracks* in view, and returns the indices of those to embed."""
        self._directory.forget(now_ns)
        for track_id in tracks:
            if track_id not in self._tracks:
                self._tracks[track_id] = _Track(PersonSighting(self._camera, now_ns, now_ns))
            self._tracks[track_id].sighting.seen_ns = now_ns

        indices = self._tracks_to_embed([self._tracks[track_id] for track_id in tracks], now_ns)
        return list(range(len(tracks))) if self._directory.everywhere else indices

    def _tracks_to_embed(self, tracks: Sequence[_Track], now_ns: int) -> list[int]:
        earned_tokens = min(1.0, max(0, now_ns - self._last_frame_ns) / _TOKEN_INTERVAL_NS)
        self._last_frame_ns = now_ns
        # An empty view earns only the one token that the next person to enter needs.
        if tracks or self._tokens < 1:
            self._tokens = min(_MAX_TOKENS, self._tokens + earned_tokens)

        candidates = {
            index: track
            for index, track in enumerate(tracks)
            if len(track.sample_times_ns) < _EMBEDDINGS_PER_TRACK
        }
        gain = sum(track.gain(now_ns) for track in candidates.values())
        if self._tokens < 1 or gain * self._tokens < _MIN_GAIN:
            return []

        self._tokens -= 1
        for track in candidates.values():  # all of them, since the frame is processed anyway
            track.sample_times_ns.append(now_ns)
        return list(candidates)

    def identify(
        self, tracks: Sequence[int], embeddings: Mapping[int, Vector], now_ns: int
    ) -> list[str | None]:
        """Returns the identity of each of *tracks*, or None where it is not yet known.

        *embeddings* holds those of the tracks that were :meth:`due`, by track id.
        """
        for track_id, vector in embeddings.items():
            track = self._tracks.get(track_id)
            if track is not None:
                self._add_embedding(track_id, track, unit(vector), now_ns)
        return [self._identity_of(track_id) for track_id in tracks]

    def _identity_of(self, track_id: int) -> str | None:
        track = self._tracks.get(track_id)
        if track is None or track.person is None:
            return None
        return track.person.name

    def _add_embedding(self, track_id: int, track: _Track, vector: Vector, now_ns: int) -> None:
        """Records an embedding of *track*, and decides its identity unless that is final."""
        track.embedding_sum = track.embedding_sum + vector
        if now_ns not in track.sample_times_ns:
            return

        embeddings = track.sighting.embeddings
        self._directory.similarity.learn(vector, embeddings)
        embeddings.append(unit(track.embedding_sum))
        track.embedding_sum = 0.0

        is_unmatched = track.person is None or len(track.person.sightings) == 1
        if is_unmatched or len(embeddings) <= _EMBEDDINGS_UNTIL_FINAL:
            self._decide(track_id, track, now_ns)

    def _decide(self, track_id: int, track: _Track, now_ns: int) -> None:
        """Assigns *track* to the best matching person, or to a new one."""
        current_person = track.person
        sighting = track.sighting
        match = self._directory.find(sighting)
        if current_person is not None:
            is_first_sighting = sighting in current_person.sightings[:1]
            if match is current_person or (match is None and is_first_sighting):
                return
            self._directory.remove(current_person, sighting)

        name = match.name if match else self._new_name(track_id, now_ns)
        track.person = self._directory.add(name, sighting)

    def _new_name(self, track_id: int, now_ns: int) -> str:
        """Returns a name that means nothing, but is the same in each run over the same frames."""
        seed = f"{self._camera} {track_id} {now_ns}"
        return hashlib.blake2b(seed.encode(), digest_size=5).hexdigest()


def unit(vector: Vector) -> Vector:
    """Returns *vector* scaled to the length 1, as float32. A zero vector stays zero."""
    length = float(np.linalg.norm(vector))
    return np.asarray(vector / length if length > 0 else vector, np.float32)
