"""Counters with ``when=``, scripted signals, and the changes of states."""

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.errors import EdgeError, GraphError
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.operators.count import TrackCount, ZoneCount
from edgesdk.testing import ScriptedDetector, ScriptedSignal

MIDDLE = [(0.5, 1), (0.5, 0)]  # at x = 320
RIGHT = [(0.5, 0), (1, 0), (1, 1), (0.5, 1)]


@edge.app(deadline="60s")
def junction(camera):
    is_red = camera.signal("phase").equals("red")
    tracks = camera.sample(fps=5).detect("any").track()
    return {
        "all": tracks.line_count(line=MIDDLE),
        "line": tracks.line_count(line=MIDDLE, confirm=3, when=is_red),
        "zone": tracks.zone_count(polygon=RIGHT, confirm=3, when=is_red),
        "cars": tracks.count(when=is_red),
    }


def run(xs, phases):
    """A car has its middle at each of *xs*, or is absent. A phase is r, g, or ? for unknown."""
    script = [[] if x is None else [("car", (x - 50, 200, x + 50, 280))] for x in xs]
    detector = ScriptedDetector(script)
    values = [{"r": "red", "g": "green"}.get(phase) for phase in phases.ljust(len(xs), phases[-1])]
    app = ScriptedSignal("phase", values).replace_in(detector.replace_in(junction))
    return list(edge.run(app, detector.frames(640, 480), fps=5))


def outcome(results, output):
    """Returns how many objects were counted, and how many had an unknown condition."""
    fields = results[-1][output].fields
    unknown = sum(len(result[output].fields["unknown"]) for result in results)
    return fields.get("in", fields.get("total")), unknown


DRIVING = range(225, 425, 10)  # it crosses between its frames 9 and 10


@pytest.mark.parametrize("output", ["line", "zone"])
@pytest.mark.parametrize(
    ("phases", "expected"),
    [
        ("r", (1, 0)),
        ("g", (0, 0)),
        ("r" * 11 + "g", (1, 0)),
        ("g" * 11 + "r", (0, 0)),
        ("g" * 9 + "rrg", (1, 0)),
        ("g" * 10 + "r", (0, 1)),
        ("r" * 10 + "g", (0, 1)),
        ("?", (0, 1)),
        ("r" * 8 + "????r", (0, 1)),
        ("?" * 9 + "rr?", (1, 0)),
    ],
)
def test_the_condition_is_judged_at_the_crossing(phases, expected, output):
    results = run(DRIVING, phases)
    assert outcome(results, output) == expected
    assert results[-1]["all"].fields["in"] == 1


@pytest.mark.parametrize(
    "waiting",
    [[300] * 20, [318] * 20, [322] * 20, [319, 321] * 10, [316] * 9 + [321] * 2 + [316] * 9],
)
def test_a_car_that_waits_at_red_and_leaves_at_green_never_counts(waiting):
    xs = [*range(250, 300, 10), *waiting, *range(330, 430, 10)]
    results = run(xs, "r" * 25 + "g" * 5 + "r")
    assert results[-1]["all"].fields["in"] == 1
    assert outcome(results, "line")[0] == 0
    assert outcome(results, "zone")[0] == (waiting[0] == 322)  # that car has driven in at red


def test_a_car_that_has_crossed_at_green_and_jitters_at_red_is_not_accused():
    xs = [*range(250, 311, 10), *[323] * 12, 319, *[323] * 7, *range(330, 450, 10)]
    assert outcome(run(xs, "g" * 12 + "r"), "line") == (0, 1)


def test_a_car_that_has_entered_at_green_is_not_accused_with_a_new_track():
    xs = [*range(255, 356, 10), *[355] * 5, *[None] * 20, *[355] * 10]
    assert outcome(run(xs, "g" * 20 + "r"), "zone") == (0, 1)


@pytest.mark.parametrize("step", [1, 3, 10, 40])
def test_a_condition_that_is_always_true_changes_no_count(step):
    results = run(range(320 - 8 * step + 1, 320 + 6 * step + 30, step), "r")
    assert [outcome(results, output) for output in ("line", "zone", "cars")] == [(1, 0)] * 3


def test_a_zone_ignores_a_track_whose_entry_has_not_counted():
    results = run([*DRIVING, *[None] * 20], "g" * 14 + "r")
    for field in ("inside", "entries", "exits", "unmeasured"):
        assert not any(result["zone"].fields[field] for result in results)


@pytest.mark.parametrize(("phases", "count"), [("g" * 5 + "rg", 1), ("r" * 5 + "gr", 0)])
def test_a_track_counts_by_the_frame_in_which_it_appeared(phases, count):
    results = run([*[None] * 5, *DRIVING], phases)
    assert outcome(results, "cars") == (count, 0)
    assert results[-1]["cars"].fields["now"] == count


@edge.operator(version=1)
def brightness(frame) -> float:
    return float(frame.mean())


@pytest.mark.parametrize(
    ("condition", "error"),
    [
        (lambda camera: True, "expected a stream of booleans"),
        (lambda camera: camera.signal("phase"), r"add \.equals"),
        (lambda camera: camera.detect("any"), "expected a stream of booleans"),
        (lambda camera: camera.sample(fps=1).apply(brightness), "from the same frames"),
        (lambda camera: camera.signal("phase").equals(1), "a text such as"),
    ],
)
def test_a_stream_that_is_no_condition_is_refused(condition, error):
    @edge.app
    def app(camera):
        return camera.sample(fps=5).detect("any").track().count(when=condition(camera))

    with pytest.raises(GraphError, match=error):
        app.build()


