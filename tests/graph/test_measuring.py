"""Counts, crossings, stays, speeds, windows, filters: what they make of tracks."""

import itertools
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import edgesdk as edge
from edgesdk.graph import FrameInfo, FrameView
from edgesdk.graph.operators.count import Dwell, TrackCount, ZoneCount
from edgesdk.graph.operators.detections import Attach, Filter, Top
from edgesdk.graph.operators.geometry import inside
from edgesdk.graph.operators.line_count import LineCount
from edgesdk.graph.operators.speed import Speed
from edgesdk.graph.operators.state import TrackMemory
from edgesdk.graph.operators.track_context import TrackContext
from edgesdk.graph.operators.views import Crop, Zone
from edgesdk.graph.operators.window import Window
from edgesdk.values import Classification, Detections, Embedding, Measurement

LEFT = ((0.0, 0.0), (0.5, 0.0), (0.5, 1.0), (0.0, 1.0))
Tracks = Callable[..., Detections]
At = Callable[..., FrameInfo]


def test_now_counts_present_tracks_and_total_counts_all(tracks: Tracks, at: At) -> None:
    count = TrackCount()
    shots = [{"t1": (0.1, 0.5)}, {"t1": (0.1, 0.5), "t2": (0.2, 0.5)}, {}, {"t2": (0.2, 0.5)}]
    found = [count.step(tracks(**shot), at(k)).fields for k, shot in enumerate(shots)]
    assert [(f["now"], f["total"]) for f in found] == [(1, 1), (2, 2), (0, 2), (1, 2)]


Step = Callable[[Detections, FrameInfo], Measurement]


def zone(polygon=LEFT, **options: object) -> ZoneCount:
    return ZoneCount(**{"polygon": polygon, "anchor": "bottom", "confirm": 2, **options})


def counted(step: Step, tracks: Tracks, at: At, places: list[tuple[float, float]]) -> list[tuple]:
    """The numbers that *step* gives frame by frame of one track at these places."""
    frames = [step(tracks(t1=p), at(k / 10)).fields for k, p in enumerate(places)]
    others = "entries", "stays", "exits", "unmeasured"
    return [tuple(fields[name] for name in fields if name not in others) for fields in frames]


def test_a_zone_counts_those_whose_feet_are_in_it(tracks: Tracks, at: At) -> None:
    count = zone()
    for t in (0, 1):
        count.step(tracks(t1=(0.6, 0.5), t2=(0.4, 0.5)), at(t))
    for t in (2, 3):
        found = count.step(tracks(t1=(0.4, 0.5), t2=(0.6, 0.5)), at(t))
    entries = [{"track_id": 1, "label": "person"}]
    stays = {"stays": [2.0], "exits": [], "unmeasured": []}
    assert found.fields == {"now": 1, "total": 2, "inside": [1], "entries": entries, **stays}


def test_one_frame_inside_a_zone_is_no_entry_and_one_outside_no_exit(
    tracks: Tracks, at: At
) -> None:
    within, without = (0.4, 0.5), (0.6, 0.5)
    flickers = [within, without, without, within, without, without]
    assert counted(zone().step, tracks, at, flickers)[-1] == (0, 0, [])
    assert counted(zone(confirm=1).step, tracks, at, flickers)[0] == (1, 1, [1])
    stays = [within, within, without, within, within]
    assert counted(zone().step, tracks, at, stays) == [(0, 0, []), *[(1, 1, [1])] * 4]
    assert counted(zone().step, tracks, at, [*stays, without, without])[-1] == (0, 1, [])


def test_two_stray_boxes_far_apart_in_time_are_not_in_a_row(tracks: Tracks, at: At) -> None:
    line = LineCount(line=((0.5, 0.0), (0.5, 1.0)), margin=0.01, anchor="bottom", confirm=2)
    dwell = Dwell(polygon=LEFT, anchor="bottom", confirm=2)
    within, without = tracks(t1=(0.3, 0.5)), tracks(t1=(0.7, 0.5))
    shots = [without, without, within, *[tracks()] * 9, within]
    for counter in (zone(), line, dwell):
        *_, last = (counter.step(shot, at(k / 10)) for k, shot in enumerate(shots))
        assert not any(last.fields.values())


