"""A mark on an event annotates recorded frames of its track."""

import io
import json
import time
import zipfile

import msgspec
import pytest

from edgesdk.errors import UsageError
from edgesdk.history.sql.packing import pack_hour
from edgesdk.history.store.frame_annotations import read_verdicts
from edgesdk.history.web_view import HistoryPage
from tests.history.scenes import seen, store_tracks
from tests.history.stored import HOUR, SECOND, store_video
from tests.history.web_nodes import START, mark_of, store_visit

FIRST = START + 123  # events have only microseconds
CROSSING = {"gate": {"type": "line_count", "in": 0, "out": 0, "crossed": [1]}}


@pytest.fixture
def history(tmp_path):
    return HistoryPage(tmp_path, lambda: None)


def listed(history):
    return msgspec.to_builtins(history.events({})["events"])


def stored(root):
    return read_verdicts(sorted(root.rglob("verdicts")))


def store(root, frames, **options):
    store_tracks(root / "door", frames, **options)
    for utc_ns, _ in frames:
        store_video(root / "door", utc_ns)


@pytest.mark.parametrize("is_packed", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_best_frame_and_fresh_detections_are_chosen(history, tmp_path, is_packed):
    store(tmp_path, seen(FIRST, 16, {1: "person"}))
    (file,) = tmp_path.rglob("people.jsonl")
    scores = [0.5, 0.8, 0.8, 0.6, 0.7, 0.95] + [0.6, 0.5] * 5  # the third is a repetition
    lines = zip(file.read_text().splitlines(keepends=True), scores, strict=True)
    file.write_text("".join(line.replace("0.9", str(score)) for line, score in lines))
    if is_packed:
        assert pack_hour(file.parent)

    history.call("mark", mark_of(listed(history)[0]))
    expected_ns = [FIRST + second * SECOND for second in (1, 3, 5, 6, 8, 10, 12, 14)]
    assert [verdict.utc_ns for verdict in stored(tmp_path)] == expected_ns


def test_a_crossing_shares_the_mark_of_its_hours_long_track(history, tmp_path):
    frames = [(FIRST + step * HOUR // 6, {1: "person"}) for step in range(18)]
    store(tmp_path, frames, extra={frames[-2][0]: CROSSING})
    store(tmp_path, seen(FIRST + 3 * HOUR, 2, {1: "person"}), incarnation=2)

    _, crossing, track = listed(history)
    assert history.call("mark", mark_of(crossing)) == history.call("mark", mark_of(track))
    assert [event["is_wrong"] for event in listed(history)] == [False, True, True]
    times_ns = [verdict.utc_ns for verdict in stored(tmp_path)]
    assert times_ns[0] == FIRST
    assert FIRST + 2 * HOUR < times_ns[-1] < FIRST + 3 * HOUR


def test_a_mark_is_replaced_and_taken_back_while_its_track_goes_on(history, tmp_path):
    store(tmp_path, seen(FIRST, 3, {1: "phone"}))
    (event,) = listed(history)
    history.call("mark", mark_of(event))
    store(tmp_path, seen(FIRST + 3 * SECOND, 20, {1: "phone"}))

    history.call("mark", mark_of(event, correct_label="car"))
    assert [(one.label, one.correct_label) for one in stored(tmp_path)] == [("phone", "car")] * 3
    assert listed(history)[0]["correct_label"] == "car"

    history.call("mark", mark_of(event, verdict="right"))
    assert stored(tmp_path) == []
    assert not listed(history)[0]["is_wrong"]


def test_unmarking_stores_nothing_and_removes_an_event_from_any_of_its_frames(history, tmp_path):
    store(tmp_path, seen(FIRST, 3, {1: "phone"}))
    (event,) = listed(history)
    history.call("mark", mark_of(event, verdict="right"))
    assert not list(tmp_path.rglob("verdicts"))

    history.call("mark", mark_of(event))
    box = msgspec.to_builtins(stored(tmp_path)[1]) | {"verdict": "none", "event": ""}
    for _ in range(2):  # as after a lost answer
        history.call("unmark", box)
    assert stored(tmp_path) == []


def test_an_event_without_video_or_boxes_is_refused(history, tmp_path):
    store_tracks(tmp_path / "door", [(FIRST - HOUR, {})], extra={FIRST - HOUR: CROSSING})
    store_tracks(tmp_path / "door", seen(FIRST, 2, {2: "person"}))
    store_tracks(tmp_path / "door", seen(time.time_ns() + HOUR, 1, {3: "person"}))
    reasons = "not stored yet", "has expired", "must return its tracks"
    for event, reason in zip(listed(history), reasons, strict=True):
        with pytest.raises(UsageError, match=reason):
            history.call("mark", mark_of(event))
    assert not stored(tmp_path)


def test_the_export_has_the_correct_class(history, tmp_path):
    store_visit(tmp_path / "door", 0, "phone")
    history.call("mark", mark_of(listed(history)[0], correct_label="car"))
    with zipfile.ZipFile(io.BytesIO(history.export())) as archive:
        dataset = json.loads(archive.read("annotations/instances_default.json"))
    assert dataset["categories"] == [{"id": 1, "name": "car"}]
    assert len(dataset["annotations"]) == 8
