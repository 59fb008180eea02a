"""Marks on recordings become an update, which is tested before a camera uses it."""

import json
import os
import re
import shutil

import cv2
import pytest

from edgesdk.config import Config, NodeConfig
from edgesdk.errors import UsageError
from edgesdk.history.corrections import learning, review
from edgesdk.history.corrections.marks import group_id_of_event, unmark
from edgesdk.history.corrections.report import read_report
from edgesdk.history.corrections.updates import withdraw_marks
from edgesdk.history.store.archive import Archive
from edgesdk.models.corrections.classes import RAW_SCORES
from edgesdk.programs import watch
from edgesdk.runtime import Node
from edgesdk.runtime.execution.request import Outcome
from edgesdk.support.locks import locked_file
from tests.history.corrections.yard import CAR, PERSON, POSTER, Yard
from tests.waiting import wait_for


@pytest.fixture
def yard(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "nice", lambda increment: 0)  # it would slow all later tests
    yard = Yard(tmp_path)
    yard.record(0, CAR)
    yard.mark(0, CAR, "missing", "car")
    return yard


def changes_in(document):
    return sorted(
        (event["change"], event["label"], event["line"]) for event in document["report"]["changes"]
    )


def test_missed_cars_are_counted_in_other_video_and_no_sink_hears_of_it(yard, tmp_path):
    (tmp_path / "alarm.py").write_text(
        "import edgesdk as edge\n"
        "from edgesdk.programs import watch\n"
        "@edge.app()\n"
        "def alarm(camera, *, model, classes, lines):\n"
        "    outputs = watch(camera, model=model, classes=classes, lines=lines)\n"
        f"    outputs['gate'].to_jsonl({str(tmp_path / 'sink.jsonl')!r})\n"
        "    return outputs\n"
    )
    Yard(tmp_path, "alarm.py:alarm")
    yard.record(1, CAR)
    yard.record(2, PERSON)
    history_files = set((tmp_path / "history").rglob("*"))

    document = yard.adapt("--thumbnails", str(tmp_path / "images"))

    report = document["report"]
    assert (document["outcome"], document["head"]) == ("accepted", yard.head().digest)
    assert (report["marks"], report["corrected_marks"], report["unchanged_events"]) == (3, 3, 2)
    assert changes_in(document) == [("appears", "car", ""), ("appears", "car", "gate")]
    assert "too little video" in report["notes"][0]
    assert cv2.imread(report["changes"][0]["thumbnail"])[..., CAR].max() > 200
    assert not (tmp_path / "sink.jsonl").exists()
    assert not (yard.state / "learning.tmp").exists()
    assert set((tmp_path / "history").rglob("*")) == history_files


def test_a_removal_that_loses_unmarked_events_awaits_confirmation(yard, monkeypatch):
    monkeypatch.setattr(review, "_MIN_TEST_SECONDS", 5)
    for minute in (1, 2, 3):
        yard.record(minute, POSTER)
    yard.record(4, PERSON)  # through the poster's place
    yard.mark(1, POSTER, "wrong", "person")
    yard.mark(2, POSTER, "wrong", "person")

    document = yard.adapt()

    assert (document["outcome"], yard.head()) == ("unconfirmed", None)
    assert changes_in(document) == [("vanishes", "person", "")]
    assert document["report"]["unchanged_events"] == 2
    (concern,) = document["report"]["concerns"]
    assert "loses 1 event" in concern

    assert "now in use" in yard.run("--confirm")
    assert len(yard.head().examples.false_objects) == 1
    assert f"mock-yolox+{yard.head().digest} has removed it" in yard.why(3)
    with pytest.raises(UsageError, match="awaits confirmation"):
        yard.run("--confirm")
    assert yard.adapt("--undo")["head"] is None
    with pytest.raises(UsageError, match="nothing to undo"):
        yard.run("--undo")


@pytest.mark.parametrize("correct_label", ["", "dog"])
def test_one_mistaken_event_changes_nothing_and_can_be_taken_back(yard, monkeypatch, correct_label):
    monkeypatch.setattr(review, "_MIN_TEST_SECONDS", 0)
    yard.record(1, PERSON)
    yard.mark(1, PERSON, "wrong", "person", correct_label=correct_label)

    assert "marked by mistake" in yard.run()
    assert yard.head() is None

    yard.run("--yes")
    assert yard.head().examples.false_objects
    yard.mark(1, PERSON, "right", "person")
    assert yard.adapt()["outcome"] == "accepted"
    assert not yard.head().examples.false_objects


