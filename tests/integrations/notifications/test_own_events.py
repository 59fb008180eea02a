"""Rules about own events, attributes and operators' tracks, on a real pipeline with scripts."""

import dataclasses
import re
from collections import Counter

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.config import parse_config
from edgesdk.errors import ConfigError
from edgesdk.integrations.notifications.coverage import rule_warnings
from edgesdk.integrations.notifications.notifier import Notifier
from edgesdk.integrations.notifications.rules import EventDelay
from edgesdk.integrations.object_events import ObjectEvent
from edgesdk.programs import watch
from edgesdk.runtime import Node
from edgesdk.runtime.accounting.problem_log import ProblemLog
from tests.history.reporting import DETECTOR, NOTE, road, scripted, write_video
from tests.integrations.notifications.test_rules import rule_with
from tests.waiting import PATIENCE

RIGHT = [(0.5, 0), (1, 0), (1, 1), (0.5, 1)]


@pytest.fixture
def notified(tmp_path, monkeypatch):
    """Runs applications on the road, and returns each rule's notifications with their boxes."""

    def run(rules, *apps):
        text = f'node = {{ state = "{tmp_path}", cache = "{tmp_path}" }}\n'
        for name, keys in rules.items():
            text += f'[notifications.{name}]\nurl = "mock://unused"\n{keys}\n'
        sent = {name: [] for name in rules}

        def note(_, message, view, boxes):
            sent[message.rule].append((message, [box for box in boxes if box]))

        monkeypatch.setattr(Notifier, "_queue", note)
        node = Node(apps, {"road": write_video(tmp_path / "road.avi")}, config=parse_config(text))
        Notifier(node, ProblemLog())
        with node:
            assert node.wait(PATIENCE)
        return sent

    return run


def test_each_event_is_one_message_with_its_fields_and_boxes(notified):
    rules = {"all": 'events = ["near_miss"]', "objects": ""}
    rules["label"] = 'events = ["near_miss"]\nclasses = ["noise"]'
    sent = notified(rules, scripted())
    (call, boxes), (noise, no_boxes) = sent["all"]
    assert (call.event, call.output, len(call.tracks)) == ("reported", "near_miss", 2)
    fields = re.escape(f"(metres: 1.2, note: {NOTE}, fast: true)")
    assert re.fullmatch(rf"Close call at \S+ {fields}", call.message)
    assert (len(boxes), no_boxes, noise.fields) == (2, [], {})
    assert len(sent["label"]) == 1
    assert [message.event for message, _ in sent["objects"]] == ["appeared"] * 2


@pytest.mark.parametrize("after", ["", 'after = "0s"'])
def test_an_attribute_raises_one_alarm_whenever_it_settles(notified, after):
    places = {"line": 'lines = ["gate"]', "zone": 'zones = ["bay"]', "any": ""}
    rules = {
        f"{colour}_{place}": f'{keys}\n{after}\nattributes = {{ colour = "{colour}" }}'
        for place, keys in places.items()
        for colour in ("red", "blue", "green")
    }
    rules["red_event"] = 'events = ["near_miss"]\nattributes.colour = ["Red", "green"]'
    for name, messages in notified(rules, scripted()).items():
        colour = name.partition("_")[0]
        expected = [] if colour == "green" else [{"colour": colour}]
        assert [message.attributes for message, boxes in messages if boxes] == expected, name


@edge.operator(version=1, state=Counter)
def relabel_late(frames: Counter, tracks: edge.Detections) -> edge.Detections:
    frames.update(tracks.track_ids.tolist())
    labels = ["taxi" if frames[track] > 8 else "car" for track in tracks.track_ids.tolist()]
    return dataclasses.replace(tracks, labels=tuple(labels))


@edge.operator(version=1)
def around_all(tracks: edge.Detections) -> edge.Detections:
    if not len(tracks):
        return tracks
    box = [*tracks.boxes[:, :2].min(0), *tracks.boxes[:, 2:].max(0)]
    scores, label_ids = np.ones(1, np.float32), np.zeros(1, np.int32)
    boxes = np.array([box], np.float32)
    return edge.Detections(boxes, scores, label_ids, ("convoy",), track_ids=np.array([1000]))


