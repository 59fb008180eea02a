"""The built-in application ``watch``, with a mock detector."""

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.errors import EdgeError
from edgesdk.programs import watch
from edgesdk.testing import ScriptedDetector


def test_it_counts_the_chosen_classes_in_zones_and_across_lines():
    script = [
        [("person", (x, 80, x + 60, 200)), ("car", (10, 10, 100, 60))] for x in range(10, 250, 8)
    ]
    detector = ScriptedDetector(script)
    app = detector.replace_in(watch).with_params(
        zones={
            "right": [[0.6, 0], [1, 0], [1, 1], [0.6, 1]],
            "top": [[0, 0], [1, 0], [1, 0.4], [0, 0.4]],
        },
        lines={"middle": [[0.5, 1], [0.5, 0]]},
    )
    *_, last = edge.run(app, detector.frames(320, 240))
    assert [last[name].fields["total"] for name in ("objects", "right", "top")] == [1, 1, 0]
    assert (last["middle"].fields["in"], last["middle"].fields["out"]) == (1, 0)
    assert watch.params == {}


MIDDLE = [[0.2, 0], [0.8, 0], [0.8, 1], [0.2, 1]]


def walk(**params):
    """Returns the results for a person who crosses the frame in 14 s, and the middle in 9 s."""
    boxes = [(x, 80, x + 30, 200) for x in range(0, 290, 4)]
    images = [np.full((240, 320, 3), 90, np.uint8) for _ in boxes]
    for image, (x1, y1, x2, y2) in zip(images, boxes, strict=True):
        image[y1:y2, x1:x2] = 220
    app = ScriptedDetector([[("person", box)] for box in boxes]).replace_in(watch)
    app = app.with_params(lines={"line": [[0.5, 1], [0.5, 0]]}, **params)
    return list(edge.run(app, images, fps=5))


def test_an_ignored_area_starts_no_detection_and_has_no_objects():
    results = walk(ignore={"street": MIDDLE})
    centres = [(box[0] + box[2]) / 2 for result in results for box in result["tracks"].boxes]
    assert centres
    assert not any(70 < centre < 250 for centre in centres)
    assert len(results) < 55
    assert results[-1]["line"].fields["in"] == 0


def test_a_person_is_tracked_through_an_area_whose_motion_is_ignored():
    results = walk(ignore_motion={"tree": MIDDLE})
    assert len(results) >= 70
    assert results[-1]["objects"].fields["total"] == results[-1]["line"].fields["in"] == 1


def test_a_person_on_a_screen_is_ignored_even_if_the_box_reaches_below_it():
    detector = ScriptedDetector([[("person", (120, 30, 180, 123))]] * 8)
    screen = [[0.3, 0.1], [0.7, 0.1], [0.7, 0.5], [0.3, 0.5]]
    app = detector.replace_in(watch).with_params(ignore={"television": screen})
    assert {len(result["tracks"]) for result in edge.run(app, detector.frames(320, 240))} == {0}


def test_an_ignored_area_in_pixels_is_refused():
    with pytest.raises(EdgeError, match=r"ignore\.street.*not pixels"):
        watch.with_params(ignore={"street": [[0, 0], [640, 0], [640, 100]]}).build()