def test_a_value_that_is_no_boolean_fails_its_frame():
    @edge.app
    def app(camera):
        return camera.detect("any").track().count(when=camera.apply(brightness))

    detector = ScriptedDetector([[]])
    with pytest.raises(EdgeError, match="expected True, False or None"):
        [result["output"] for result in edge.run(detector.replace_in(app), detector.frames())]


def test_a_signal_that_the_camera_lacks_is_refused():
    detector = ScriptedDetector([[]])
    with pytest.raises(GraphError, match=r"has no signal 'phase'; add \[cameras\."):
        list(edge.run(detector.replace_in(junction), detector.frames()))


def results_of(build, values, fps=1):
    @edge.app(deadline="60s")
    def app(camera):
        return build(camera)

    frames = [np.zeros((8, 8, 3), np.uint8)] * len(values)
    return list(edge.run(ScriptedSignal("door", values).replace_in(app), frames, fps=fps))


def test_a_signal_has_only_the_sampled_frames():
    def build(camera):
        return {"door": camera.signal("door"), "light": camera.sample(fps=1).apply(brightness)}

    results = results_of(build, list("abcdefghij"), fps=5)
    assert [result["door"] for result in results] == ["a", "f"]


@pytest.mark.parametrize(
    ("states", "options", "expected"),
    [
        ("aaabbbbaaa", {}, {5: "b", 9: "a"}),
        ("aaabbabbaa", {}, {}),
        ("aaabb?bbb", {}, {8: "b"}),
        ("bbb", {}, {}),
        ("bbb", {"initial": "a"}, {2: "b"}),
    ],
)
def test_a_change_is_reported_once_it_has_lasted(states, options, expected):
    values = [None if state == "?" else state for state in states]
    results = results_of(lambda camera: camera.signal("door").changes(after=2, **options), values)
    labels = {n: event.label for n, result in enumerate(results) for event in result["output"]}
    assert labels == expected


def test_booleans_and_any_text_have_labels():
    def build(camera):
        door = camera.signal("door")
        return {"open": door.equals("open").changes(label="open"), "text": door.changes()}

    results = results_of(build, ["open", "a\n" + "b" * 100])
    assert [result["open"][0].label for result in results] == ["open", "not open"]
    assert results[1]["text"] == [edge.Event("a " + "b" * 62, fields={"previous": "open"})]


def test_numpys_boolean_is_a_state():
    @edge.operator(version=1)
    def is_dark(frame):
        return frame.max() < 10

    (result,) = results_of(lambda camera: camera.apply(is_dark), ["a"])
    assert (result.state, result["output"]) == ("ok", True)


def test_an_initial_state_of_another_type_is_refused():
    (result,) = results_of(
        lambda camera: camera.signal("door").equals("a").changes(initial="off"), ["a"]
    )
    with pytest.raises(EdgeError, match="all booleans or all texts"):
        result["output"]


@pytest.mark.parametrize("later", [[362] * 10, range(350, 500, 10)])
def test_a_hidden_car_that_has_crept_on_or_drives_off_is_not_accused(later):
    xs = [*range(250, 351, 10), *[350] * 5, *[None] * 20, *later]
    assert outcome(run(xs, "g" * 20 + "r"), "zone") == (0, 1)


@pytest.mark.parametrize(("phase", "expected"), [("r", (0, 1)), ("g", (0, 0))])
@pytest.mark.parametrize("later", [[None] * 20, range(310, 200, -10)])
def test_a_car_that_was_only_just_inside_is_unknown(later, phase, expected):
    xs = [*range(259, 320, 10), *[324] * 10, *later]
    assert outcome(run(xs, phase), "zone") == expected


def conditional_counter(kind):
    if kind == "count":
        return TrackCount(when=True)
    return ZoneCount(polygon=RIGHT, anchor="bottom", confirm=1, when=True)


def present_after(counter, steps, first_number=0):
    """Each step has the tracks inside and the condition. Returns the last ``now``."""
    for number, (ids, value) in enumerate(steps, first_number):
        time_ns = (number + 50) * 200_000_000
        info = FrameInfo(number + 1, 1, time_ns, time_ns, 640, 480)
        boxes = np.array([(250 + 100 * one, 200, 300 + 100 * one, 280) for one in ids], np.float32)
        cars = edge.Detections(
            boxes.reshape(-1, 4),
            np.ones(len(ids), np.float32),
            np.zeros(len(ids), np.int32),
            ("car",) * len(ids),
        )
        counter.condition.add(value, info)
        measurement = counter.step(cars.with_track_ids(np.array(ids, np.int64)), info)
    return measurement.fields["now"]


@pytest.mark.parametrize("kind", ["count", "zone"])
def test_a_car_that_came_at_green_stays_left_out_after_a_handover_and_a_restart(kind):
    first = conditional_counter(kind)
    steps = [*[([], False)] * 10, *[([1], False)] * 5, *[([1], True)] * 5, *[([1, 2], True)] * 5]
    assert present_after(first, steps) == 1

    successor = conditional_counter(kind)
    successor.import_state(first.export_state())
    assert present_after(successor, [([1, 2], True)] * 5, len(steps)) == 1

    restarted = conditional_counter(kind)
    restarted.counted_before.expect(1)
    assert present_after(restarted, [([1, 2], True)] * 5) == 0
