"""``classify(settle=True)`` gives each track one answer, which its counts carry."""

import pytest

import edgesdk as edge
from edgesdk.errors import GraphError
from edgesdk.programs import watch
from edgesdk.testing import ScriptedClassifier, ScriptedDetector

FRAME = 0, 0, 640, 480
MIDDLE = [(0.5, 1), (0.5, 0)]
RIGHT = [(0.5, 0), (1, 0), (1, 1), (0.5, 1)]


@edge.app(deadline="60s")
def colours(camera, *, settle: bool = True):
    tracks = camera.detect("any").track()
    if settle:
        tracks = tracks.classify("paint", name="colour", settle=True)
    line, zone = tracks.line_count(line=MIDDLE), tracks.zone_count(polygon=RIGHT)
    return {"tracks": tracks, "line": line, "zone": zone}


def driving(start_x, frames=20, label="car"):
    return [[(label, (x, 200, x + 80, 260))] for x in range(start_x, start_x + 12 * frames, 12)]


def run(app, script, answers):
    detector = ScriptedDetector(script)
    app = detector.replace_in(app)
    if answers:
        app = ScriptedClassifier([[(one, FRAME, 0.9)] for one in answers]).replace_in(app)
    return list(edge.run(app, detector.frames(640, 480), fps=5))


def listed(results, output, field):
    return [item for result in results for item in result[output].fields.get(field, ())]


def test_a_track_keeps_its_class_and_its_counts_carry_the_answer():
    script = [[]] * 5 + driving(100) + [[]] * 20
    results = run(colours, script, ["red"] * len(script))
    tracks = results[24]["tracks"]
    assert (tracks.labels, tracks.attributes["colour"][0]["label"]) == (("car",), "red")
    for output, field in (("line", "crossings"), ("zone", "entries"), ("zone", "exits")):
        (item,) = listed(results, output, field)
        assert (item["label"], item["attributes"]) == ("car", {"colour": "red"})
    assert not listed(results, "line", "settled")


def test_a_late_answer_is_reported_once_and_changes_no_count():
    script = driving(255)
    results = run(colours, script, ["red"] * 20)
    plain = run(colours.with_params(settle=False), script, None)
    for output, field in (("line", "in"), ("zone", "total")):
        assert [one[output].fields[field] for one in results] == [
            one[output].fields[field] for one in plain
        ]
        (late,) = listed(results, output, "settled")
        assert (late["tracks"], late["attributes"]) == ([1], {"colour": "red"})
    assert listed(results, "line", "crossings")[0]["attributes"] == {}


def test_a_track_whose_crops_disagree_has_no_attribute():
    results = run(colours, driving(100), [f"colour {number}" for number in range(20)])
    assert results[-1]["tracks"].attributes == {"colour": (None,), "attributes": ({},)}


def test_one_wrong_crop_is_outvoted():
    results = run(colours, driving(100), ["blue"] * 2 + ["red"] * 18)
    assert results[-1]["tracks"].attributes["attributes"] == ({"colour": "red"},)


@pytest.mark.parametrize(("label", "expected"), [("person", {"helmet": "none"}), ("car", {})])
def test_watch_takes_classifiers(label, expected):
    helmet = {"model": "helmets", "classes": ["person"]}
    app = watch.with_params(
        model="any",
        classes=["person", "car"],
        lines={"gate": MIDDLE},
        attributes={"helmet": helmet},
    )
    (crossing,) = listed(run(app, driving(100, label=label), ["none"] * 20), "gate", "crossings")
    assert crossing["attributes"] == expected


@pytest.mark.parametrize(
    ("build", "error"),
    [
        (lambda found: found.classify("m", settle=True), r"call \.track\(\) first"),
        (lambda found: found.track().classify("m", settle=True, top=2), "one answer"),
        (lambda found: found.track().classify("m", classes=["car"]), "use filter"),
    ],
)
def test_settings_that_cannot_settle_are_refused(build, error):
    @edge.app
    def app(camera):
        return build(camera.detect("any"))

    with pytest.raises(GraphError, match=error):
        run(app, [[]], None)