def test_the_suspect_mark_comes_first_and_unmarking_it_gives_a_good_update(
    yard, monkeypatch, tmp_path
):
    monkeypatch.setattr(review, "_MIN_TEST_SECONDS", 0)
    yard.mark(0, CAR, "right", "car")
    for minute, kind in enumerate((POSTER, PERSON, POSTER), 1):
        yard.record(minute, kind)
        yard.mark(minute, kind, "wrong", "person")

    first, second, figures, *_ = yard.run("--thumbnails", str(tmp_path / "images")).splitlines()

    assert re.match("suspect mark .* person, marked as wrong ", first)
    assert cv2.imread(first.split()[-1])[..., PERSON].max() > 200
    assert figures == "yard: 3 of 3 marks are corrected"
    with pytest.raises(UsageError, match="has no mark 'typo'"):
        yard.run("--unmark", "typo")

    document = yard.adapt(*second.split()[-2:])

    report = document["report"]
    assert (document["outcome"], report["suspects"], report["concerns"]) == ("accepted", [], [])
    assert (report["marks"], report["corrected_marks"], report["boxes"]) == (2, 2, 6)


def test_an_update_from_an_unmarked_suspect_cannot_be_confirmed(yard, monkeypatch):
    yard.record(1, PERSON)
    yard.mark(1, PERSON, "wrong", "person")
    (suspect,) = yard.adapt()["report"]["suspects"]

    monkeypatch.setattr(learning, "available_bytes", lambda: 0)
    with pytest.raises(UsageError, match="memory"):
        yard.run("--unmark", suspect["id"])

    with pytest.raises(UsageError, match="awaits confirmation"):
        yard.run("--confirm")


def unmark_event(yard, minute):
    """Takes a mark back as the web UI does."""
    archive = Archive(yard.folder / "history")
    unmark(archive, "yard", [group_id_of_event(str(minute))])
    withdraw_marks(yard.state, "yard", [group_id_of_event(str(minute))])


def test_a_mark_that_is_taken_back_has_no_effect_unlike_a_correct_one(yard):
    for minute in (1, 2, 3):
        yard.record(minute, POSTER)
        yard.mark(minute, POSTER, "wrong", "person")
    yard.mark(3, POSTER, "right", "person")  # as Unmark of release 0.10 did
    report = yard.adapt()["report"]
    assert (report["corrected_marks"], report["marks"]) == (3, 5)  # the three are of the car
    assert "2 marks could not be used: the same object is marked as correct" in report["notes"][0]

    unmark_event(yard, 3)
    report = yard.adapt()["report"]
    assert (report["corrected_marks"], report["marks"]) == (report["marks"], report["marks"])
    assert yard.run("--confirm")
    assert yard.head().examples.false_objects

    unmark_event(yard, 1)
    unmark_event(yard, 2)
    document = yard.adapt()
    assert (document["outcome"], document["report"]["marks"]) == ("accepted", 0)
    assert not yard.head().examples.false_objects


@pytest.mark.parametrize("is_learning", [False, True])
def test_a_result_is_discarded_with_any_of_its_marks(yard, monkeypatch, is_learning):
    for minute in (1, 2):
        yard.record(minute, POSTER)
        yard.mark(minute, POSTER, "wrong", "person")
    if is_learning:
        monkeypatch.setattr(learning, "_require_memory", lambda *_: unmark_event(yard, 1))
        with pytest.raises(UsageError, match="taken back"):
            yard.run("--yes")
    else:
        assert yard.adapt()["outcome"] == "unconfirmed"
        unmark_event(yard, 1)

    assert (read_report(yard.state, "yard").report.marks, yard.head()) == (0, None)
    with pytest.raises(UsageError, match="awaits confirmation"):
        yard.run("--confirm")


def test_a_result_outlasts_a_mark_that_it_never_used(yard):
    for minute in (1, 2):
        yard.record(minute, POSTER)
        yard.mark(minute, POSTER, "wrong", "person")
    assert yard.adapt()["outcome"] == "unconfirmed"
    yard.record(3, POSTER)
    yard.mark(3, POSTER, "wrong", "person")
    unmark_event(yard, 3)
    assert read_report(yard.state, "yard").outcome == "unconfirmed"


def test_an_unusable_event_counts_as_one_mark(yard):
    yard.mark(0, CAR, "wrong", "tractor")

    (note,) = yard.adapt()["report"]["notes"]

    assert note.startswith("1 mark could not be used")


def test_a_report_without_boxes_and_suspects_loads(tmp_path):
    report = {"created_ns": 1, "marks": 24, "corrected_marks": 24}
    stored = {"model": "mock", "card_digest": "", "report": report, "outcome": "accepted"}
    (tmp_path / "heads/reports").mkdir(parents=True)
    (tmp_path / "heads/reports/yard.json").write_text(json.dumps(stored))

    loaded = read_report(tmp_path, "yard").report

    assert (loaded.marks, loaded.boxes, loaded.suspects) == (24, None, [])


