"""Re-identifies people who enter a camera's view, on the same camera or on another.

A person is a random name with their latest sightings: camera, time and mean embedding. The data is
held in memory only and is deleted when it expires.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakSet

import numpy as np

from edgesdk.graph.identity.crop_schedule import CropPace, CropSchedule
from edgesdk.graph.identity.similarity import PersonSimilarity, Vector
from edgesdk.graph.identity.travel import TravelTimes
from edgesdk.support.time_units import MILLISECOND, SECOND

_PACE = CropPace(
    token_interval_ns=1700 * MILLISECOND,
    min_gain=0.5,
    first_ns=SECOND // 2,  # a younger track usually shows a person only partly
    spacing_ns=SECOND,
    per_track=6,  # more add no information
)
# A single embedding is unreliable, so a track's identity may be revised up to the third.
_EMBEDDINGS_UNTIL_FINAL = 3
# One person in this many is matched on all cameras, so that new transitions are learnt.
_EXPLORE_ONE_IN = 64
# Only each person's latest sightings are kept, because lighting changes.
_MAX_SIGHTINGS = 6
_MAX_PEOPLE = 10_000
# The most sightings, and the most arrivals, that are reported to peers at a time.
_MAX_REPORTS = 100
# A person who stays in view is announced again at this interval. Without another announcement or
# frame, they count as present for a little longer than that.
_REFRESH_NS = 10 * SECOND
_PRESENCE_NS = 15 * SECOND
# Time enough for a peer to receive an announcement, adopt its name and announce that.
_PEER_REACTION_NS = 3 * SECOND


class _Transition(NamedTuple):
    """Describes a person's way from the camera *origin* to the camera *target*."""

    origin: str
    target: str
    seconds: float


class SightingState(NamedTuple):
    """Describes the state of a sighting that is sent to peers."""

    name: str
    embedding_count: int
    is_in_view: bool
    seen_ns: int

    def adds_to(self, earlier: SightingState | None) -> bool:
        """Returns whether peers that have received *earlier* need this one too."""
        if earlier is None or earlier._replace(seen_ns=self.seen_ns) != self:
            return True
        return self.seen_ns - earlier.seen_ns >= _REFRESH_NS


@dataclass(eq=False, slots=True)
class PersonSighting:
    """Records a track on *camera*, from *entered_ns* to *seen_ns*, with its unit-length
    *embeddings*.

    Attributes:
        key: Names it in announcements, so that a later one replaces an earlier one.
        present_until_ns: For a peer's sighting, until when the person is presumed to be in view.
        announced: For a local sighting, its latest announcement.
    """

    camera: str
    entered_ns: int
    seen_ns: int
    embeddings: list[Vector] = field(default_factory=list)
    key: str = ""
    present_until_ns: int = 0
    announced: SightingState | None = None

    @property
    def is_remote(self) -> bool:
        """Returns whether it is from a peer, whose cameras are named NODE/CAMERA."""
        return "/" in self.camera

    def overlaps(self, other: PersonSighting) -> bool:
        """Returns whether both were in one view at the same time, which makes them different
        people.
        """
        overlap_start = max(self.entered_ns, other.entered_ns)
        return self.camera == other.camera and overlap_start <= min(self.seen_ns, other.seen_ns)


@dataclass(eq=False, slots=True)
class Person:
    """Records a known person.

    *cameras* lists every camera that may have seen them, including those before the latest
    *sightings*.
    """

    name: str
    sightings: list[PersonSighting] = field(default_factory=list)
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

    def is_in_view_of_peer(self, now_ns: int) -> bool:
        """Returns whether the camera of a peer sees them at *now_ns*."""
        return any(now_ns < sighting.present_until_ns for sighting in self.sightings)


