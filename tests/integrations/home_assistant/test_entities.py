"""The alarms, names, state classes and units of a node's entities."""

from datetime import datetime, timezone
from types import SimpleNamespace

import pytest

import edgesdk as edge
from edgesdk.graph import compile_applications
from edgesdk.integrations.home_assistant.entities import (
    NodeDetails,
    components,
    home_assistant_state,
    stream_outputs,
)
from edgesdk.integrations.home_assistant.outputs import planned_numbers, planned_zones
from edgesdk.integrations.home_assistant.totals import TotalResets
from edgesdk.support.snapshot import ApplicationHealth, CameraView, NodeSnapshot, PoolView
from edgesdk.testing import ScriptedDetector

STREAMS = [("door", "door"), ("people", "yard")]
FAILING = ApplicationHealth(state="failing")
ZONE = [(0, 0), (1, 0), (0, 1)]


def snapshot(door="streaming", yard="streaming", title="Front door", **fields):
    cameras = {
        "door": CameraView(state=door, uri="", title=title),
        "yard": CameraView(state=yard, uri=""),
        "shed": CameraView(state="connecting", uri=""),
    }
    return NodeSnapshot(name="pi", version="1", seconds=1, ready=True, cameras=cameras, **fields)


@pytest.mark.parametrize(
    ("now", "details", "is_blind", "cause"),
    [
        (snapshot(), {}, False, ""),
        (snapshot(door="reconnecting"), {}, False, "Front door: reconnecting"),
        (snapshot("connecting", "connecting"), {}, True, "yard: connecting"),
        (snapshot("ended", "stalled", pool=PoolView()), {}, True, "yard: stalled"),
        (snapshot(pool=PoolView(blind="no model")), {}, True, "no model"),
        (snapshot(health={"people": FAILING}), {}, False, "yard: application people is failing"),
        (snapshot(health={"people": FAILING, "door": FAILING}), {}, True, "door is failing"),
        (snapshot(), {"failures": dict.fromkeys(STREAMS, "no device")}, True, "no device"),
        (snapshot(), {"recorded": ["shed"]}, False, "shed: connecting"),
    ],
)
def test_alarms(now, details, is_blind, cause):
    state = home_assistant_state(now, STREAMS, NodeDetails(**details))
    assert cause in state["problem"]
    assert bool(state["problem"]) == bool(cause)
    assert state["blind"] == (state["problem"] if is_blind else "")


@edge.app
def door(camera: edge.Camera):
    tracks = camera.detect("any").track()
    dwell, moving = tracks.dwell(polygon=ZONE), tracks.speed(scale=0.1, name="pace")
    speed = moving.filter(score=0.5).window(seconds=1, field="pace")
    return {
        "all": tracks.count(),
        "porch": tracks.zone_count(polygon=ZONE),
        "gate": tracks.line_count(line=ZONE[:2]),
        "queue": dwell,
        "in view": tracks.dwell(),
        "longest": dwell.window(seconds=1, aggregate="max", field="max"),
        "summed": dwell.window(seconds=1, aggregate="sum", field="max"),
        "crowd": moving.window(seconds=1),
        "fastest": speed.window(seconds=9, aggregate="max", field="value"),
    }


def entities(now):
    plan = compile_applications([(ScriptedDetector([]).replace_in(door), "door")], None)
    details = NodeDetails(numbers=planned_numbers(plan), zones=planned_zones(plan))
    outputs = {name: stream for name, (stream, _) in details.numbers.items()}
    state = home_assistant_state(now, STREAMS, details)
    announced = components("pi", now, details, state, outputs, STREAMS).values()
    return {entity["name"].removeprefix("Front door "): entity for entity in announced}


def names_with(key, value):
    return {name for name, entity in entities(snapshot()).items() if entity.get(key) == value}


def test_state_classes_and_units():
    assert names_with("stat_cla", "total") == {"all total", "porch total", "gate in", "gate out"}
    assert names_with("unit_of_meas", "m/s") == {"fastest value", "fastest running"}
    assert names_with("unit_of_meas", "s") == {
        *("queue mean", "queue max", "in view mean", "in view max"),
        *("longest value", "longest running"),
        *("longest seconds", "summed seconds", "crowd seconds", "fastest seconds"),
    }
    assert names_with("dev_cla", "occupancy") == {"porch occupancy", "queue occupancy"}


def test_a_boolean_and_a_short_text_are_entities():
    outputs = {"jammed": True, "phase": "{{ red }}", "essay": "x" * 201, "unknown": None}
    frames = SimpleNamespace(outputs=outputs)
    now = SimpleNamespace(applications={"door": SimpleNamespace(cameras={"door": frames})})
    values = stream_outputs(now)["door", "door"]
    assert list(values.values()) == [True, "{{ red }}"]

    streams = dict.fromkeys(values, ("door", "door"))
    announced = components("pi", snapshot(), NodeDetails(), {}, streams, []).values()
    assert [(entity["name"], entity["p"], "stat_cla" in entity) for entity in announced] == [
        ("Front door jammed", "binary_sensor", False),
        ("Front door phase", "sensor", False),
    ]


def test_a_title_changes_names_but_no_id():
    before, after = entities(snapshot()), entities(snapshot(title="Entrance"))
    assert after["Entrance porch now"]["uniq_id"].startswith("pi_door_door_porch_now_")
    assert [e["uniq_id"] for e in before.values()] == [e["uniq_id"] for e in after.values()]


def test_a_total_gets_a_new_start_only_when_it_decreases():
    resets, days = TotalResets(), []
    for day, total in enumerate([None, 20, None, 21, 20, 22], 1):
        since = resets.update({"total": total}, datetime(2026, 1, day, tzinfo=timezone.utc))
        days.append(datetime.fromisoformat(since["total"]).day)
    assert days == [1, 1, 1, 1, 5, 5]
