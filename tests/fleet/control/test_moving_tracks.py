"""A stream moves from one real agent to another, and its tracks keep their ids."""

from contextlib import closing
from functools import partial

import pytest

from edgesdk.cluster.transport.endpoint import request
from edgesdk.fleet.control.assigner import FleetAssigner
from edgesdk.fleet.control.state import FleetState, ManagedStream
from edgesdk.fleet.providers.local import LocalProcesses
from edgesdk.planner.autoscaler import LaunchableType, RunningFleet
from tests.fleet.control.site import results
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

# Every 0.7 s somebody comes, to a place of his own, and stays for 3.5 s.
APPLICATION = """
import numpy as np
import edgesdk as edge

@edge.operator(version=1)
def visitors(frame, info: edge.FrameInfo) -> edge.Detections:
    now = info.capture_utc_ns / 1e9
    first, last = int((now - 3.5) / 0.7) + 1, int(now / 0.7)
    x = np.array([(k % 80) * 50 for k in range(first, last + 1)], np.float32)
    boxes = np.stack([x, x * 0 + 10, x + 40, x * 0 + 110], axis=1)
    n = len(x)
    return edge.Detections(boxes, np.ones(n, "f4"), np.ones(n, "i4"), ("person",) * n)

@edge.app(deadline="2s")
def walk(camera: edge.Camera):
    tracks = camera.apply(visitors).track(confirm=1)
    return {
        "tracks": tracks, "count": tracks.count(), "dwell": tracks.dwell(),
        "window": tracks.window(seconds="1h", aggregate="sum"),
    }
"""


def ids_by_visitor(records):
    """Track ids of each visitor. Places recur so rarely that no visitor is taken for a hidden,
    stationary one."""
    found = {}
    for record in records:
        now = record["captured"]["utc_ns"] / 1e9
        for row in record["outputs"]["tracks"]["items"]:
            place = round(row["box"][0] / 50)
            last = int(now / 0.7)
            visitor = next(k for k in range(last, last - 80, -1) if k % 80 == place)
            found.setdefault(visitor, set()).add(row["track_id"])
    return found


TALLY = """
import edgesdk as edge

@edge.operator(version=1, state=dict)
def tally(state: dict, frame) -> edge.Measurement:
    state["frames"] = state.get("frames", 0) + 1
    return edge.Measurement("tally", dict(state))

@edge.app(deadline="30s")
def counts(camera: edge.Camera):
    return {"tally": camera.apply(tally)}
"""


def fleet_state(streams, machine_ids):
    arrays = RunningFleet(resources=1, streams=len(streams), machines=2, groups=len(streams))
    state = FleetState(streams, arrays)
    for machine_id in machine_ids:
        state.add_machine(machine_id, 0, LaunchableType("box", (1.0,), 0.0), 0.0)
    return state


def test_applications_on_one_camera_each_keep_their_own_state(tmp_path):
    """One joins the other on its machine, and then both move together."""
    (tmp_path / "tally.py").write_text(TALLY)
    uri, app = "synthetic:?width=64&height=64&fps=20", f"{tmp_path / 'tally.py'}:counts"
    streams = [ManagedStream(name, "door", uri, app, 20, stateless=False) for name in "ab"]
    with closing(LocalProcesses(tmp_path / "agents", {"box": 2})) as nodes:
        ids = nodes.start("box"), nodes.start("box")
        wait_for(lambda: all(host.state == "ready" for host in nodes.hosts().values()))
        state = fleet_state(streams, ids)
        assigner = FleetAssigner(state, partial(request, nodes.operator), print)

        def tallies(name):
            found = [r for id_ in ids for r in results(tmp_path / "agents" / id_)]
            found.sort(key=lambda record: record["captured"]["utc_ns"])
            return [r["outputs"]["tally"]["frames"] for r in found if r["app"] == name]

        for places, moved in (([0, 1], []), ([1, 1], [0]), ([0, 0], [0, 1])):
            for stream in moved:
                state.begin_migration(stream, ids[state.slot_of(stream)])
            for stream, slot in enumerate(places):
                state.place(stream, slot)
            assigner.assign(nodes.hosts(), 0.0)
            for name in "ab":
                enough = len(tallies(name)) + 5
                wait_for(lambda name=name, enough=enough: len(tallies(name)) > enough)
    for name in "ab":
        assert tallies(name) == list(range(1, len(tallies(name)) + 1))


def test_tracks_keep_their_ids_and_sums_their_content(tmp_path):
    (tmp_path / "walk.py").write_text(APPLICATION)
    streams = [
        ManagedStream(
            class_name="walk",
            camera="door",
            uri="synthetic:?width=4000&height=120&fps=10",
            app=f"{tmp_path / 'walk.py'}:walk",
            fps=10,
            stateless=False,
        )
    ]
    nodes = LocalProcesses(tmp_path / "agents", {"box": 2})
    told = []
    try:
        one, other = nodes.start("box"), nodes.start("box")
        wait_for(lambda: all(host.state == "ready" for host in nodes.hosts().values()))
        state = fleet_state(streams, [one, other])
        assigner = FleetAssigner(
            state,
            lambda address, verb, body: request(nodes.operator, address, verb, body),
            told.append,
        )
        state.place(0, 0)
        assigner.assign(nodes.hosts(), 0.0)
        folders = [tmp_path / "agents" / name for name in (one, other)]
        wait_for(lambda: len(results(folders[0])) > 60)
        state.place(0, 1)
        state.begin_migration(0, one)
        assigner.assign(nodes.hosts(), 1.0)
        wait_for(lambda: len(results(folders[1])) > 20)
    finally:
        print(*told, sep="\n")
        nodes.close()
    before, after = results(folders[0]), results(folders[1])
    assert not [words for words in told if "anew" in words]
    old, new = ids_by_visitor(before), ids_by_visitor(after)
    common = old.keys() & new.keys()
    assert len(common) >= 2
    assert {k: new[k] for k in common} == {k: old[k] for k in common}
    known = set().union(*old.values())
    came_later = [ids for visitor, ids in new.items() if visitor not in old]
    assert not known & set().union(*came_later)
    last, first = before[-1]["outputs"], after[0]["outputs"]
    ended, began = before[-1]["captured"]["utc_ns"], after[0]["captured"]["utc_ns"]
    # The old agent may see some frames more after it has given its state away.
    came = (began - ended) / 0.7e9
    assert abs(first["count"]["total"] - last["count"]["total"] - came) <= 2
    assert first["window"]["running"] > last["window"]["running"] * 0.8
    assert max(row["seconds"] for row in first["dwell"]["tracks"]) > 1.5