@pytest.mark.parametrize(
    ("shown", "label", "numbers", "reason"),
    [
        ((), "person", (10, 20), "no clear object"),
        ((PERSON,), "person", (10, 20), "already"),
        ((CAR,), "dog", (10,), "no other mark"),
        ((CAR,), "tractor", (10, 20), "no such class"),
    ],
)
def test_marks_that_cannot_help_are_explained(yard, shown, label, numbers, reason):
    head = yard.adapt()["head"]
    yard.record(1, *shown)
    yard.mark(1, CAR, "missing", label, numbers)

    document = yard.adapt()

    assert (document["outcome"], document["head"]) == ("refused", head)
    assert reason in document["report"]["notes"][0]


def test_examples_outlive_their_video_and_an_undo_reverts_one_update(yard):
    yard.run(str(yard.card), "--teacher", "none")
    first_head = yard.head()
    shutil.rmtree(yard.folder / "history/yard")
    with pytest.raises(UsageError, match=r"has no marks.*--teacher MODEL"):
        yard.run()

    yard.record(1, POSTER)
    yard.mark(1, POSTER, "wrong", "person")
    assert any(
        "too little video" in concern for concern in yard.adapt("--yes")["report"]["concerns"]
    )
    assert yard.head().examples.classes == first_head.examples.classes != ()

    assert "counts --recompute" in yard.run("--undo")
    assert yard.head() == first_head


def test_a_missing_mark_brings_back_what_an_update_removes(yard):
    for minute in (1, 2):
        yard.record(minute, PERSON)
    yard.mark(1, PERSON, "wrong", "person", numbers=[20])
    yard.run("--yes")
    (before,) = yard.head().examples.false_objects

    yard.mark(2, PERSON, "missing", "person", numbers=[20])
    report = yard.adapt()["report"]

    assert (report["marks"], report["corrected_marks"], report["notes"][:-1]) == (1, 1, [])
    assert before not in yard.head().examples.false_objects


def test_an_operator_that_closes_gets_no_second_instance(yard, tmp_path):
    (tmp_path / "logged.py").write_text(
        "import edgesdk as edge\n"
        "@edge.operator(version=1)\n"
        "class Log:\n"
        "    def __init__(self):\n"
        f"        self.file = open({str(tmp_path / 'log')!r}, 'w')\n"
        "    def step(self, detections) -> edge.Detections:\n"
        "        return detections\n"
        "    def close(self):\n"
        "        self.file.close()\n"
        "@edge.app()\n"
        "def logged(camera, *, model, classes, lines):\n"
        "    return camera.detect(model).apply(Log)\n"
    )
    Yard(tmp_path, "logged.py:logged")
    yard.record(1, CAR)

    assert yard.adapt()["outcome"] == "accepted"
    assert not (tmp_path / "log").exists()


def test_the_marks_of_a_renamed_camera_are_learned_and_can_be_taken_back(yard):
    (file,) = yard.folder.glob("history/yard/*/*/verdicts")
    file.write_text(file.read_text().replace('"yard"', '"former"'))
    yard.mark(0, CAR, "right", "car", numbers=[10])

    yard.run()

    assert len(yard.head().examples.classes) == 2


def test_learning_is_refused_without_memory_or_beside_another_run(yard, monkeypatch):
    yard.state.mkdir()
    with locked_file(yard.state / "learning.lock"), pytest.raises(UsageError, match="already"):
        yard.run()

    monkeypatch.setattr(learning, "available_bytes", lambda: 90 * 10**6)
    with pytest.raises(UsageError, match="only 90 MB"):
        yard.run()


def test_frames_stay_on_their_node_only_while_classes_are_corrected(yard):
    video = yard.record(1, POSTER, CAR)
    yard.mark(1, POSTER, "wrong", "person", numbers=[0])
    yard.run("--yes")

    class MockMember:
        """Refuses every request, and notes how far it could have gone."""

        def join(self, node):
            self.node = node

        def place(self, request):
            requests.append((request.terms.reach, RAW_SCORES in dict(request.options)))
            self.node.report([Outcome(request, dropped="queue")])

        attach = close = lambda self: None

    requests = []
    app = watch.with_params(model=str(yard.card))
    config = Config(node=NodeConfig(state=str(yard.state)))
    with Node([app], {"yard": f"file:{video}?loop=1"}, config=config, member=MockMember()):
        wait_for(lambda: requests, "a request")
        assert set(requests) == {("node", True)}

        yard.mark(0, CAR, "right", "car")
        yard.run("--yes")
        assert yard.head().examples.false_objects
        wait_for(lambda: requests[-1] == ("cluster", False), "a request that may leave")
