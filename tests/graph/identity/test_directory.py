"""Who is known again, by embeddings of people that walk past six cameras."""

from collections.abc import Iterator

import numpy as np
import pytest

from edgesdk.graph.identity.directory import CameraIdentities, IdentityDirectory
from edgesdk.graph.identity.travel import TravelTimes
from edgesdk.support.time_units import SECOND

FRAME_NS = SECOND // 5
CAMERAS = [f"camera-{i}" for i in range(6)]
MEMORY_NS = 120 * SECOND


class Walkers:
    """People who walk from camera to camera in a ring: in view for 12 s, then 8 s out of it. What
    they look like is a direction, and each picture of it has some noise."""

    def __init__(self, people: int, noise: float = 0.35) -> None:
        self.random = np.random.default_rng(1)
        self.looks = self.random.normal(size=(people, 64))
        self.noise = noise

    def frames(self) -> Iterator[tuple[int, str, list[int], list[int]]]:
        """Yields time, camera, track numbers and the people whom they show."""
        for step in range((len(self.looks) * 4 + 100) * 5):
            now = step * FRAME_NS
            there: dict[str, list[tuple[int, int]]] = {camera: [] for camera in CAMERAS}
            for person in range(len(self.looks)):
                at = now // SECOND - person * 4
                if 0 <= at < 100 and at % 20 < 12:
                    leg = at // 20
                    camera = CAMERAS[(person + leg) % len(CAMERAS)]
                    there[camera].append((person * 10 + leg, person))
            for camera, seen in there.items():
                yield 1000 * SECOND + now, camera, [n for n, _ in seen], [p for _, p in seen]

    def picture(self, person: int) -> np.ndarray:
        return np.float32(self.looks[person] + self.random.normal(size=64) * self.noise)


def play(walkers: Walkers, *, everywhere: bool) -> tuple[dict[int, str], int]:
    """Returns the identity that each track had in the end, and how many frames were looked at."""
    directory = IdentityDirectory(TravelTimes(), MEMORY_NS, everywhere=everywhere)
    cameras = {name: CameraIdentities(name, directory) for name in CAMERAS}
    found: dict[int, str | None] = {}
    looked = 0
    for now, camera, tracks, people in walkers.frames():
        due = cameras[camera].due(tracks, now)
        looked += bool(due)
        pictures = {tracks[at]: walkers.picture(people[at]) for at in due}
        identities = cameras[camera].identify(tracks, pictures, now)
        found.update(zip(tracks, identities, strict=True))
    known = {track: identity for track, identity in found.items() if identity is not None}
    return known, looked


def handovers(found: dict[int, str]) -> int:
    """Counts the tracks with the identity that the same person had on the camera before."""
    return sum(found.get(track - 1) == name for track, name in found.items() if track % 10)


@pytest.mark.slow
def test_as_many_are_known_again_as_if_every_frame_were_looked_at_but_for_an_eighth_of_them() -> (
    None
):
    found, looked = play(Walkers(20), everywhere=False)
    reference, all_frames = play(Walkers(20), everywhere=True)
    assert handovers(reference) > 0.9 * 80
    assert handovers(found) >= 0.95 * handovers(reference)
    assert all_frames >= 8 * looked
    assert len(set(found.values())) > 0.9 * 20  # and few are taken for somebody else


@pytest.mark.slow
def test_features_common_to_all_people_do_not_distinguish_them() -> None:
    walkers = Walkers(20)
    walkers.looks += 8  # as general embedders do: a person is a person
    found, _ = play(walkers, everywhere=False)
    assert handovers(found) > 0.8 * 80
    assert len(set(found.values())) > 0.9 * 20


@pytest.mark.slow
@pytest.mark.parametrize("everywhere", [False, True])
def test_people_in_similar_clothes_are_distinguished(everywhere: bool) -> None:
    walkers = Walkers(20)
    walkers.looks[10:] = walkers.looks[:10] + 0.7 * walkers.looks[10:]
    found, _ = play(walkers, everywhere=everywhere)
    assert handovers(found) > 0.9 * 80
    assert len(set(found.values())) == 20


