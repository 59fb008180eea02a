"""Counters judge an object over several frames: its way through a zone, its class and its rider."""

from dataclasses import replace

import pytest

from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.graph.operators.count import Dwell, TrackCount
from tests.graph.scripted_tracks import LABELS, counted, detected, line_at, play, zone_at
from tests.graph.test_tracking import OPTIONS, frame

NARROW = 620, 400, 660, 600
YARD = 700, 300, 1100, 700


def car(middle, bottom=500, label="car"):
    return label, (middle - 140, bottom - 100, middle + 140, bottom)


def bicycle(left):
    return "bicycle", (left, 450, left + 170, 560)


def rider(left):
    return "person", (left + 40, 360, left + 125, 530)


def only(label):
    return lambda tracks: tracks.select([each == label for each in tracks.labels])


@pytest.mark.parametrize("first", [160, 200], ids=["one frame inside", "none inside"])
def test_a_car_through_a_narrow_zone_is_counted_and_listed_once(first):
    script = [[car(middle)] for middle in range(first, 1100, 120)]
    values = play(zone_at(*NARROW), script)
    assert [value.fields["inside"] for value in values if value.fields["now"]] == [[1]]
    assert values[-1].fields["total"] == 1
    assert counted(zone_at(*NARROW, confirm=3), script) == []


@pytest.mark.parametrize("jump_at", [None, 520, 640, 760])
def test_a_car_beside_a_zone_is_not_counted_even_if_its_box_jumps_once(jump_at):
    script = [[car(middle, 430 if middle == jump_at else 390)] for middle in range(160, 1100, 120)]
    assert counted(zone_at(*NARROW), script) == []


def test_a_standing_box_that_jumps_over_a_zone_is_not_counted():
    script = [[car(middle)] for middle in [600] * 5 + [680] + [600] * 5]
    assert counted(zone_at(*NARROW), script) == []


@pytest.mark.parametrize(("usual", "rare"), [("truck", "car"), ("standing", "fallen")])
def test_a_crossing_and_an_entry_have_the_usual_class(usual, rare):
    script = [[car(x, label=rare if 620 < x < 780 else usual)] for x in range(160, 1100, 30)]
    assert counted(line_at(x=640), script) == counted(zone_at(*YARD), script) == [usual]


@pytest.mark.parametrize(
    ("usual", "last", "reported"), [("truck", "car", "truck"), ("standing", "fallen", "fallen")]
)
def test_a_row_has_the_usual_class_only_if_detectors_confuse_the_two(usual, last, reported):
    tracker = ByteTrack(**OPTIONS)
    for number, label in enumerate([usual] * 5 + [last]):
        tracks = tracker.step(detected([car(600, label=label)]), frame(number / 5))
    assert (tracks.labels, tracks.label_ids.tolist()) == ((reported,), [LABELS.index(reported)])


def test_a_bus_that_recedes_does_not_become_a_car():
    tracker = ByteTrack(**OPTIONS)
    for number in range(40):
        side = 3000 / (10 + number)
        row = "bus" if number < 8 else "car", (500, 100, 500 + side, 100 + side)
        assert tracker.step(detected([row]), frame(number / 5)).labels == ("bus",)


def test_a_crossing_has_the_label_of_a_custom_operator():
    def renamed(tracks):
        return replace(tracks, labels=("taxi",) * len(tracks))

    script = [[car(middle)] for middle in range(160, 1100, 60)]
    assert counted(line_at(x=640), script, between=renamed) == ["taxi"]


@pytest.mark.parametrize("missed", [(), range(450, 800), range(-80, 200)], ids=str)
def test_a_cyclist_counts_once_as_a_bicycle_even_where_that_is_missed(missed):
    script = [[rider(x)] + [bicycle(x)] * (x not in missed) for x in range(-60, 1100, 70)]
    assert counted(line_at(x=640), script) == counted(zone_at(*YARD), script) == ["bicycle"]
    assert play(TrackCount(), script)[-1].fields == {"now": 1, "total": 1, "new": []}
    assert play(Dwell(polygon=None, anchor="bottom", confirm=2), script)[-1].fields["now"] == 1


def test_a_cyclist_who_waits_before_the_line_is_still_one():
    lefts = [*range(100, 500, 50), *[500] * 30, *range(500, 800, 25)]
    assert counted(line_at(x=640), [[rider(x), bicycle(x)] for x in lefts]) == ["bicycle"]


def test_a_counter_of_people_alone_counts_riders():
    script = [[rider(x)] + [bicycle(x)] * (x != 620) for x in range(60, 1100, 70)]
    assert counted(line_at(x=640), script, between=only("person")) == ["person"]


def test_a_person_beside_a_parked_bicycle_is_a_pedestrian():
    script = [[rider(x), bicycle(580)] for x in range(200, 900, 25)]
    assert counted(line_at(x=640), script) == ["person"]


def test_a_cyclist_who_parks_and_walks_on_is_a_pedestrian():
    script = [[rider(x), bicycle(min(x, 300))] for x in range(50, 900, 25)]
    assert counted(line_at(x=640), script) == ["person"]


def test_a_parked_bicycle_that_is_no_longer_detected_does_not_follow_its_owner():
    script = [[rider(x), bicycle(x)] for x in [*range(50, 400, 40), *[400] * 10]]
    script += [[rider(x)] for x in range(400, 800, 25)]
    assert counted(line_at(x=640), script) == ["person"]


def test_a_bicycle_that_is_first_detected_beyond_the_line_counts_with_its_rider():
    script = [[rider(x - 50)] + [bicycle(x)] * (x > 560) for x in range(100, 900, 30)]
    assert counted(line_at(x=640), script) == ["bicycle"]


def test_someone_who_walks_beside_a_cyclist_is_a_pedestrian():
    script = []
    for x in range(100, 900, 25):
        script.append([rider(x), bicycle(x), ("person", (x - 15, 390, x + 45, 580))])
    assert sorted(counted(line_at(x=640), script)) == ["bicycle", "person"]


def test_a_cyclist_counts_once_at_a_high_frame_rate():
    script = [[rider(x), bicycle(x)] for x in range(100, 400, 8)]
    assert play(TrackCount(), script, fps=25)[-1].fields["total"] == 1
    assert counted(zone_at(0, 0, 1280, 720), script, fps=25) == ["bicycle"]


def test_a_lasting_change_between_unrelated_classes_is_believed_and_keeps_the_track():
    script = [[car(x, label="standing" if x < 480 else "fallen")] for x in range(160, 1360, 20)]
    assert counted(line_at(x=640), script) == ["fallen"]
    assert play(TrackCount(), script)[-1].fields["total"] == 1


def test_two_cyclists_side_by_side_are_two():
    script = []
    for x in range(100, 900, 40):
        second_bicycle = [bicycle(x + 75)] * (x > 300)
        script.append([bicycle(x), *[rider(x)] * (x > 300), rider(x + 75), *second_bicycle])
    assert play(TrackCount(), script)[-1].fields["total"] == 2


def test_tracks_without_labels_are_counted_and_recorded():
    def unlabelled(tracks):
        return replace(tracks, labels=())

    assert counted(zone_at(*YARD), [[car(800)]] * 3, between=unlabelled) == [""]
    assert unlabelled(detected([car(800)])).to_json()["items"][0]["label"] == ""
