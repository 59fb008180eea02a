"""An operator's own events, and what such operators need, on scripted detections."""

import re

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.errors import EdgeError, GraphError
from edgesdk.graph.operators.reporting.event_count import MAX_PER_MINUTE
from edgesdk.testing import ScriptedDetector

SQUARE = [(0, 0, 0, 0), (1, 0, 64, 0), (1, 1, 64, 48), (0, 1, 0, 48)]  # ten pixels are a metre


def run(app, script, fps=10):
    detector = ScriptedDetector(script)
    return list(edge.run(detector.replace_in(app), detector.frames(640, 480), fps=fps))


def returning(value_of):
    @edge.operator(version=1)
    def report(tracks: edge.Detections) -> list[edge.Event]:
        return value_of()

    @edge.app(deadline="60s")
    def app(camera):
        return camera.detect("any").track().apply(report)

    return app


def test_an_event_takes_the_values_of_numpy():
    fields = {"metres": np.float32(1.5), "people": np.int64(2), "fast": np.True_, "lane": "Ä"}
    event = edge.Event(np.str_("close call"), np.array([3, 4]), fields)
    assert event == edge.Event("close call", [3, 4], {**fields, "metres": 1.5, "fast": True})
    assert [type(value) for value in event.fields.values()] == [float, int, bool, str]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"label": ""}, "label is ''; expected one line of 1 to 64"),
        ({"label": "a\nb"}, "expected one line"),
        ({"label": "x" * 65}, "expected one line"),
        ({"tracks": 3}, "tracks is 3; expected a list"),
        ({"tracks": [1.5]}, "expected a list of up to 16 track ids"),
        ({"tracks": range(17)}, "expected a list of up to 16 track ids"),
        ({"fields": {"a": [1]}}, r"fields\['a'\] is \[1\]; expected a finite number"),
        ({"fields": {"a": float("nan")}}, "is nan"),
        ({"fields": {"a": None}}, "leave out a value that is unknown"),
        ({"fields": {"a": "x" * 201}}, "up to 200 characters"),
        ({"fields": {"a": "\ud800"}}, "a text"),
        ({"fields": {1: 1}}, "a name in fields is 1"),
        ({"fields": dict.fromkeys("abcdefghijklmnopq", 1)}, "up to 16 entries"),
        ({"attributes": {"a": 1}}, "give numbers as fields"),
    ],
)
def test_an_event_beyond_the_limits_is_refused(arguments, error):
    with pytest.raises(ValueError, match=error):
        edge.Event(**{"label": "x"} | arguments)


@pytest.mark.parametrize(
    ("value_of", "error"),
    [
        (lambda: edge.Event("x"), "expected a list of edge.Event"),
        (lambda: None, "or [] for none"),
        (lambda: [{"label": "x"}], "expected only edge.Event"),
        (lambda: [edge.Event("x")] * 101, "returned 101 events for one frame"),
        (lambda: [edge.Event("x", fields={"a": {}})], "fields['a'] is {}"),
    ],
)
def test_a_wrong_value_fails_its_frame_and_names_the_operator(value_of, error):
    with pytest.raises(EdgeError, match=rf"test_own_events.py:\d+: report: .*{re.escape(error)}"):
        run(returning(value_of), [[]])[0]["output"]


def test_events_without_the_annotation_are_refused():
    @edge.operator(version=1)
    def report(tracks):
        return [edge.Event("x")]

    @edge.app
    def app(camera):
        return camera.detect("any").apply(report)

    with pytest.raises(EdgeError, match=re.escape("annotate it: -> list[edge.Event]")):
        run(app, [[]])[0]["output"]


def test_a_flood_is_cut_to_the_limit():
    results = run(returning(lambda: [edge.Event("x")] * 100), [[]] * 11, fps=1)
    counts = [len(result["output"]) for result in results]
    assert counts[:3] == [100] * 3
    assert sum(counts) == MAX_PER_MINUTE + MAX_PER_MINUTE * 10 // 60


def test_a_window_of_events_is_refused():
    @edge.app
    def windowed(camera):
        return returning(list)(camera).window(seconds=10)

    with pytest.raises(GraphError, match="Counts has an output's events"):
        run(windowed, [[]])


def test_tracks_have_a_position_and_a_velocity_on_the_ground():
    @edge.app(deadline="60s")
    def app(camera):
        return camera.detect("any").track().on_ground(SQUARE)

    script = [[("car", (100 + 10 * n, 300 - 5 * n, 200 + 10 * n, 360 - 5 * n))] for n in range(15)]
    results = run(app, script)
    assert results[1]["output"].attributes["velocity"] == (None,)
    columns = results[-1]["output"].attributes
    assert columns["position"][0] == pytest.approx((29, 29), abs=0.2)
    assert columns["velocity"][0] == pytest.approx((10, -5), abs=0.3)


def test_a_hidden_track_is_alive_until_it_has_ended():
    @edge.app(deadline="60s")
    def app(camera):
        tracks = camera.detect("any").track(lost="1s")
        return {"tracks": tracks, "alive": tracks.alive()}

    results = run(app, [[("car", (100, 100, 200, 160))]] * 5 + [[]] * 20)
    assert (len(results[8]["tracks"]), results[8]["alive"]) == (0, [1])
    assert results[-1]["alive"] == []


def test_an_event_has_the_boxes_of_all_streams_of_its_operator():
    @edge.operator(version=1)
    def pair(people: edge.Detections, cars: edge.Detections) -> list[edge.Event]:
        return [edge.Event("pair", [*people.track_ids, *cars.track_ids])]

    records = []

    @edge.app(deadline="60s")
    def app(camera):
        tracks = camera.detect("any").track()
        events = tracks.filter(classes="person").apply(pair, tracks.filter(classes="car"))
        return events.to_callback(records.append)

    run(app, [[("person", (10, 10, 50, 110)), ("car", (300, 100, 400, 160))]])
    (event,) = records[0]["outputs"]["output"]["events"]
    assert event["boxes"] == [[10, 10, 50, 110], [300, 100, 400, 160]]


def test_custom_values_with_similar_names_stay_as_they_are():
    @edge.operator(version=1)
    def with_vectors(tracks: edge.Detections) -> edge.Detections:
        return tracks.with_attribute("attributes", np.ones((len(tracks), 3)))

    @edge.operator(version=1)
    def measure(tracks: edge.Detections) -> edge.Measurement:
        return edge.Measurement("event_count", {"count": 1})

    @edge.app(deadline="60s")
    def app(camera):
        tracks = camera.detect("any").track().apply(with_vectors)
        return {"cars": tracks.count(), "own": tracks.apply(measure)}

    last = run(app, [[("car", (300, 100, 400, 160))]] * 3)[-1]
    assert (last["cars"].fields["total"], last["own"].fields) == (1, {"count": 1})