@pytest.mark.slow
def test_features_that_vary_between_frames_do_not_distinguish_people() -> None:
    walkers = Walkers(20, noise=0.1)
    changes = walkers.random.normal(size=(6, 64))  # as pose and light do in general embeddings
    plain = walkers.picture
    walkers.picture = lambda person: np.float32(  # type: ignore[method-assign]
        plain(person) + walkers.random.normal(size=6) @ changes
    )
    found, _ = play(walkers, everywhere=False)
    assert handovers(found) > 0.9 * 80
    assert len(set(found.values())) > 0.9 * 20


def view(camera: str, directory: IdentityDirectory) -> CameraIdentities:
    return CameraIdentities(camera, directory)


def see(camera: CameraIdentities, tracks: dict[int, list[float]], first: int, last: int) -> list:
    """Shows *tracks*, with what they look like, from one second to another."""
    found: list = []
    for step in range(first * 5, last * 5):
        now = 1000 * SECOND + step * FRAME_NS
        numbers = list(tracks)
        due = camera.due(numbers, now)
        pictures = {numbers[at]: np.float32(tracks[numbers[at]]) for at in due}
        found = camera.identify(numbers, pictures, now)
    return found


RED, BLUE = [1.0, 0.0, 0.1], [0.0, 1.0, 0.1]


def test_two_people_in_one_frame_are_never_the_same() -> None:
    directory = IdentityDirectory(TravelTimes(), MEMORY_NS, similarity=0.5)
    first, second = see(view("door", directory), {1: RED, 2: RED}, 0, 3)
    assert first != second


def test_views_that_overlap_see_the_same_person_at_once() -> None:
    directory = IdentityDirectory(TravelTimes(), MEMORY_NS, similarity=0.8)
    left, right = view("left", directory), view("right", directory)
    names = set()
    for second in range(4):
        names = {*see(left, {1: RED}, second, second + 1)}
        names |= {*see(right, {1: RED}, second, second + 1)}
    assert len(names) == 1


@pytest.mark.parametrize(("seconds", "known"), [(60, True), (200, False)])
def test_no_person_is_remembered_beyond_the_limit(seconds: int, known: bool) -> None:
    directory = IdentityDirectory(TravelTimes(), MEMORY_NS, similarity=0.8)
    (before,) = see(view("door", directory), {1: RED}, 0, 3)
    (after,) = see(view("yard", directory), {1: RED}, seconds, seconds + 3)
    assert (before == after) is known
    if not known:
        assert before not in directory.people


def test_a_different_appearance_is_a_different_person() -> None:
    directory = IdentityDirectory(TravelTimes(), MEMORY_NS, similarity=0.8)
    assert see(view("door", directory), {1: RED}, 0, 3) != see(
        view("yard", directory), {1: BLUE}, 5, 8
    )


def test_embeddings_are_deleted_in_time_also_where_no_frame_comes_any_more() -> None:
    directory = IdentityDirectory(TravelTimes(), MEMORY_NS, similarity=0.8)
    door = view("door", directory)
    see(door, {1: RED}, 0, 3)
    directory.forget(1003 * SECOND + MEMORY_NS)
    assert directory.people == {}
    assert door._tracks == {}


def test_a_person_in_view_for_a_second_is_reidentified() -> None:
    directory = IdentityDirectory(TravelTimes(), MEMORY_NS, similarity=0.8)
    (before,) = see(view("door", directory), {1: RED}, 0, 1)
    assert before is not None
    assert see(view("yard", directory), {1: RED}, 5, 6) == [before]


def test_only_one_of_two_arriving_people_matches_an_earlier_one() -> None:
    directory = IdentityDirectory(TravelTimes(), MEMORY_NS, similarity=0.8)
    (before,) = see(view("door", directory), {1: RED}, 0, 3)
    assert see(view("yard", directory), {1: RED, 2: RED}, 5, 9).count(before) == 1


def test_a_first_look_that_misled_is_put_right_and_leaves_no_trace() -> None:
    directory = IdentityDirectory(TravelTimes(), MEMORY_NS, similarity=0.8)
    red, blue = see(view("door", directory), {1: RED, 2: BLUE}, 0, 3)
    yard = view("yard", directory)
    assert see(yard, {1: RED}, 5, 6) == [red]
    assert see(yard, {1: BLUE}, 6, 20) == [blue]
    assert [one.camera for one in directory.people[red].sightings] == ["door"]
