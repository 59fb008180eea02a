"""Where people go from a camera, and when: learnt from ways that a random site has."""

import itertools
import math
import random

import pytest

from edgesdk.graph.identity.travel import TravelTimes

MEMORY_S = 300
EXPLORED = 64


class Site:
    """Eight cameras; from each, people go to three others, or away for good. A twentieth of what
    is learnt is wrong: somebody was taken for another person, anywhere and at any time."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.cameras = [f"camera-{i}" for i in range(8)]
        self.ways = {
            origin: [
                (target, self.random.uniform(0.2, 1.2), self.random.uniform(5, 60))
                for target in self.random.sample([c for c in self.cameras if c != origin], 3)
            ]
            for origin in self.cameras
        }

    def walk(self, origin: str) -> tuple[str, float] | None:
        if self.random.random() < 0.3:
            return None
        ways = self.ways[origin]
        target, _, usual = self.random.choices(ways, [share for _, share, _ in ways])[0]
        return target, usual * math.exp(self.random.gauss(0, 0.25))

    def learn(self, people: int) -> TravelTimes:
        travel = TravelTimes()
        for _ in range(people):
            origin = self.random.choice(self.cameras)
            way = self.walk(origin)
            if self.random.random() < 0.05:
                way = self.random.choice(self.cameras), self.random.uniform(0, MEMORY_S)
            if way is not None:
                travel.observe(origin, *way)
        return travel


@pytest.mark.parametrize("seed", range(3))
def test_nearly_all_are_found_in_an_eighth_of_the_frames(seed: int) -> None:
    site = Site(seed)
    travel = site.learn(2000)
    each_second = {  # cameras that are searched so long after somebody left
        origin: [
            sum(travel.expects(origin, camera, s + 0.5) for camera in site.cameras)
            for s in range(MEMORY_S)
        ]
        for origin in site.cameras
    }
    searched = {origin: [0, *itertools.accumulate(n)] for origin, n in each_second.items()}
    arrived = found = everywhere = looked = 0
    for person in range(2000):
        origin = site.random.choice(site.cameras)
        way = site.walk(origin)
        explored = person % EXPLORED == 0
        is_found = way is not None and (explored or travel.expects(origin, *way))
        arrived += way is not None
        found += is_found
        until = MEMORY_S if way is None else min(MEMORY_S, int(way[1]))
        everywhere += len(site.cameras) * until
        until = until if is_found else MEMORY_S
        looked += len(site.cameras) * until if explored else searched[origin][until]
    assert found >= 0.95 * arrived
    assert everywhere >= 8 * looked


def test_a_person_from_an_unknown_camera_is_searched_on_all_cameras() -> None:
    travel = TravelTimes()
    assert travel.expects("door", "yard", 200)
    assert travel.next_places("door") is None


def test_the_next_places_are_those_where_people_went_and_for_as_long_as_they_took() -> None:
    travel = TravelTimes()
    for seconds in range(10, 50):
        travel.observe("door", "yard", seconds)
    assert travel.next_places("door") == {"yard"}
    assert travel.expects("door", "yard", 20)
    assert not travel.expects("door", "yard", 200)
    assert not travel.expects("door", "roof", 20)


def test_learnt_transitions_are_saved_as_counts_and_resumed() -> None:
    travel = TravelTimes()
    for _ in range(50):
        travel.observe("door", "yard", 5)
    again = TravelTimes(travel.export())
    assert again.next_places("door") == travel.next_places("door")


def test_a_way_that_has_changed_is_learnt_anew() -> None:
    travel = TravelTimes()
    for _ in range(900):
        travel.observe("door", "yard", 5)
    for _ in range(5000):
        travel.observe("door", "roof", 5)
    assert travel.next_places("door") == {"roof"}