def test_a_head_called_label_leaves_detections_their_own(tracks: Tracks, at: At) -> None:
    said = np.zeros(1, np.int32), ("red",), np.ones(1, np.float32)
    both = Classification(*said, dict.fromkeys(("label", "colour"), Classification(*said)))
    found = Attach(name="car", top=1).step(tracks(t1=(0.3, 0.5)), [both], at(0))
    assert list(found.attributes) == ["car_label", "colour"]


WHOLE = ((0.0, 0.0), (1.0, 0.0), (1.0, 1.0), (0.0, 1.0))
LAST_PIXELS = ((0.0, 0.0), (0.999, 0.0), (0.999, 0.998), (0.0, 0.998))  # of 1000 x 500


@pytest.mark.parametrize("polygon", [WHOLE, LAST_PIXELS], ids=["to 1.0", "to the last pixel"])
@pytest.mark.parametrize(
    "place",
    [(0.5, 1.0), (0.5, 1.2), (0.5, 0.0), (0.5, -0.1), (0.0, 0.5), (-0.1, 0.5), (1.0, 0.5), (1, 1)],
)
def test_the_frames_border_and_boxes_beyond_it_are_inside(
    place: tuple[float, float], polygon: tuple, tracks: Tracks, at: At
) -> None:
    assert counted(zone(polygon).step, tracks, at, [place] * 2)[-1] == (1, 1, [1])
    assert counted(dwell(polygon).step, tracks, at, [place] * 2)[-1][1] == 1
    assert filtered(tracks(t1=place), at(0), zone=polygon) == [1]
    inner = ((0.1, 0.1), (0.9, 0.1), (0.9, 0.9), (0.1, 0.9))
    assert filtered(tracks(t1=place), at(0), zone=inner) == []


def test_a_track_between_two_zones_is_in_one_of_them(tracks: Tracks, at: At) -> None:
    right = ((0.5, 0.0), (1.0, 0.0), (1.0, 1.0), (0.5, 1.0))
    found = [filtered(tracks(t1=(0.5, 0.5)), at(0), zone=half) for half in (LEFT, right)]
    assert sorted(found) == [[], [1]]


def dwell(polygon=LEFT) -> Dwell:
    return Dwell(polygon=polygon, anchor="bottom", confirm=2)


def test_dwell_adds_up_the_time_inside_over_several_visits(tracks: Tracks, at: At) -> None:
    stays = dwell()
    places = [0.4, 0.4, 0.6, 0.6, 0.4, 0.4]
    found = [stays.step(tracks(t7=(x, 0.5)), at(2.0 * k)) for k, x in enumerate(places)]
    seconds = [[row["seconds"] for row in f.fields["tracks"]] for f in found]
    assert seconds == [[], [2.0], [2.0], [], [], [4.0]]
    assert found[-1].fields["max"] == found[-1].fields["mean"] == 4.0
    assert found[3].fields["max"] is None


def test_dwell_goes_on_through_a_frame_that_misses_the_track_or_shows_it_outside(
    tracks: Tracks, at: At
) -> None:
    stays, here, there = dwell(), {"t1": (0.4, 0.5)}, {"t1": (0.6, 0.5)}
    for t, shot in enumerate([here, here, {}, here, there, here]):
        found = stays.step(tracks(**shot), at(t))
    assert found.fields["tracks"] == [{"track_id": 1, "seconds": 5.0}]
    assert stays.step(tracks(**here), at(4.9)).fields["max"] == 5.0  # a clock that went back


