"""An application can be tested without its model."""

import pytest

import edgesdk as edge
from edgesdk.errors import UsageError
from edgesdk.testing import ScriptedDetector


@edge.app
def door(camera):
    frames = camera.sample(fps=10).gate()
    persons = frames.detect("no-such-model", classes="person", score=0.5, regions="auto")
    return {"persons": persons, "door": persons.track().line_count(line=[(0.5, 1), (0.5, 0)])}


def test_classes_scores_gates_and_tracking_apply_to_the_script():
    others = [("dog", (0, 0, 30, 30)), ("person", (600, 0, 640, 90), 0.3)]
    script = [[("person", (x, 200, x + 60, 400)), *others] for x in range(200, 400, 10)]
    detector = ScriptedDetector(script)
    results = list(edge.run(detector.replace_in(door), detector.frames()))
    assert [r["persons"].boxes.tolist() for r in results] == [[list(s[0][1])] for s in script]
    crossings = results[-1]["door"].fields
    assert (crossings["in"], crossings["out"]) == (1, 0)


def test_each_model_can_have_its_own_script():
    @edge.app
    def two(camera):
        return {"a": camera.detect("a"), "b": camera.detect("b")}

    first, second = (ScriptedDetector([[(label, (0, 0, 9, 9))]]) for label in ("cat", "dog"))
    app = second.replace_in(first.replace_in(two, "a"), "b")
    result, beyond = edge.run(app, first.frames() * 2)
    assert (result["a"].labels, result["b"].labels) == (("cat",), ("dog",))
    assert "the script ends after 1 frame" in beyond.reason
    with pytest.raises(UsageError, match="does not detect with 'c'; it uses a, b"):
        first.replace_in(two, "c").build()


@pytest.mark.parametrize(
    "objects", [("person", (0, 0, 9, 9)), [("person", (9, 9, 0, 0))], [("a", (0, 0, 1, 1), 90)], 3]
)
def test_a_malformed_script_is_refused(objects):
    with pytest.raises(UsageError, match=r"frame 1 is .*expected a list of objects"):
        ScriptedDetector([[], objects])
