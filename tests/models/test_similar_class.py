"""A class that does not exist is matched by meaning before spelling."""

import pytest

from edgesdk.models.labels import similar_class

CLASSES = ["apple", "Person", "bicycle", "car", "cat", "bus", "cell phone"]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("people", "Person"),
        ("Pedestrians", "Person"),
        ("persn", "Person"),
        ("bikes", "bicycle"),
        ("cars", "car"),
        ("buses", "bus"),
        ("phone", "cell phone"),
        ("dragon", None),
    ],
)
def test_synonyms_plurals_and_misspellings_find_their_class(name, expected):
    assert similar_class(name, CLASSES) == expected


def test_an_unrelated_class_is_not_suggested():
    assert similar_class("people", ["apple", "banana"]) is None