@pytest.mark.parametrize(("detected_ids", "seconds"), [([], 8.0), ([1], 2.0)])
def test_dwell_includes_the_time_hidden_but_not_the_time_filtered_out(
    detected_ids: list[int], seconds: float, tracks: Tracks, at: At
) -> None:
    stays = dwell()
    for t in range(9):
        is_seen = t in (0, 1, 7, 8)
        context = TrackContext(np.array([1] if is_seen else detected_ids))
        fields = stays.step(tracks(t1=(0.4, 0.5)) if is_seen else tracks(), at(t), context).fields
    assert fields["max"] == seconds


@pytest.mark.parametrize(("step", "expected"), [(0, [1, 0]), (0.02, [0, 0])])
def test_only_a_track_that_stood_still_stays_in_a_zone_when_it_is_missed_once(
    step: float, expected: list[int], tracks: Tracks, at: At
) -> None:
    for counter in zone(), dwell():
        for t in range(3):
            counter.step(tracks(t1=(0.2 + step * t, 0.5)), at(t))
        assert [counter.step(tracks(), at(t)).fields["now"] for t in (3, 4)] == expected


def test_a_track_from_a_pan_counts_once_it_moves_by_itself(tracks: Tracks, at: At) -> None:
    count = TrackCount()
    count.step(tracks(t1=(0.2, 0.5), t2=(0.6, 0.5)), at(0), TrackContext(is_pan=True))
    new = [count.step(tracks(t1=(0.2, 0.5), t2=(x, 0.5)), at(1)).fields["new"] for x in (0.61, 0.7)]
    assert new == [[], [2]]


LINE = ((0.5, 0.0), (0.5, 1.0))  # downwards: its right is the left of the picture


def crossings(
    tracks: Tracks, at: At, places: list[tuple[float, float]], line=LINE, frames=2, confirm=2
) -> tuple:
    """In and out, of a track that is at each place for some *frames*."""
    counter = LineCount(line=line, margin=0.01, anchor="bottom", confirm=confirm)
    return counted(counter.step, tracks, at, [p for p in places for _ in range(frames)])[-1][:2]


def test_crossings_and_new_tracks_carry_their_ids(tracks: Tracks, at: At) -> None:
    line = LineCount(line=LINE, margin=0.01, anchor="bottom", confirm=1)
    places = [(0.7, 0.5), (0.4, 0.5), (0.4, 0.5)]
    seen = [line.step(tracks(t7=p), at(t)).fields["crossed"] for t, p in enumerate(places)]
    assert seen == [[], [7], []]
    count = TrackCount()
    assert [count.step(tracks(t7=places[0]), at(t)).fields["new"] for t in (0, 1)] == [[7], []]


def test_from_the_lines_left_to_its_right_is_in_and_back_is_out(tracks: Tracks, at: At) -> None:
    there = [(0.7, 0.5), (0.4, 0.5)]
    assert crossings(tracks, at, there) == (1, 0)
    assert crossings(tracks, at, there[::-1]) == (0, 1)
    assert crossings(tracks, at, there * 3) == (3, 2)
    assert crossings(tracks, at, there, line=LINE[::-1]) == (0, 1)


def test_trembling_on_the_line_is_no_crossing(tracks: Tracks, at: At) -> None:
    trembling = [(0.5 + 0.004 * (-1) ** k, 0.5) for k in range(50)]
    assert crossings(tracks, at, [(0.7, 0.5), *trembling]) == (0, 0)
    assert crossings(tracks, at, [(0.7, 0.5), *trembling, (0.7, 0.5)]) == (0, 0)
    assert crossings(tracks, at, [(0.7, 0.5), *trembling, (0.4, 0.5)]) == (1, 0)


