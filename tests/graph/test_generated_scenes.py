"""The tracker and the counters stay within their limits on scenes whose true counts are known."""

import numpy as np
import pytest

from benchmarks.generated_scenes.families import FAMILIES, SIZES, line_across, obstacle
from benchmarks.generated_scenes.measure import measure
from benchmarks.generated_scenes.truth import MISTAKES, Tally, mistakes, true_tallies
from benchmarks.generated_scenes.world import Body, Camera, Pose, Scene, appearances

# The mistakes in twelve scenes of each family. With -s, the test prints them. Raise one only if
# benchmarks/generated_counts.py shows that the family is no worse on more seeds.
LIMITS = {
    "plain_view": 2,
    "people_behind_furniture": 6,
    "people_behind_traffic": 1,
    "vehicles_behind_walls": 2,
    "vehicles_behind_traffic": 11,
    "parked_cars": 8,
    "pairs": 7,
    "queues": 7,
    "stops_and_turns": 2,
    "frame_edges": 2,
    "brief_visits": 4,
    "narrow_zones": 0,
    "riders": 3,
    "swaying_things": 4,
    "dim_visitors": 3,
    "sitting_back": 4,  # it looks like sitting down at a table
    "jumping_boxes": 0,
    "better_model": 7,
    "speeds_along_a_road": 0,
}
SPARE_MISTAKES = 1  # another CPU's rounding can change a match


@pytest.mark.parametrize("family", FAMILIES)
def test_a_family_of_scenes_does_not_get_worse(family):
    figures = measure(family, seeds=range(2), rates=(2, 5))
    total = sum(figures[kind] for kind in MISTAKES)
    print(f'"{family}": {total},')
    assert total <= LIMITS[family] + SPARE_MISTAKES, figures


def walk_behind_a_table():
    camera = Camera(20, 0, 8)
    person = Body("person", SIZES["person"], [Pose(0, -4, 0)]).go(4, 0, speed=1)
    return Scene(camera, [person, obstacle(0, -0.7, (2, 0.8, 1))], [line_across(camera, 0, 8)])


def test_a_table_hides_the_lower_part_of_a_generated_person():
    (person,) = appearances(walk_behind_a_table(), rate=1)
    (_, top, _, bottom), (_, hidden_top, _, hidden_bottom) = person.boxes[[1, 4]]
    assert np.isclose(hidden_top, top)
    assert 0.4 < (hidden_bottom - top) / (bottom - top) < 0.7


@pytest.mark.parametrize(
    ("direction", "labels", "events", "expected"),
    [
        ("in", ["person"], 1, [0, 0, 0, 0]),
        ("in", [], 0, [1, 0, 1, 0]),
        ("in", ["person", "person"], 2, [1, 0, 1, 0]),
        ("out", ["person"], 1, [2, 0, 0, 0]),
        ("in", ["car"], 1, [0, 0, 0, 1]),
    ],
)
def test_each_kind_of_mistake_is_scored(direction, labels, events, expected):
    counted = Tally(events)
    counted.labels[direction, 0].update(labels)
    figures = mistakes(counted, *true_tallies(walk_behind_a_table()))
    assert [figures[kind] for kind in MISTAKES] == [*expected, 0]