@pytest.mark.parametrize(
    ("change", "label", "count"), [(relabel_late, "taxi", 2), (around_all, "convoy", 1)]
)
def test_a_rule_fires_for_a_relabelled_or_created_track(notified, change, label, count):
    @edge.app(deadline="60s")
    def app(camera):
        tracks = camera.detect("any").track().apply(change)
        return {"bay": tracks.zone_count(polygon=RIGHT)}

    rules = {"a": f'zones = ["bay"]\nclasses = ["{label}"]'}
    sent = notified(rules, DETECTOR.replace_in(app))["a"]
    assert [(message.label, len(boxes)) for message, boxes in sent] == [(label, 1)] * count


@edge.operator(version=1)
def with_phase(tracks: edge.Detections, info: edge.FrameInfo) -> edge.Detections:
    """The light turns red just after the second car has crossed."""
    label = "at red" if info.sequence > 23 else "at green"
    return dataclasses.replace(tracks, labels=(label,) * len(tracks))


def test_a_label_of_a_later_moment_accuses_nobody(notified):
    @edge.app(deadline="60s")
    def app(camera):
        tracks = camera.detect("any").track().apply(with_phase)
        line = tracks.line_count(line=[(0.5, 1), (0.5, 0)])
        return {"gate": line, "bay": tracks.zone_count(polygon=RIGHT)}

    places = 'lines = ["gate"]\nzones = ["bay"]'
    rules = {phase: f'{places}\nclasses = ["at {phase}"]' for phase in ("red", "green")}
    sent = notified(rules, DETECTOR.replace_in(app))
    assert (len(sent["red"]), len(sent["green"])) == (0, 4)


def test_a_widened_rule_does_not_report_earlier_entries():
    attributes = {"event_type": "entered", "class": "car", "zone": "bay", "attributes": {}}
    entry, delay = ObjectEvent(attributes, None, ("tracker", 1)), EventDelay()
    for second, classes in enumerate(['["bus"]'] * 3 + ['["bus", "car"]'] * 3):
        rules = {"a": rule_with(f'zones = ["bay"]\nclasses = {classes}')}
        events = [] if second else [entry]
        assert delay.update(rules, events, {entry.track: [0, 0, 1, 1]}, second * 10**9) == []


def test_a_rule_selects_one_of_the_applications_that_share_a_tracker(notified):
    def named(name):
        @edge.app(deadline="60s", name=name)
        def app(camera):
            return {"bay": camera.detect("any").track().zone_count(polygon=RIGHT)}

        return DETECTOR.replace_in(app)

    rules = {"any": 'zones = ["bay"]'}
    for name in "first", "second":
        rules[name] = f'zones = ["bay"]\napp = "{name}"'
        rules[f"{name}_stay"] = f'{rules[name]}\nlonger_than = "1s"'
    sent = notified(rules, named("first"), named("second"))
    assert len(sent["any"]) == 2
    for name in "first", "second":
        for rule, count in ((name, 2), (f"{name}_stay", 1)):
            assert [message.application for message, _ in sent[rule]] == [name] * count
        assert sent[name][0][0].message.endswith(f", reported by {name}")


def test_a_rule_about_events_has_no_threshold():
    with pytest.raises(ConfigError, match="events excludes faster_than"):
        rule_with('events = ["a"]\nfaster_than = "50 km/h"')


@pytest.mark.parametrize(
    ("keys", "warning"),
    [
        ('attributes.colour = "red"', ""),
        ('attributes.color = "red"', "no classifier settles it; did you mean 'colour'"),
        ('attributes.colour = "pink"', "the model lacks it; it has 'blue', 'green', 'red'"),
        ('app = "wach"', "has that application; did you mean 'watch'"),
        ('events = ["near_miss"]', r"annotated -> list\[edge.Event\]"),
    ],
)
def test_a_rule_that_never_fires_is_named(cards, keys, warning):
    params = {"model": cards.cells, "classes": ["bright"], "attributes": {"colour": cards.colours}}
    with Node([watch.with_params(**params)], {"road": "synthetic:"}) as node:
        warnings = rule_warnings({"a": rule_with(keys)}, [node.plan])
    assert len(warnings) == bool(warning)
    assert re.search(warning, "".join(warnings))


def test_an_output_of_events_is_no_zone():
    with Node([scripted(road)], {"road": "synthetic:"}) as node:
        (warning,) = rule_warnings({"a": rule_with('zones = ["near_miss"]')}, [node.plan])
    assert "it is an output of events, so list it under events" in warning