def test_as_many_frames_beyond_the_line_as_asked_for_are_a_crossing(tracks: Tracks, at: At) -> None:
    right, left = (0.7, 0.5), (0.4, 0.5)
    flickers = [right, right, left, right, right, left, right, right]
    assert crossings(tracks, at, flickers, frames=1) == (0, 0)
    assert crossings(tracks, at, flickers, frames=1, confirm=1) == (2, 2)
    twice = [right] * 3 + [left] * 2 + [right] * 3
    assert crossings(tracks, at, twice, frames=1) == (1, 1)
    assert crossings(tracks, at, twice, frames=1, confirm=3) == (0, 0)


@pytest.mark.parametrize("first_flicker", [0, 1, 4])
@pytest.mark.parametrize("flicker", [(500, 100, 580, 220), (500, 20, 580, 270)])
def test_a_box_that_is_cut_or_displaced_for_one_frame_crosses_nothing(
    first_flicker: int, flicker: tuple[int, ...], at: At
) -> None:
    if flicker[1] != 100:  # a new track's first step is taken for its motion
        first_flicker += 2
    counter = LineCount(line=((0, 0.6), (1, 0.6)), margin=0.01, anchor="bottom", confirm=2)
    for k in range(20):
        box = flicker if k % 5 == first_flicker % 5 and k >= first_flicker else (500, 100, 580, 350)
        row = Detections(np.float32([box]), np.ones(1), np.ones(1, np.int32), ("p",), np.array([1]))
        fields = counter.step(row, at(k / 5)).fields
    assert (fields["in"], fields["out"]) == (0, 0)


def test_a_jittering_box_on_the_line_is_not_counted(at: At) -> None:
    rng = np.random.default_rng(3)
    counter = LineCount(line=((0, 0.6), (1, 0.6)), margin=0.01, anchor="bottom", confirm=2)
    one = np.ones(1, np.float32)
    for k in range(1000):
        box = np.array([[500, 100, 580, 300]]) + rng.normal(0, 4, 4)  # 2 % of its height
        row = Detections(box, one, np.ones(1, np.int32), ("p",), np.array([1]))
        found = counter.step(row, at(k / 10)).fields
    assert (found["in"], found["out"]) == (0, 0)


def test_a_track_around_the_end_of_the_line_does_not_cross_it(tracks: Tracks, at: At) -> None:
    short = ((0.5, 0.3), (0.5, 0.6))
    assert crossings(tracks, at, [(0.7, 0.9), (0.4, 0.9)], line=short) == (0, 0)
    assert crossings(tracks, at, [(0.7, 0.5), (0.4, 0.5)], line=short) == (1, 0)


@pytest.mark.parametrize("y", [-0.1, 0.0, 1.0, 1.2])
@pytest.mark.parametrize("line", [LINE, ((0.5, 0.0), (0.5, 0.998)), ((0.4, 0.0), (0.6, 1.0))])
def test_no_track_can_pass_around_the_frames_border(y: float, line, tracks: Tracks, at: At) -> None:
    assert crossings(tracks, at, [(0.9, y), (0.1, y)], line=line) == (1, 0)


def test_a_track_that_appears_beyond_the_line_has_not_crossed_it(tracks: Tracks, at: At) -> None:
    assert crossings(tracks, at, [(0.4, 0.5), (0.3, 0.5)]) == (0, 0)


@given(st.lists(st.floats(0, 1), min_size=2, max_size=30))
def test_crossings_in_and_out_alternate(tracks_of_x) -> None:
    counter = LineCount(line=LINE, margin=0.01, anchor="bottom", confirm=2)
    for k, x in enumerate(tracks_of_x):
        box = np.array([[x * 1000 - 10, 200, x * 1000 + 10, 250]], np.float32)
        row = Detections(box, np.ones(1, np.float32), np.ones(1, np.int32), ("p",), np.array([1]))
        found = counter.step(row, FrameInfo(k, 1, k, k, 1000, 500)).fields
        assert abs(found["in"] - found["out"]) <= 1


