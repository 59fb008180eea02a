"""Regions cover the frame, follow motion and objects, and yield one box per object."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

import edgesdk as edge
from edgesdk.errors import GraphError
from edgesdk.graph import compile_applications
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.operators.gate import Gate
from edgesdk.graph.regions import MAX_REGIONS, FramePlan, Layout, RegionPlanner, merge
from edgesdk.graph.regions.layout import contains
from edgesdk.values import Detections
from tests.graph.conftest import resolve

MODEL = (416, 416)
HD, UHD = (1920, 1080), (3840, 2160)


def mock_detect(objects, box):
    """Finds the visible part of each object that is at least 30 px tall in the model's input, or as
    large as a square of that side."""
    scale = MODEL[0] / max(box[2] - box[0], box[3] - box[1])
    parts = [(*np.maximum(one[:2], box[:2]), *np.minimum(one[2:], box[2:])) for one in objects]
    seen = []
    for part in parts:
        width, height = part[2] - part[0], max(0, part[3] - part[1])
        if width >= 8 and max(height, (width * height) ** 0.5) * scale >= 30:
            seen.append(part)
    n = len(seen)
    boxes = np.array(seen, np.float32).reshape(n, 4)
    return Detections(boxes, np.full(n, 0.8, np.float32), np.zeros(n, np.int32), ("person",) * n)


def info_of(number, size, fps=10):
    return FrameInfo(number + 1, 1, int((number + 1) * 10**9 // fps), 0, *size)


def frame_with(objects, size):
    image = np.full((size[1], size[0]), 90, np.uint8)
    for x1, y1, x2, y2 in objects:
        image[y1:y2, x1:x2] = 200
    return FrameView(image, "GRAY")


def run(mode, size, objects_at, frames):
    """Yields the regions and the merged detections of each frame."""
    planner = RegionPlanner(mode, MODEL)
    for number in range(frames):
        objects, info = objects_at(number), info_of(number, size)
        plan = planner.plan(frame_with(objects, size), info)
        yield (
            plan.regions,
            planner.finish(plan, [mock_detect(objects, r.box) for r in plan.regions]),
        )


def walker(number):
    return (500 + 6 * number, 400, 530 + 6 * number, 480)


@given(
    st.integers(1, 9000), st.integers(1, 9000), st.integers(1, MAX_REGIONS),
    st.sampled_from([(300, 300), (640, 384), (64, 128)]),
)  # fmt: skip
def test_tiles_are_bounded_and_cover_the_area(width, height, limit, model):
    area = (7, 3, 7 + width, 3 + height)
    *tiles, whole = Layout(area, model).tiles(limit)
    assert whole.box == area
    assert len(tiles) < limit
    assert all(contains(area, tile.box) for tile in tiles)
    for axis in (0, 1) if tiles else ():
        spans = sorted({(tile.box[axis], tile.box[axis + 2]) for tile in tiles})
        assert (spans[0][0], spans[-1][1]) == (area[axis], area[axis + 2])
        assert all(a[1] > b[0] for a, b in zip(spans, spans[1:], strict=False))  # noqa: RUF007


@given(
    st.sampled_from([HD, UHD]), st.floats(0, 1), st.floats(0, 1), st.integers(30, 1500),
    st.integers(120, 1000),
)  # fmt: skip
@example(HD, 0, 0, 633, 120)
def test_an_object_of_any_size_and_place_is_one_box(size, x, y, width, height):
    left, top = int(x * (size[0] - width)), int(y * (size[1] - height))
    box, area = (left, top, left + width, top + height), (0, 0, *size)
    layout = Layout(area, MODEL)
    regions = layout.tiles()
    found = merge([mock_detect([box], region.box) for region in regions], regions, layout)
    assert len(found) == 1
    assert found.boxes[0].tolist() == pytest.approx(box, abs=50)


def test_neighbours_on_a_tile_edge_stay_apart():
    people = [(590 + 25 * n, 600, 620 + 25 * n, 680) for n in range(4)]
    ((_, found),) = run("tiles", HD, lambda _: people, 1)
    assert sorted(map(tuple, found.boxes.tolist())) == people


@pytest.mark.parametrize("size", [HD, UHD])
@pytest.mark.parametrize("mode", ["motion", "auto"])
def test_a_small_moving_object_is_found_with_few_regions(mode, size):
    frames = list(run(mode, size, lambda n: [walker(n)], 20))
    assert [found.boxes.tolist() for _, found in frames] == [[list(walker(n))] for n in range(20)]
    assert max(len(regions) for regions, _ in frames[1:]) <= 3


@pytest.mark.slow
def test_auto_keeps_an_object_that_stops_and_motion_examines_nothing():
    def parks(number):
        return [walker(min(number, 5))]

    size = (1280, 720)
    assert all(len(found) == 1 for _, found in run("auto", size, parks, 200))
    regions, found = list(run("motion", size, parks, 200))[-1]
    assert (regions, len(found)) == ([], 0)


@pytest.mark.slow
def test_stationary_objects_cost_no_regions_and_end_when_they_leave():
    parked = [(100 + 300 * (n % 6), 100 + 700 * (n // 6)) for n in range(12)]
    cars = [(x, y, x + 150, y + 80) for x, y in parked]
    frames = list(run("auto", HD, lambda n: cars[n >= 130 :], 140))
    assert [len(found) for _, found in frames] == [12] * 130 + [11] * 10
    assert sum(len(regions) for regions, _ in frames[1:130]) < 0.2 * 129


def person(x, y, height):
    return (x, y, x + height * 3 // 8, y + height)


@pytest.mark.parametrize(("height", "regions"), [(80, 3), (150, 2), (500, 1)])
def test_the_number_of_regions_falls_as_people_grow(height, regions):
    def row(number):
        return [person(x + 8 * number, 400, height) for x in (100, 750, 1400)]

    frames = list(run("auto", HD, row, 15))[1:]
    assert {len(used) for used, _ in frames} == {regions}
    for number, (_, found) in enumerate(frames, 1):
        assert sorted(map(tuple, found.boxes.tolist())) == row(number)


def test_a_small_person_who_joins_large_ones_is_found_at_once():
    def scene(number):
        large = person(100 + 20 * number, 300, 700)
        return [large, person(1700 - 6 * number, 100, 80)] if number >= 5 else [large]

    counts = [len(found) for _, found in run("auto", HD, scene, 12)]
    assert counts == [1] * 5 + [2] * 7


def test_a_person_who_changes_most_of_the_frame_is_not_mistaken_for_rain():
    def close_up(number):
        return [(100 + 400 * (number % 3), 0, 900 + 400 * (number % 3), 1080)]

    frames = list(run("auto", HD, close_up, 10))[1:]
    assert [(len(used), len(found)) for used, found in frames] == [(1, 1)] * 9


def test_a_small_parked_object_stays_while_a_large_one_passes():
    parked = (900, 200, 1000, 260)

    def scene(number):
        return [parked, person(100 + 50 * number, 230, 600)]

    for _, found in run("auto", HD, scene, 30):
        assert list(parked) in found.boxes.tolist()


def test_a_plan_with_only_the_boxes_of_motion_keeps_a_parked_object():
    planner = RegionPlanner("auto", MODEL)
    parked = (1500, 800, 1530, 880)
    for number in range(10):
        objects = [parked, walker(number)]
        plan = planner.plan(frame_with(objects, HD), info_of(number, HD))
        rebuilt = FramePlan(plan.regions, plan.layout, plan.captured_ns, moving=plan.moving)
        detections = planner.finish(rebuilt, [mock_detect(objects, r.box) for r in plan.regions])
        assert sorted(map(tuple, detections.boxes.tolist())) == sorted(objects)


def test_a_waving_twig_costs_few_regions_and_hides_no_visitor():
    planner = RegionPlanner("auto", MODEL)
    counts = []
    for number in range(130):
        branch = (1500 + 9 * (number % 3), 100, 1530 + 9 * (number % 3), 160)
        people = [walker(number - 120)] if number >= 120 else []
        plan = planner.plan(frame_with([branch, *people], HD), info_of(number, HD))
        found = planner.finish(plan, [mock_detect(people, r.box) for r in plan.regions])
        assert len(found) == len(people)
        counts.append(len(plan.regions))
    assert sum(counts[1:120]) < 20


def test_traffic_in_an_ignored_area_gets_no_regions_and_leaves_no_boxes():
    street = [(0, 0), (1, 0), (1, 0.3), (0, 0.3)]
    planner = RegionPlanner("auto", MODEL, ignore=[street])
    for number in range(15):
        car = [(100 + 60 * number, 100, 300 + 60 * number, 200)]
        plan = planner.plan(frame_with(car, HD), info_of(number, HD))
        found = planner.finish(plan, [mock_detect(car, r.box) for r in plan.regions])
        assert number == 0 or (len(plan.regions), len(found)) == (0, 0)


def test_one_high_score_does_not_raise_that_of_a_stationary_object():
    planner = RegionPlanner("auto", MODEL)
    post = (100, 100, 140, 200)
    scores = []
    for number, score in enumerate([0.4, 0.6]):
        plan = planner.plan(frame_with([post], HD), info_of(number, HD, fps=0.5))
        found = [mock_detect([post], region.box) for region in plan.regions]
        found = [replace(part, scores=np.full_like(part.scores, score)) for part in found]
        scores += planner.finish(plan, found).scores.tolist()
    assert scores == pytest.approx([0.4, 0.46])


def test_a_false_detection_is_not_repeated_beyond_one_sweep():
    planner, view, seen = RegionPlanner("auto", MODEL), frame_with([], HD), []
    for number in range(24):
        plan = planner.plan(view, info_of(number, HD, 1))
        ghosts = [] if number else [(400, 300, 680, 680), (50, 50, 80, 130)]
        seen.append(len(planner.finish(plan, [mock_detect(ghosts, r.box) for r in plan.regions])))
    assert (seen[0], seen[-1]) == (2, 0)


def test_the_sweep_finds_an_object_that_never_moved():
    planner, still = RegionPlanner("auto", MODEL), (1700, 900, 1730, 980)
    view, seen = frame_with([still], HD), []
    planner.plan(view, info_of(0, HD, 2))  # this frame's result is lost
    for number in range(1, 50):
        plan = planner.plan(view, info_of(number, HD, 2))
        found = planner.finish(plan, [mock_detect([still], r.box) for r in plan.regions])
        seen.append(len(found))
    assert seen[0] == 0
    assert seen[40:] == [1] * 9


@pytest.mark.parametrize("weather", ["rain", "panning"])
def test_lasting_change_everywhere_gets_the_whole_frame_and_the_tiles_in_turn(weather):
    chance = np.random.default_rng(0)
    scene = np.kron(chance.integers(0, 255, (27, 60), np.uint8), np.ones((40, 40), np.uint8))
    planner = RegionPlanner("auto", MODEL)
    plans = []
    for number in range(20):
        image = scene[:, 24 * number * (weather == "panning") :][:, :1920].copy()
        for x, y in chance.integers(0, HD, (600 * (weather == "rain"), 2)):
            image[y : y + 50, x : x + 5] = 255
        plans.append(planner.plan(FrameView(image, "GRAY"), info_of(number, HD, 5)).regions)

    tiles = Layout((0, 0, *HD), MODEL).tiles()
    assert plans[:2] == [tiles, tiles]
    assert all(tiles[-1] in regions and len(regions) <= 2 for regions in plans[2:])
    assert {one.box for regions in plans[2:] for one in regions} == {tile.box for tile in tiles}


def test_auto_is_one_inference_on_a_small_frame():
    for regions, _ in run("auto", (768, 576), lambda n: [walker(n)], 5):
        assert regions == [((0, 0, 768, 576), "frame")]


def test_regions_stay_within_a_crop_and_survive_a_change_of_size():
    planner = RegionPlanner("auto", MODEL)
    for number, size in enumerate([HD, HD, UHD, UHD, HD]):
        box = (100, 50, size[0] - 300, size[1])
        view = FrameView(frame_with([walker(5 * number)], size).image, "GRAY", box)
        assert all(contains(box, r.box) for r in planner.plan(view, info_of(number, size)).regions)


def detector_id(fps, **options):
    app = edge.app(name="a")(lambda camera: camera.sample(fps=fps).detect("people", **options))
    plan = compile_applications([(app, "c")], resolve)
    return next(p.id for p in plan.operators if p.kind == "detect")


def test_only_modes_with_state_depend_on_the_sampling():
    assert detector_id(5) == detector_id(2, regions="frame") != detector_id(5, regions="tiles")
    assert detector_id(5, regions="tiles") == detector_id(2, regions="tiles")
    assert detector_id(5, regions="auto") != detector_id(2, regions="auto")
    with pytest.raises(GraphError, match="one of frame, tiles, motion, auto"):
        detector_id(5, regions="tile")


@pytest.mark.parametrize("size", [(768, 576), (1280, 720), HD, UHD])
def test_the_gate_notices_a_small_person_at_any_resolution(size):
    def gate(threshold):
        return Gate(
            threshold=threshold, hold_ns=0, sensitivity=10, adapt_ns=5 * 10**9, every_ns=None,
            zone=None,
        )  # fmt: skip

    default, coarse = gate(0.004), gate(0.05)
    views = [frame_with([walker(n)] if n >= 10 else [], size) for n in range(20)]
    passed = [default.step(view, info_of(n, size)) for n, view in enumerate(views)]
    assert passed[1:] == [False] * 9 + [True] * 10
    assert sum(coarse.step(view, info_of(n, size)) for n, view in enumerate(views)) == 1
