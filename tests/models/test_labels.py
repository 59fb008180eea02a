"""Label files are read as tools write them, or refused with the reason."""

from __future__ import annotations

import string
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgesdk.errors import CardError
from edgesdk.models.labels import parse_labels

PBTXT = """# a label map
item { name: "/m/1" id: 0 display_name: "cat" keypoints { id: 7 label: "nose" } }
item {
  id: 1  # second
  name: 'hot dog'
}
item: { id: 2, name: "no" }
"""


@pytest.mark.parametrize(
    "text",
    [
        "\ufeffcat\r\nhot dog\r\nno\r\n\r\n",
        "#classes\n#\n\ncat\n\n# food\nhot dog  # with mustard\nno\n",
        "cat\n\nhot dog\n\nno\n",
        '"cat"\n"hot dog"\n"no"\n',
        "cat;hot dog;no;",
        "# ids\n0 cat\n1  hot dog\n2 no",
        "id name\n0 cat\n1 hot dog\n2 no",
        "0\tcat\n1\thot dog\n2\tno",
        "0: 'cat'\n1: 'hot dog'\n2: 'no'",
        "0=cat\n1=hot dog\n2=no",
        "cat 0\nhot dog 1\nno 2",
        "0,cat\n1,hot dog\n2,no",
        "cat,0\nhot dog,1\nno,2",
        'Classes\nName;Class ID\nno;2\n"hot dog";1\ncat;0\n;\n',
        "index,mid,display_name\n0,/m/a,cat\n1,/m/b,hot dog\n2,/m/c,no",
        ",name\n0,cat\n1,hot dog\n2,no",
        "Nr,Klasse\n0,cat\n1,hot dog\n2,no",
        "name,colour\ncat,red\nhot dog,blue\nno,green",
        "path: ../data\nnames:\n  0: cat\n  1: hot dog # food\n  2: no\ndownload: |\n  import os\n",
        "nc: 3\nnames: ['cat', 'hot dog',\n  no]",
        "- cat\n- hot dog\n- no",
        PBTXT,
        '[\n "cat",\n "hot dog",\n "no"\n]',
        '{"cat": 0, "hot dog": 1, "no": 2}',
        '{"architectures": ["x"], "id2label": {"0": "cat", "1": "hot dog", "2": "no"}}',
        '{"0": ["n01", "cat"], "1": ["n02", "hot dog"], "2": ["n03", "no"]}',
        '{"categories": [{"id": 2, "name": "no"}, {"id": 0, "name": "cat"},'
        ' {"id": 1, "name": "hot dog"}]}',
        "{0: 'cat',\n 1: 'hot dog',\n 2: 'no'}",
        "CLASSES = ['cat', 'hot dog', 'no']",
        '```json\n// exported\n["cat", "hot dog", "no"]\n```',
    ],
)
def test_every_format_gives_the_same_table(text: str) -> None:
    assert parse_labels(text) == {0: "cat", 1: "hot dog", 2: "no"}


@pytest.mark.parametrize(
    "names",
    [
        ["tench, Tinca tinca", "goldfish, Carassius auratus", "hen"],
        ["???", "person", "", "car"],
        ["Class 1", "Class 2", "Class 3"],
        ["1 star", "2 stars", "3 stars", "unrated"],
        ["name", "date of birth", "id"],
        ["#8 screw", "nut", "#10 screw"],
        ["[background]", "person"],
        ["0", "1", "2"],
        ["1,000", "2,000", "5,000"],
        list(string.punctuation),
    ],
)
def test_names_that_resemble_a_format_stay_names(names: list[str]) -> None:
    assert parse_labels("\n".join(names)) == dict(enumerate(names))


def test_a_single_column_has_a_heading_only_in_a_csv_file() -> None:
    assert parse_labels("name\ncat\ndog", "classes.csv") == {0: "cat", 1: "dog"}


def test_a_blank_line_that_shifts_ids_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    assert parse_labels("\ncat", "shifted.txt") == {0: "", 1: "cat"}
    assert "shifted.txt: a blank line reserves the class id 0" in caplog.text


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("# nothing\n", "empty"),
        ("id,name\n", "no class names"),
        ("0 cat\n0 dog", "the id 0 is both 'cat' and 'dog'"),
        ("0 cat\n1 dog\nbird", "'bird' has no id"),
        ("id,name\n0,cat\nx,dog", "'x,dog' lacks an integer id"),
        ('["cat", "dog"', "malformed JSON"),
        ('{"width": 3, "model": "x"}', "no class names"),
        ("names: [cat, dog", "malformed YAML"),
        ("names: coco.names", "no class names"),
        ("classes = 2\nnames = obj.names", "is a setting"),
        ("item { id: 1 name: 'cat'", "braces"),
        ("item { name: 'cat' }", "no integer id"),
    ],
)
def test_a_malformed_file_is_refused_with_the_reason(text: str, reason: str) -> None:
    with pytest.raises(CardError, match=reason):
        parse_labels(text)


PIECES = [*"\n\n\n ,;:\t#{}[]\"'-01\0", "cat", "id", "name", "names:", "item {", "sep=;"]


@given(st.lists(st.sampled_from(PIECES), max_size=20), st.sampled_from(["a.txt", "a.csv"]))
def test_any_text_gives_labels_or_a_card_error(pieces: list[str], file: str) -> None:
    with suppress(CardError):
        labels = parse_labels("".join(pieces), file)
        assert labels
        assert all(type(i) is int and type(name) is str for i, name in labels.items())