def test_speed_is_metres_on_the_ground_over_capture_time(tracks: Tracks, at: At) -> None:
    speed = Speed(scale=0.02, over_ns=10**9, name="speed")
    found = [speed.step(tracks(t1=(0.1 + 0.01 * k, 0.5)), at(k / 10)) for k in range(30)]
    column = [row.attributes["speed"][0] for row in found]
    assert column[0] is None  # nothing to compare with yet
    assert column[-1] == pytest.approx(2.0, abs=0.01)  # 10 pixels of 2 cm every tenth of a second
    assert found[-1].track_ids.tolist() == [1]


def test_speed_bears_time_stamps_that_tremble(tracks: Tracks, at: At) -> None:
    speed, rng = Speed(scale=0.02, over_ns=10**9, name="speed"), np.random.default_rng(1)
    column = []
    for k in range(100):
        place = (0.1 + 0.008 * k, 0.5)
        moment = at(k / 10 + rng.uniform(-0.08, 0.08))  # some come before the one before them
        column.append(speed.step(tracks(t1=place), moment).attributes["speed"][0])
    assert None not in column[5:]
    assert np.abs(np.array(column[15:]) - 1.6).max() < 0.4


def test_speed_through_a_homography_knows_perspective(tracks: Tracks, at: At) -> None:
    plane = edge.ground_plane(
        image=[(0.4, 0.4), (0.6, 0.4), (1, 1), (0, 1)], metres=[(0, 20), (4, 20), (4, 0), (0, 0)]
    )
    speeds = {}
    for y in (0.4, 1.0):
        width = 0.2 if y == 0.4 else 1.0
        speed = Speed(scale=plane, over_ns=10**9, name="v")
        for k in range(11):
            place = (0.5 - width / 2 + width * k / 10, y)
            car = replace(tracks(t1=place), labels=("car",))
            speeds[y] = speed.step(car, at(k / 20)).attributes["v"][0]
    assert speeds[0.4] == pytest.approx(8.0, abs=0.01)  # 4 metres in half a second, far and near
    assert speeds[1.0] == pytest.approx(8.0, abs=0.01)


ROAD = [(0.25, 0.5), (0.75, 0.5), (1, 1), (0, 1)]  # its horizon is the frame's upper edge
LANE = [(0, 0), (3, 0), (3, 200), (0, 200)]


def test_a_ground_plane_takes_only_the_orders_that_a_camera_can_show() -> None:
    for order in itertools.permutations(range(4)):
        metres = [LANE[index] for index in order]
        if (order[0] - order[2]) % 2:
            with pytest.raises(edge.GraphError, match="fold the ground"):
                edge.ground_plane(image=ROAD, metres=metres)
        else:
            mapped = np.c_[ROAD, np.ones(4)] @ np.transpose(
                edge.ground_plane(image=ROAD, metres=metres)
            )
            assert np.allclose(mapped[:, :2] / mapped[:, 2:], metres, atol=1e-6)


def test_a_ground_plane_may_be_concave_but_not_flat() -> None:
    concave = [(0.1, 0.1), (0.9, 0.1), (0.5, 0.3), (0.5, 0.9)]
    assert edge.ground_plane(image=concave, metres=[(9 * x, -9 * y) for x, y in concave])
    for third in [(6, 0), (6, 0.001), (3, 0)]:
        with pytest.raises(edge.GraphError, match=r"metres.*on a line"):
            edge.ground_plane(image=ROAD, metres=[(0, 0), (3, 0), third, (0, 9)])


def test_a_window_gives_the_last_whole_one_by_capture_time(at: At) -> None:
    window = Window(nanoseconds=10**9, aggregate="mean", field="now")
    found = [
        window.step(Measurement("count", {"now": k, "total": 9}), at(k / 4)).fields
        for k in range(12)
    ]
    assert [f["value"] for f in found] == [None] * 4 + [1.5] * 4 + [5.5] * 4
    assert found[4]["frames"] == 4
    assert found[9]["running"] == 8.5


