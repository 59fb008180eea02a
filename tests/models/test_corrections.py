"""The examples of an update change only the detections that resemble them."""

import hashlib

import msgspec
import numpy as np
import pytest

from edgesdk.models.corrections.classes import RAW_SCORES, ClassExample, ClassMatcher, logits_of
from edgesdk.models.corrections.false_objects import (
    FalseObject,
    FalseObjectMatcher,
    colour_grid,
    tolerance_of,
)
from edgesdk.models.score_head import ScoreHead
from edgesdk.values import Detections

LABELS = ["person", "car", "truck", "phone", "remote", "kite", "cup", "dog"]
PHONE = {"phone": 0.9, "remote": 0.1}


def raw_scores(class_scores):
    return np.array([0.8, *(class_scores.get(label, 1e-6) for label in LABELS)], np.float32)


def corrected(marked, label, *detected, side=100, replaces=""):
    """Returns the classes of boxes at one place, after an object was marked as *label*."""
    example = ClassExample(
        mark="",
        event="",
        label=label,
        label_id=LABELS.index(label),
        column=LABELS.index(label),
        replaces=replaces,
        size=0.1,
        logits=(logits_of(raw_scores(marked)[None]).tobytes(),),
    )
    rows = np.array(list(map(raw_scores, detected)))
    label_ids = rows[:, 1:].argmax(axis=1).astype(np.int32)
    detections = Detections(
        np.array([[0, 0, side, side]] * len(rows), np.float32),
        rows[:, 0] * rows[:, 1:].max(axis=1),
        label_ids,
        tuple(LABELS[number] for number in label_ids),
        attributes={RAW_SCORES: tuple(rows)},
    )
    result = ClassMatcher([example]).corrected(detections, 1000, 0.1)
    assert not result.attributes
    return sorted(result.labels)


def test_a_missing_class_is_added_once_and_a_wrong_one_is_replaced():
    remote = {"remote": 0.6, "phone": 0.3}
    assert corrected(PHONE, "car", PHONE, remote, {"car": 0.2}) == ["car", "phone", "remote"]
    assert corrected(PHONE, "car", PHONE, replaces="phone") == ["car"]


def test_objects_of_another_pattern_or_size_keep_their_class():
    assert corrected(PHONE, "car", {"kite": 0.9}) == ["kite"]
    assert corrected(PHONE, "car", PHONE, side=20) == ["phone"]


def test_only_doubtful_cars_become_trucks():
    van = {"car": 0.6, "truck": 0.4}
    assert corrected(van, "truck", van, replaces="car") == ["truck"]
    assert corrected(van, "truck", {"car": 0.9, "truck": 0.02}, replaces="car") == ["car"]


def test_a_person_gets_no_unrelated_class():
    person = {"person": 0.9}
    assert corrected(person, "car", person, replaces="person") == ["person"]


def matcher_of(image, box):
    grid = colour_grid(image, box)
    example = FalseObject(
        mark="",
        event="",
        label="person",
        box=tuple(box),
        grids=(grid,),
        tolerance=tolerance_of(grid),
    )
    return FalseObjectMatcher([example])


def poster_at(left, gain=1.0, hidden_columns=0):
    image = np.full((100, 400, 3), 60, np.uint8)
    image[20:50, left : left + 30] = 40, 90, 200
    image[50:80, left : left + 30] = 150, 60, 30
    image[20:80, left : left + hidden_columns] = 70, 110, 80
    return np.array([left / 400, 0.2, (left + 29.5) / 400, 0.795]), (image * gain).astype(np.uint8)


@pytest.mark.parametrize(
    ("label", "scene", "is_removed"),
    [
        pytest.param("person", poster_at(50, gain=0.6), True, id="at dusk"),
        pytest.param("person", poster_at(90), True, id="moved a little"),
        pytest.param("person", poster_at(50, hidden_columns=14), True, id="half hidden"),
        pytest.param("person", poster_at(50, hidden_columns=30), False, id="someone in front"),
        pytest.param("person", poster_at(300), False, id="elsewhere"),
        pytest.param("dog", poster_at(50), False, id="another class"),
    ],
)
def test_a_false_object_is_known_by_its_colours_and_place(label, scene, is_removed):
    box, image = poster_at(50)
    matcher = matcher_of(image, box)
    box, image = scene
    (distance,) = matcher.relative_distances([label], box[None], image)
    assert (distance < 1) == is_removed


def test_a_released_head_keeps_its_digest():
    released = b'{"seen_ns":1,"bright":false,"mean":[0.5],"spread":[1.0],"weights":{"a":[0.0,1.0]}}'
    head = msgspec.json.decode(released, type=ScoreHead)
    assert head.digest == hashlib.sha256(released).hexdigest()[:8]


def test_the_score_of_the_right_class_is_not_raised():
    assert corrected({"dog": 0.2, "person": 0.1}, "person", {"person": 0.11, "dog": 0.1}) == []


def test_under_infrared_light_a_figure_in_other_clothes_is_not_the_false_object():
    def figure(top_level, bottom_level):
        image = np.full((60, 60, 3), 40, np.uint8)
        image[:30, 10:50] = top_level
        image[30:, 10:50] = bottom_level
        return image

    box = np.array([0.0, 0.0, 1.0, 1.0])
    matcher = matcher_of(figure(160, 100), box)
    assert matcher.relative_distances(["person"], box[None], figure(150, 100))[0] < 1
    assert matcher.relative_distances(["person"], box[None], figure(105, 150))[0] > 1
