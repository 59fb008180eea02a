"""The origin and the speed of a crossing, and the stays in a zone."""

from dataclasses import replace

import pytest

import edgesdk as edge
from edgesdk.errors import EdgeError
from edgesdk.graph.compiler import compile_applications
from edgesdk.graph.operators.bytetrack import ByteTrack
from edgesdk.programs import watch
from edgesdk.runtime.pipeline.stages import StageGraph
from edgesdk.support.time_units import SECOND
from edgesdk.testing import ScriptedDetector
from tests.graph.scripted_tracks import SIZE, detected, glide, play, zone_at
from tests.graph.test_tracking import OPTIONS, frame

GROUND = [[0, 0, 0, 0], [1, 0, 64, 0], [1, 1, 64, 36], [0, 1, 0, 36]]  # 20 pixels per metre
FPS = 5


def upright(x):
    return [[x, 0], [x, 1]]


def drive(metres_per_second, label="car"):
    step = round(metres_per_second * 20 / FPS)
    boxes = [(x, 300, x + 200, 400) for x in range(20, SIZE[0] - 220, abs(step))]
    return [[], *([(label, box)] for box in (boxes if step > 0 else boxes[::-1]))]


def crossings(script, **params):
    detector = ScriptedDetector(script)
    app = detector.replace_in(watch.with_params(classes=["car"], fps=FPS, **params))
    found = {}
    for result in edge.run(app, detector.frames(*SIZE), fps=FPS, progress=False):
        for name in params["lines"]:
            for crossing in result[name].fields["crossings"]:
                found[name] = crossing
    return found


@pytest.mark.slow
@pytest.mark.parametrize("speed", [8, -8, 33, -33])
def test_crossings_in_one_frame_follow_the_path_and_have_its_speed(speed):
    lines = {"b": upright(0.5), "c": upright(0.51), "a": upright(0.49)}
    found = crossings(drive(speed), lines=lines, ground=GROUND)

    origins = [None, "a", "b"] if speed > 0 else ["b", "c", None]
    assert [found[name]["origin"] for name in "abc"] == origins
    assert [one["speed"] for one in found.values()] == pytest.approx([abs(speed)] * 3, rel=0.03)


@pytest.mark.slow
def test_without_a_ground_there_is_no_speed():
    (crossing,) = crossings(drive(8), lines={"a": upright(0.5)}).values()
    assert crossing["origin"] is None
    assert "speed" not in crossing


@pytest.mark.parametrize(
    ("ground", "cause"),
    [
        (GROUND[:3], "4 to 100 rows"),
        ([[0, 0, 0, 0], [1, 0, 64, 0], [1, 1, 0, 36], [0, 1, 64, 36]], "fold"),
        ([[0, 0, 0, 0], [0.5, 0, 32, 0], [1, 0, 64, 0], [0, 1, 0, 36]], "no three lie on a line"),
        ([[x, y, 1000 * east, 1000 * south] for x, y, east, south in GROUND], "metres"),
        ([*GROUND, [0.5, 0.5, 60, 5]], "from where the others put it"),
    ],
)
def test_an_impossible_ground_is_refused(ground, cause):
    with pytest.raises(EdgeError, match=cause):
        crossings([[]], lines={"a": upright(0.5)}, ground=ground)


INSIDE = (600, 300, 660, 460)


def stand(seconds):
    return glide("person", (0, INSIDE), (seconds, INSIDE))


def away(seconds):
    return [[]] * round(seconds * FPS)


def stays(script):
    values = play(zone_at(400, 200, 900, 600), away(1) + script)
    return [stay["seconds"] for value in values for stay in value.fields["exits"]]


def test_a_stay_excludes_the_time_after_it_and_bridges_a_short_absence():
    assert stays(stand(6) + away(2)) == []
    assert stays(stand(6) + away(3)) == [6]
    assert stays(stand(3) + away(2) + stand(3) + away(3)) == [8]


def test_an_exit_has_the_last_length_that_was_reported_inside():
    walk = glide("person", (0, (200, 300, 260, 460)), (10, (1200, 300, 1260, 460)))
    values = [value.fields for value in play(zone_at(400, 200, 900, 600), walk)]
    (stay,) = (stay for fields in values for stay in fields["exits"])
    assert stay["seconds"] == max(one for fields in values for one in fields["stays"])
    assert (stay["label"], stay["seconds"]) == ("person", pytest.approx(5, abs=0.25))


@pytest.mark.parametrize("interruption", ["reconnection", "failover"])
def test_an_interrupted_stay_is_not_reported(interruption):
    tracker, zone = ByteTrack(**OPTIONS), zone_at(400, 200, 900, 600)
    exits = []
    for number, objects in enumerate(away(1) + stand(8) + away(4)):
        info = frame(number / FPS)
        if interruption == "reconnection" and number >= 20:
            info = replace(info, incarnation=info.incarnation + 1)
            objects = []
        elif number == 20:
            state, zone = zone.export_state(), zone_at(400, 200, 900, 600)
            zone.import_state(state)
        tracks = tracker.step(detected(objects), info)
        exits += zone.step(tracks, info, tracker.context).fields["exits"]
    assert exits == []