def test_a_time_stamp_that_falls_back_over_a_windows_border_does_not_open_it_again(at: At) -> None:
    window = Window(nanoseconds=10**9, aggregate="sum", field=None)
    times = [0.2, 0.5, 0.9, 1.01, 0.99, 1.2, 2.1]
    found = [window.step(Measurement("x", {"n": 1}), at(t)).fields for t in times]
    assert [f["value"] for f in found] == [None, None, None, 3, 3, 3, 3]


def test_a_window_in_which_nothing_came_has_no_value(at: At) -> None:
    window = Window(nanoseconds=10**9, aggregate="sum", field=None)
    window.step(Measurement("x", {"n": 3}), at(0.5))
    found = window.step(Measurement("x", {"n": 4}), at(5.5)).fields
    assert (found["value"], found["frames"], found["running"]) == (None, 0, 4.0)


@pytest.mark.parametrize(
    ("aggregate", "value"), [("mean", 3.0), ("max", 6.0), ("min", 1.0), ("sum", 9.0), ("last", 2.0)]
)
def test_aggregates(aggregate: str, value: float, at: At) -> None:
    window = Window(nanoseconds=10**9, aggregate=aggregate, field=None)
    for k, n in enumerate([1, 6, 2]):
        found = window.step(Measurement("x", {"n": n}), at(k / 10)).fields
    assert found["running"] == value


def test_a_window_over_tracks_counts_them_or_reads_a_column(tracks: Tracks, at: At) -> None:
    rows = tracks(t1=(0.1, 0.5), t2=(0.2, 0.5)).with_attribute("speed", (None, 4.0))
    counted = Window(nanoseconds=10**9, aggregate="max", field=None).step(rows, at(0))
    fastest = Window(nanoseconds=10**9, aggregate="max", field="speed").step(rows, at(0))
    assert (counted.fields["running"], fastest.fields["running"]) == (2.0, 4.0)


def filtered(tracks: Detections, info: FrameInfo, **conditions: object) -> list[int]:
    options = {
        "classes": None,
        "score": 0.0,
        "zone": None,
        "anchor": "bottom",
        "min_size": None,
        "max_size": None,
        **conditions,
    }
    return Filter(**options).step(tracks, info).track_ids.tolist()


def test_a_filter_keeps_detections_that_meet_every_condition(tracks: Tracks, at: At) -> None:
    rows = tracks(t1=(0.1, 0.5), t2=(0.6, 0.5), t3=(0.3, 0.9))
    info = at(0)
    assert filtered(rows, info) == [1, 2, 3]
    assert filtered(rows, info, zone=LEFT) == [1, 3]
    assert filtered(rows, info, classes=("dog",)) == []
    assert filtered(rows, info, zone=LEFT, classes=("dog", "person")) == [1, 3]
    # 20 x 40 pixels of 1000 x 500: 0.02 wide and 0.08 high
    assert filtered(rows, info, min_size=(0.02, 0.079)) == [1, 2, 3]
    assert filtered(rows, info, min_size=(0.0, 0.081)) == []
    assert filtered(rows, info, max_size=(0.0, 0.081)) == [1, 2, 3]
    assert filtered(rows, info, max_size=(0.019, 0.081)) == []


def test_a_filter_by_score_keeps_the_threshold_itself(tracks: Tracks, at: At) -> None:
    rows = tracks(t1=(0.1, 0.5), t2=(0.2, 0.5))
    scored = Detections(
        rows.boxes, np.array([0.3, 0.299], np.float32), rows.label_ids, rows.labels, rows.track_ids
    )
    assert filtered(scored, at(0), score=0.3) == [1]


@given(st.floats(0, 1), st.floats(0, 1))
def test_a_point_is_inside_a_triangle_exactly_if_it_is_below_its_edge(x: float, y: float) -> None:
    if abs(x - y) < 1e-9 or y in (0, 1) or x in (0, 1):
        return
    found = inside(np.array([[x, y]]), ((0.0, 0.0), (1.0, 1.0), (0.0, 1.0)))
    assert bool(found[0]) is (y > x)