@dataclass(eq=False, slots=True)
class _Track:
    """Holds a track's state.

    Attributes:
        sample_times_ns: The times of the frames that were chosen for an embedding.
        embedding_sum: The sum of the embeddings that have arrived since the last such frame. It has
            several terms only if every frame is embedded.
        person: Its identity, once that is decided.
        waiting_since_ns: Since when it has waited for a peer to adopt its name.
    """

    sighting: PersonSighting
    sample_times_ns: list[int] = field(default_factory=list)
    embedding_sum: Vector | float = 0.0
    person: Person | None = None
    waiting_since_ns: int | None = None

    @property
    def entered_ns(self) -> int:
        return self.sighting.entered_ns

    def waits_for_peer(self, match: Person | None, now_ns: int) -> bool:
        """Returns whether it keeps its name for now, although it looks like *match*.

        Two nodes that have each named a person would swap the names, so the lower name stays. The
        wait is limited, since the peer may never learn of this track.
        """
        if (
            match is None
            or self.person is None
            or self.person.name >= match.name
            or self.sighting.announced is None
            or len(match.sightings) > 1
            or not match.is_in_view_of_peer(now_ns)
        ):
            self.waiting_since_ns = None
            return False

        if self.waiting_since_ns is None:
            self.waiting_since_ns = now_ns
        return now_ns - self.waiting_since_ns < _PEER_REACTION_NS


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
        self.skipped_frames = 0
        """The frames for whose crops the embedder has had no time."""
        self.last_frames_ns: dict[str, int] = {}
        """The time of each local camera's latest frame."""

    def connect(self, camera: CameraIdentities) -> None:
        """Registers *camera*, so that its tracks expire."""
        self._cameras.add(camera)

    def announce(self, now_ns: int) -> list[tuple[Person, PersonSighting]]:
        """Returns up to a hundred local sightings that have changed since the last call, and
        updates their ``announced``."""
        changed: list[tuple[Person, PersonSighting]] = []
        for person, sighting in self._sightings():
            if sighting.is_remote or len(changed) == _MAX_REPORTS:
                continue

            # Frames may be late or held by a gate, so only a later frame shows a departure.
            seen_ns = sighting.seen_ns
            absent_ns = self.last_frames_ns.get(sighting.camera, now_ns) - seen_ns
            is_in_view = absent_ns <= SECOND and now_ns - seen_ns < _PRESENCE_NS
            state = SightingState(person.name, len(sighting.embeddings), is_in_view, seen_ns)
            if state.adds_to(sighting.announced):
                sighting.announced = state
                changed.append((person, sighting))
        return changed

    def _sightings(self) -> Iterator[tuple[Person, PersonSighting]]:
        for person in self.people.values():
            for sighting in person.sightings:
                yield person, sighting

    def meet(
        self,
        name: str,
        embeddings: Sequence[Vector],
        camera: str,
        seen_ns: int,
        *,
        key: str = "",
        is_in_view: bool = False,
    ) -> None:
        """Records a person whom a peer's *camera* last saw at *seen_ns*, in place of its earlier
        report with that *key*. Ignores the report unless it has embeddings, all of one shape."""
        if len({embedding.shape for embedding in embeddings}) != 1:
            return

        sighting = PersonSighting(camera, seen_ns, seen_ns, list(embeddings), key)
        if is_in_view:
            sighting.present_until_ns = seen_ns + _PRESENCE_NS

        for person, known in self._sightings() if key else ():
            if known.key == key and known.camera == camera:
                if person.name == name:
                    person.sightings[person.sightings.index(known)] = sighting
                    return
                self.remove(person, known)
                break
        self.add(name, sighting)

    def in_view_of_peers(self, now_ns: int) -> list[Person]:
        """Returns the people whom the camera of a peer sees at *now_ns*."""
        return [person for person in self.people.values() if person.is_in_view_of_peer(now_ns)]

    def learn_transitions(self, person: Person, sighting: PersonSighting) -> None:
        """Learns the way that *person* took to their new *sighting*."""
        for transition in _transitions(person.sightings, sighting):
            self.travel.observe(*transition)
            if "/" in transition.origin:  # a peer's camera is named NODE/CAMERA
                self.arrived.append(transition)

    def best_match(self, sighting: PersonSighting, people: Iterable[Person]) -> Person | None:
        """Returns the one of *people* whose other sightings best match *sighting*, or None."""
        vector = np.mean(sighting.embeddings, axis=0)
        match = None
        best_score = self.similarity.threshold
        for person in people:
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
    ends_ns = [
        sighting.seen_ns if sighting.seen_ns < known.present_until_ns else known.seen_ns
        for known in gallery
    ]
    last_ns = max(ends_ns)
    for known, end_ns in zip(gallery, ends_ns, strict=True):
        if end_ns > last_ns - SECOND:
            travel_s = max(0, sighting.entered_ns - end_ns) / SECOND
            yield _Transition(known.camera, sighting.camera, travel_s)


class CameraIdentities:
    """Assigns identities to the tracks of one camera. Not thread-safe.

    *directory* is shared with other cameras, which must all run on one thread.
    """

    def __init__(self, camera: str, directory: IdentityDirectory) -> None:
        self._schedule = CropSchedule(_PACE)
        self._compared_with_peers_ns = 0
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
        self._directory.last_frames_ns[self._camera] = now_ns
        for track_id in tracks:
            if track_id not in self._tracks:
                key = self._new_name(track_id, now_ns)
                sighting = PersonSighting(self._camera, now_ns, now_ns, key=key)
                self._tracks[track_id] = _Track(sighting)
            self._tracks[track_id].sighting.seen_ns = now_ns

        indices = self._schedule.choose([self._tracks[track_id] for track_id in tracks], now_ns)
        return list(range(len(tracks))) if self._directory.everywhere else indices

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

        if abs(now_ns - self._compared_with_peers_ns) >= SECOND // 2:
            self._compared_with_peers_ns = now_ns
            self._compare_with_peers(tracks, now_ns)
        return [self._identity_of(track_id) for track_id in tracks]

    def skip(self, tracks: Sequence[int], now_ns: int) -> None:
        """Records that the *tracks* that were :meth:`due` got no embedding, so they stay due."""
        self._directory.skipped_frames += 1
        self._schedule.skip([self._tracks[one] for one in tracks if one in self._tracks], now_ns)

    def _compare_with_peers(self, tracks: Sequence[int], now_ns: int) -> None:
        """Matches the unmatched ones of *tracks* with the people in view of peers, who may have
        been announced after a track's last embedding."""
        people = self._directory.in_view_of_peers(now_ns)
        for track_id in tracks if people else ():
            track = self._tracks.get(track_id)
            if track and track.person and track.person.sightings == [track.sighting]:
                self._decide(track_id, track, people, now_ns)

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
            self._decide(track_id, track, self._directory.people.values(), now_ns)

    def _decide(self, track_id: int, track: _Track, people: Iterable[Person], now_ns: int) -> None:
        """Assigns *track* to the best match among *people*, or to a new person."""
        current_person = track.person
        sighting = track.sighting
        match = self._directory.best_match(sighting, people)
        if track.waits_for_peer(match, now_ns):
            return

        if current_person is not None:
            is_first_sighting = sighting in current_person.sightings[:1]
            if match is current_person or (match is None and is_first_sighting):
                return
            self._directory.remove(current_person, sighting)

        if match is not None:
            self._directory.learn_transitions(match, sighting)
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