def test_a_line_keeps_its_state_when_only_its_ground_changes():
    def graph(line, **params):
        app = ScriptedDetector([[]]).replace_in(watch.with_params(lines={"a": line}, **params))
        return StageGraph(compile_applications([(app, "door")], resolve=None), "door")

    def is_continued(new):
        pairs = new.common_stages(graph(upright(0.5)))
        return any(stage.planned.kind == "line_count" for stage, _ in pairs)

    assert is_continued(graph(upright(0.5), ground=GROUND))
    assert not is_continued(graph(upright(0.6), ground=GROUND))
    assert not is_continued(graph(upright(0.5), ground=GROUND, fps=10))


def timed_stays(zone, frames):
    """Returns the stays in *frames*, each of which is a time, an incarnation and its objects."""
    tracker = ByteTrack(**OPTIONS)
    exits = []
    for seconds, incarnation, objects in frames:
        info = replace(frame(seconds), incarnation=incarnation)
        tracks = tracker.step(detected(objects), info)
        exits += zone.step(tracks, info, tracker.context).fields["exits"]
    return [stay["seconds"] for stay in exits]


def timed(script, start_s=0, incarnation=1):
    return [(start_s + i / FPS, incarnation, objects) for i, objects in enumerate(script)]


def test_a_stay_includes_the_time_for_which_a_gate_held_the_frames():
    frames = timed(away(1) + stand(3)) + timed(away(4), start_s=12)
    assert timed_stays(zone_at(400, 200, 900, 600), frames) == [11]


@pytest.mark.parametrize(("absent_s", "count"), [(0.2, 1), (2, 2)])
def test_only_an_object_that_had_left_before_the_gate_closed_begins_a_new_stay(absent_s, count):
    frames = timed(away(1) + stand(3) + away(absent_s)) + timed(stand(3) + away(4), start_s=14)
    assert len(timed_stays(zone_at(400, 200, 900, 600), frames)) == count


def test_an_outage_does_not_join_two_objects_on_one_spot():
    frames = timed(away(1) + stand(3)) + timed(stand(3) + away(4), start_s=25, incarnation=2)
    assert timed_stays(zone_at(400, 200, 900, 600), frames) == []


def test_an_object_that_has_arrived_before_a_restart_has_no_stay():
    zone = zone_at(400, 200, 900, 600)
    zone.counted_before.expect(0)
    assert timed_stays(zone, timed(stand(3) + away(4) + stand(2) + away(4))) == [2]


def ended_stays(frames, origin_s=0):
    """Returns the lengths of the stays in *frames*, and the number of those without one."""
    tracker, zone = ByteTrack(**OPTIONS), zone_at(400, 200, 900, 600)
    values = []
    for seconds, incarnation, objects in frames:
        info = replace(frame(seconds), incarnation=incarnation, origin_ns=origin_s * SECOND)
        values.append(zone.step(tracker.step(detected(objects), info), info, tracker.context))
    lengths = [stay["seconds"] for value in values for stay in value.fields["exits"]]
    return lengths, sum(len(value.fields["unmeasured"]) for value in values)


def test_an_object_that_is_inside_when_the_counter_begins_has_no_length():
    frames = timed(stand(3) + away(4) + stand(2) + away(4), start_s=100)
    assert ended_stays(frames) == ([2], 1)


@pytest.mark.parametrize(("empty_s", "stays"), [(0, ([], 1)), (0.4, ([3], 0))])
def test_an_object_in_the_first_frame_of_a_file_has_no_length(empty_s, stays):
    frames = timed(away(empty_s) + stand(3) + away(4), start_s=100)
    assert ended_stays(frames, origin_s=100) == stays


def test_a_stay_through_an_outage_is_unmeasured_once():
    frames = timed(away(1) + stand(3)) + timed(stand(3) + away(4), start_s=9, incarnation=2)
    assert ended_stays(frames) == ([], 1)


@pytest.mark.slow
def test_the_same_line_on_a_filtered_stream_is_no_origin():
    @edge.app
    def by_class(camera):
        tracks = camera.detect("objects").track()
        streams = {"all": tracks, "cars": tracks.filter(classes=["car"])}
        return {
            f"{name}_{arm}": stream.line_count(line=upright(x))
            for name, stream in streams.items()
            for arm, x in (("west", 0.3), ("east", 0.7))
        }

    detector = ScriptedDetector(drive(8))
    origins = {}
    for result in edge.run(detector.replace_in(by_class), detector.frames(*SIZE), fps=FPS):
        for name in ("all_west", "all_east", "cars_west", "cars_east"):
            for crossing in result[name].fields["crossings"]:
                origins[name] = crossing["origin"]
    assert list(origins.values()) == [None, None, "all_west", "cars_west"]


def test_at_a_slow_rate_one_missed_frame_parts_two_stays():
    script = [[], *[[("person", INSIDE)]] * 6, [], []] * 2
    frames = [(5 * number, 1, objects) for number, objects in enumerate(script)]
    assert len(timed_stays(zone_at(400, 200, 900, 600), frames)) == 2