def test_a_crop_is_a_view_in_whole_pixels_within_its_source_region(at: At) -> None:
    image = np.arange(100 * 200 * 3, dtype=np.uint8).reshape(100, 200, 3)
    half = Crop(box=(0.25, 0.0, 0.75, 1.0)).step(FrameView(image), at(0))
    assert half.box == (50, 0, 150, 100)
    assert np.shares_memory(half.pixels(), image)
    assert Crop(box=(0.5, 0.5, 1.0, 1.0)).step(half, at(0)).box == (100, 50, 150, 100)
    assert Crop(box=(0.5, 0.5, 0.5001, 0.5001)).step(FrameView(image), at(0)).box == (
        100,
        50,
        101,
        51,
    )


def test_a_zone_is_grey_outside_its_polygon_and_leaves_the_frame_alone(at: At) -> None:
    image = np.full((100, 200, 3), 255, np.uint8)
    zone = Zone(polygon=((0.0, 0.0), (0.5, 0.0), (0.0, 1.0)))
    view = zone.step(FrameView(image), at(0))
    assert view.box == (0, 0, 100, 100)
    assert view.pixels()[10, 10].tolist() == [255, 255, 255]
    assert view.pixels()[95, 95].tolist() == [114, 114, 114]
    assert (image == 255).all()
    small = zone.step(FrameView(np.full((50, 100, 3), 255, np.uint8)), at(0))
    assert small.pixels().shape == (50, 50, 3)


def test_a_second_models_findings_become_a_column(tracks: Tracks, at: At) -> None:
    rows = tracks(t1=(0.1, 0.5), t2=(0.2, 0.5))
    hats = [Classification((3, 1), ("hat", "cap"), (0.9, 0.1)), Classification((), (), ())]
    best = Attach(name="hat", top=1).step(rows, hats, at(0))
    assert best.attributes["hat"] == ({"label_id": 3, "label": "hat", "score": 0.9}, None)
    both = Attach(name="hat", top=2).step(rows, hats, at(0))
    assert [len(entry) for entry in both.attributes["hat"]] == [2, 0]
    vectors = [Embedding(np.array([1, 0], np.float32))] * 2
    assert Attach(name="e", top=None).step(rows, vectors, at(0)).attributes["e"][0] == [1.0, 0.0]


def test_the_top_of_a_classification(at: At) -> None:
    found = Top(top=1).step(Classification((3, 1), ("a", "b"), (0.9, 0.1)), at(0))
    assert (found.label_ids, found.labels, found.scores) == ((3,), ("a",), (0.9,))


def test_tracks_long_gone_are_forgotten_and_those_held_still_are_not() -> None:
    memory: TrackMemory[None] = TrackMemory(lambda: None)
    minute = 60 * 10**9
    memory.observe([1, 2], 0)
    memory.observe([2], 90 * minute)  # a gate held everything in between
    assert 1 in memory
    for k in range(2100):
        memory.observe([2], 90 * minute + k * 10**9)
    assert 1 not in memory
    assert 2 in memory


def test_rows_are_chosen_by_a_list_as_well(tracks: Tracks) -> None:
    rows = tracks(t1=(0.1, 0.5), t2=(0.2, 0.5))
    chosen = [
        rows.select([False, True]),
        rows.select([1]),
        rows.select([]),
        rows.select([]).select([]),
    ]
    assert [len(one) for one in chosen] == [1, 1, 0, 0]


@pytest.mark.slow
def test_detections_go_to_supervision_and_back(tracks: Tracks) -> None:
    pytest.importorskip("supervision")
    rows = tracks(t1=(0.1, 0.5), t2=(0.2, 0.5)).with_attribute("hat", ({"label": "cap"}, None))
    assert Detections.from_supervision(rows.to_supervision()).to_json() == rows.to_json()
