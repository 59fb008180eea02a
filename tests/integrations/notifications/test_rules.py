"""What a notification rule selects, and when it reports."""

import logging
from datetime import datetime

import pytest

from edgesdk.config import parse_config
from edgesdk.errors import ConfigError
from edgesdk.integrations.notifications.rules import (
    Cooldowns,
    EventDelay,
    ProblemWatch,
    is_within_hours,
    selects,
)
from edgesdk.integrations.object_events import ObjectEvent
from edgesdk.node.integration_services import check_notifications
from edgesdk.runtime.accounting.problem_log import ProblemLog

SECOND = 10**9
NOON = datetime(2026, 1, 1, 12)
BOX = [0.0, 0.0, 1.0, 1.0]
EVENTS = {
    "appeared": {"event_type": "appeared", "class": "person"},
    "porch": {"event_type": "entered", "class": "person", "zone": "porch"},
    "in": {"event_type": "crossed", "class": "car", "line": "gate", "direction": "in"},
    "out": {"event_type": "crossed", "class": "person", "line": "back", "direction": "out"},
}


def rule_with(keys):
    return parse_config(f'[notifications.a]\nurl = "http://a"\n{keys}').notifications["a"]


@pytest.mark.parametrize(
    ("keys", "selected"),
    [
        ("", ["appeared"]),
        ('classes = ["car"]', []),
        ('zones = ["porch"]', ["porch"]),
        ('zones = ["porch"]\nlines = ["gate"]', ["porch", "in"]),
        ('directions = ["out"]', ["out"]),
        ('lines = ["gate", "back"]\nclasses = ["Car"]', ["in"]),
        ("problems = true", []),
    ],
)
def test_a_rule_selects_its_events(keys, selected):
    assert [name for name in EVENTS if selects(rule_with(keys), EVENTS[name])] == selected


@pytest.mark.parametrize(
    ("hours", "inside"),
    [("22:00-06:00", [0, 5, 22]), ("6-12, 22:00 \u2013 24:00", [6, 22]), ("05:30-06:00", [])],
)
def test_hours_may_span_midnight(hours, inside):
    rule = rule_with(f'hours = "{hours}"')
    assert [h for h in (0, 5, 6, 12, 22) if is_within_hours(rule, NOON.replace(hour=h))] == inside


@pytest.mark.parametrize(
    ("keys", "frames", "due_at"),
    [
        ("", "xx........", []),
        ("", "xxxxxxxxxx", [5]),
        ("", "xx.......xx", []),
        ("", "xxx..xxxxx", [8]),
        ('after = "0s"', "x...", [0]),
    ],
)
def test_an_object_must_be_tracked_first(keys, frames, due_at):
    delay = EventDelay()
    track = "tracker", 1
    due_frames = []
    for number, frame in enumerate(frames):
        events = [] if number else [ObjectEvent(EVENTS["appeared"], BOX, track)]
        boxes = {track: BOX} if frame == "x" else {}
        due = delay.update({"a": rule_with(keys)}, events, boxes, number * SECOND // 5)
        due_frames += [number] * len(due)
    assert due_frames == due_at


def test_a_cooldown_is_per_camera():
    rule = rule_with('cooldown = "2m"')
    cooldowns = Cooldowns()
    attempts = [("door", 0), ("door", 119), ("yard", 119), ("door", 120)]
    admitted = [cooldowns.admit("a", rule, camera, at_s * SECOND) for camera, at_s in attempts]
    assert admitted == [True, False, True, True]


def test_a_lasting_problem_is_reported_once_and_so_is_its_end():
    watch = ProblemWatch()
    rules = {"a": rule_with("problems = true")}
    states = {
        0: "down",
        20: "",
        25: "down",
        54: "down",
        55: "stalled",
        99: "down",
        100: "",
        101: "",
    }
    reports = []
    for at_s, reason in states.items():
        changes = watch.update(rules, {"door": reason}, at_s * SECOND, NOON)
        reports += [(at_s, change.reason) for change in changes]
    assert reports == [(55, "stalled"), (100, "")]


def test_an_outage_does_not_end_with_the_wrong_camera():
    watch = ProblemWatch()
    rules = {"a": rule_with('problems = true\nafter = "0s"')}

    def reports(reason, **subjects):
        changes = watch.update(rules, {"door": reason}, 0, NOON, **subjects)
        return [change.reason for change in changes]

    assert reports("down") == ["down"]
    assert reports("", unverified=["door"]) == []
    assert reports("wrong", new_causes=["door"]) == ["wrong"]
    assert reports("wrong", new_causes=["door"]) == []
    assert reports("") == [""]
    assert reports("") == []


def test_a_new_cause_is_named_once_across_restarts(tmp_path):
    rules = {"a": rule_with('problems = true\nafter = "0s"')}

    def reports_after_a_restart(reason):
        notified = ProblemLog(tmp_path)
        watch = ProblemWatch(notified)
        new_causes = ["door"] if reason == "wrong" else []
        changes = []
        for now_ns in (0, 60 * SECOND):
            changes += watch.update(rules, {"door": reason}, now_ns, NOON, new_causes=new_causes)
        notified.save()
        return [change.reason for change in changes]

    for _ in range(2):
        assert reports_after_a_restart("down") == ["down"]
        assert reports_after_a_restart("wrong") == ["wrong"]
        assert reports_after_a_restart("wrong") == []
        assert reports_after_a_restart("") == [""]


@pytest.mark.parametrize("successor", ["peer", "next process"])
def test_the_end_of_a_problem_is_reported_by_whoever_sees_it(tmp_path, successor):
    rules = {"a": rule_with('problems = true\nafter = "0s"')}
    first_log = ProblemLog(tmp_path)
    assert ProblemWatch(first_log).update(rules, {"door": "down"}, 0, NOON)
    if successor == "peer":
        second_log = ProblemLog()
        second_log.merge(*first_log.entries())
    else:
        first_log.save()
        second_log = ProblemLog(tmp_path)

    watch = ProblemWatch(second_log)
    reports = []
    for at_s, reason in {0: "", 10: "failing", 50: "failing", 60: "", 70: ""}.items():
        changes = watch.update(rules, {"door": reason}, at_s * SECOND, NOON)
        reports += [(at_s, change.reason) for change in changes]
    assert reports == [(60, "")]

    first_log.merge(*second_log.entries())
    assert not first_log.is_open("a", "door")


@pytest.mark.parametrize(
    "table",
    [
        'url = "hunter2"',
        'url = ["ntfy://host/hunter2"]',
        'url = "ntfy://host/hunter2',
        'url = "nothing://host/hunter2"',
        'url = "http://host:port/hunter2"',
        'url = "http://a"\nhours = "25-26"',
        'url = "http://a"\ncameras = ["unknown"]',
        'url = "http://a"\nproblems = true\nzones = ["porch"]',
    ],
)
def test_an_invalid_rule_is_refused_without_its_url(table, caplog):
    with pytest.raises(ConfigError) as refusal:
        check_notifications(parse_config(f"[notifications.a]\n{table}\n"))
    # pytest also captures the loggers whose records reach no handler of the product.
    logged = [record for record in caplog.records if logging.getLogger(record.name).propagate]
    assert "hunter2" not in str(refusal.value) + "".join(record.getMessage() for record in logged)
