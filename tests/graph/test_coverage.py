"""A moving object that the whole frame would show to the model is examined in that frame."""

import random

import pytest

from edgesdk.graph.regions import RegionPlanner
from edgesdk.graph.regions.layout import contains
from tests.graph.test_regions import HD, MODEL, frame_with, info_of, mock_detect, person


def cars_in_a_lane(dice, top):
    """Returns a function for the boxes of cars that enter at one place, one after another."""
    width = dice.randint(90, 400)
    height = dice.randint(90, 220)
    speed = dice.choice([15, 60, 150, 300])
    spacing = width + 2 * speed + dice.randint(50, 500)

    def boxes_at(number):
        rights = range(speed * number, width, -spacing)
        return [(right - width, top, right, top + height) for right in rights if right <= HD[0]]

    return boxes_at


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 6))]
)
def test_no_car_moves_unexamined_among_twigs_walkers_and_missed_detections(seed):
    dice = random.Random(seed)
    lanes = [cars_in_a_lane(dice, top) for top in dice.sample([300, 560, 820], dice.randint(1, 3))]
    recall = (1, 0.5, 0)[seed % 3]
    planner = RegionPlanner("auto", MODEL, packs=seed % 2 == 0)

    for number in range(40):
        cars = [box for boxes_at in lanes for box in boxes_at(number)]
        walkers = [person(start + 12 * number, 200, 80) for start in (100, 900)]
        twigs = [person(dice.randrange(1800), dice.randrange(80), 40) for _ in range(4)]
        plan = planner.plan(frame_with(cars + walkers + twigs, HD), info_of(number, HD, 5))
        for car in cars:
            assert any(contains(region.box, car) for region in plan.regions), (number, car)
        assert max(plan.scales) < 1.01 * HD[0] / MODEL[0]

        detected = walkers + [car for car in cars if dice.random() < recall]
        planner.finish(plan, [mock_detect(detected, region.box) for region in plan.regions])


@pytest.mark.parametrize("stretches", [False, True])
def test_the_whole_frame_shares_a_mosaic_unless_the_model_would_stretch_it(stretches):
    planner = RegionPlanner("auto", MODEL, packs=True, stretches=stretches)
    for number in range(3):
        objects = [person(100 + 12 * number, 100, 80), person(900 + 40 * number, 300, 600)]
        plan = planner.plan(frame_with(objects, HD), info_of(number, HD, 5))
        planner.finish(plan, [mock_detect(objects, region.box) for region in plan.regions])
    assert plan.layout.whole in plan.regions
    assert (len(plan.mosaics), list(plan.crops)) == (1, [plan.layout.whole] * stretches)
