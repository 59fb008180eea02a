"""The fleet's handling of leaving, pending and restarted machines, with mock agents."""

import math
import threading
from contextlib import closing
from dataclasses import replace

import pytest

from edgesdk.errors import PeerError, ProviderError
from edgesdk.fleet.control.fleet import FleetController
from edgesdk.fleet.control.handovers import HandoverJournal
from edgesdk.fleet.control.results import ResultProvider
from edgesdk.fleet.control.state import ManagedStream
from edgesdk.fleet.providers.interface import Host
from edgesdk.planner.problem import Machine, MachineType, Plan, Problem, Resource, StreamClass
from edgesdk.runtime.lease import ManagerLease


class MockFleet:
    """A provider and its agents. *calls* lists the machine and verb of each change."""

    name, spends, owns = "mock", True, True

    def __init__(self):
        self.machines, self.apps, self.calls, self.given = {}, {}, [], []
        self.uptime_s, self.is_full, self.started = 1000.0, False, 0
        self.undelivered = 0

    def hosts(self):
        return dict(self.machines)

    def start(self, kind):
        if self.is_full:
            raise ProviderError("mock: no room")
        self.started += 1
        name = f"m{self.started}"
        self.machines[name] = Host(name, kind, "booting", (name, 1))
        return name

    def stop(self, machine):
        self.calls.append((machine, "stop"))
        self.machines.pop(machine, None)

    def set(self, name, state, **facts):
        self.machines[name] = replace(self.machines[name], state=state, **facts)

    def ask(self, address, verb, body):
        name = address[0]
        if verb == "status":
            apps = self.apps.get(name, {})
            streams = [(app, camera) for app in apps for camera in apps[app]["cameras"]]
            listed = [{"app": a, "camera": c, "camera_state": "streaming"} for a, c in streams]
            texts = dict.fromkeys(("node", "version", "cluster", "address"), "")
            facts = {"number": 1, "pid": 1, "seconds": self.uptime_s, "certificate_expires": ""}
            return {**texts, **facts, "streams": listed}
        if verb == "lease":
            return {"undelivered": self.undelivered}
        if verb == "results.read":
            raise PeerError("mock: no such job", cause="refused")
        self.calls.append((name, verb))
        if verb == "assign":
            self.apps[name] = body["apps"]
        elif verb == "state.give":
            self.given += [(name, one["camera"], one["state"]) for one in body["states"]]
        elif verb == "state.take":
            assert body["pause_s"] > 0
            cameras = [camera for _, camera in body["streams"]]
            states = [{"camera": camera, "operator": "o", "state": name} for camera in cameras]
            return {"states": states, "cameras": cameras}
        return {}


def manage(mock, cameras=1, report=print, journal=None, **options):
    """Returns a controller that has applied a plan of one camera per machine."""
    classes, kinds = (StreamClass("a", cameras, (60,)),), (MachineType("box", (100,), 0),)
    streams = [ManagedStream("a", f"c{i}", "", "a:a", 1, stateless=False) for i in range(cameras)]
    problem = Problem((Resource("cpu", "cores", 100),), classes, kinds)
    fleet = FleetController(problem, streams, mock, mock.ask, report=report, journal=journal)
    machines = tuple(Machine(f"p{i}", "box", {"a": 1}) for i in range(cameras))
    fleet.carry_out(Plan(machines, 0, 0, "feasible"), 0.0, **options)
    return fleet


@pytest.fixture
def running():
    mock = MockFleet()
    fleet = manage(mock)
    mock.set("m1", "ready")
    fleet.step(1.0)
    mock.calls.clear()
    return mock, fleet


def test_a_leaving_machine_runs_until_its_replacement_has_its_state(running):
    mock, fleet = running
    mock.set("m1", "leaving", ends_s=120.0)
    fleet.step(2.0)
    fleet.step(60.0)
    assert not mock.calls
    mock.set("m2", "ready")
    fleet.step(61.0)
    handover = [("m2", "assign"), ("m1", "state.take"), ("m2", "state.give")]
    assert mock.calls == [*handover, ("m1", "assign"), ("m1", "stop")]
    assert fleet.where() == {"a/c0": "m2"}
    assert not fleet.losses


@pytest.mark.parametrize("restarts", [False, True])
def test_the_state_is_held_if_no_replacement_is_ready_in_time(running, restarts):
    mock, fleet = running
    mock.is_full = True
    mock.set("m1", "leaving", ends_s=120.0)
    fleet = manage(mock, resume=True) if restarts else fleet
    fleet.step(2.0)
    fleet.step(110.0)
    assert mock.calls == [("m1", "state.take"), ("m1", "assign"), ("m1", "stop")]
    mock.is_full = False
    fleet.step(111.0)
    mock.set("m2", "ready")
    fleet.step(500.0)
    assert mock.given == [("m2", "c0", "m1")]


def test_a_machine_that_leaves_before_a_new_manager_has_assigned_it_hands_over(running):
    mock, _ = running
    fleet = manage(mock, resume=True)
    mock.set("m1", "leaving")
    fleet.step(2.0)
    assert not mock.calls
    mock.set("m2", "ready")
    fleet.step(3.0)
    assert mock.given == [("m2", "c0", "m1")]
    assert mock.calls[-1] == ("m1", "stop")


def test_a_resumed_fleet_keeps_a_placement_that_differs_from_the_plan(running):
    mock, _ = running
    mock.apps["m1"]["a"]["cameras"] = ["c0", "c1"]
    assert manage(mock, 2, resume=True).where() == {"a/c0": "m1", "a/c1": "m1"}
    assert set(manage(mock, 2).where().values()) == {"m1", "m2"}


def test_a_restart_is_noticed_although_the_pid_is_the_same(running):
    mock, fleet = running
    mock.uptime_s, mock.apps = 1.0, {}
    fleet.step(2.0)
    assert mock.calls == [("m1", "assign")]


def test_a_pending_machine_is_explained_and_waited_for():
    mock, told = MockFleet(), []
    fleet = manage(mock, report=told.append)
    mock.set("m1", "booting", reason="Insufficient cpu", boot_limit_s=math.inf)
    for now_s in (1.0, 2.0, 1500.0):
        fleet.step(now_s)
    assert told.count("a machine of type box is waiting: Insufficient cpu") == 2
    assert not fleet.losses


def test_a_fleet_may_have_more_than_512_machines():
    assert len(set(manage(MockFleet(), 600, report=len).where().values())) == 600


def test_an_agent_drains_until_it_is_released_and_its_lease_ends():
    now = [0.0]
    lease = ManagerLease(lambda: now[0])
    now[0] = 9.0
    assert lease.renew() is None
    now[0] = 18.0
    assert not lease.has_ended(10)
    now[0] = 20.0
    assert lease.has_ended(10)
    is_draining = threading.Event()
    draining = threading.Thread(target=lease.drain, args=(30, lambda: not is_draining.set()))
    draining.start()
    is_draining.wait()
    assert lease.renew(release=True) == 30
    draining.join()


@pytest.mark.parametrize(("left", "now_s"), [(0, 4.0), (7, 110.0)])
def test_a_leaving_machine_gets_time_for_its_own_sinks(running, left, now_s):
    (mock, _), told = running, []
    mock.undelivered = 7
    mock.set("m1", "leaving", ends_s=120.0)
    fleet = manage(mock, report=told.append, resume=True)
    mock.set("m2", "ready")
    fleet.step(3.0)
    assert mock.calls[-1] == ("m2", "state.give")
    mock.undelivered = left
    fleet.step(now_s)
    assert mock.calls[-1] == ("m1", "stop")
    assert any("ends with 7 records" in words for words in told) == bool(left)


class Killed(BaseException):
    """The manager's process ends."""


def fail_once(mock, at, error):
    ask = mock.ask

    def failing(address, verb, body):
        if verb == at and failures:
            raise failures.pop()
        return ask(address, verb, body)

    failures, mock.ask = [error], failing


@pytest.mark.parametrize("at", ["state.take", "state.give"])
def test_the_next_manager_repeats_an_unfinished_handover(running, tmp_path, at):
    mock, _ = running
    fail_once(mock, at, Killed())
    fleet = manage(mock, journal=HandoverJournal(tmp_path), resume=True)
    fleet.step(1.0)
    mock.set("m1", "leaving", ends_s=120.0)
    fleet.step(2.0)
    mock.set("m2", "ready")
    with pytest.raises(Killed):
        fleet.step(3.0)
    mock.calls.clear()
    manage(mock, journal=HandoverJournal(tmp_path), resume=True).step(4.0)
    assert mock.calls[:3] == [("m2", "assign"), ("m2", "assign"), ("m1", "state.take")]
    assert mock.given == [("m2", "c0", "m1")]
    assert not HandoverJournal(tmp_path).open


def test_a_held_state_survives_the_manager(running, tmp_path):
    mock, _ = running
    mock.is_full = True
    mock.set("m1", "leaving", ends_s=10.0)
    manage(mock, journal=HandoverJournal(tmp_path), resume=True).step(2.0)
    assert not mock.machines
    mock.is_full = False
    (tmp_path / "damaged.msgpack").write_bytes(b"\xc1")
    fleet = manage(mock, journal=HandoverJournal(tmp_path), resume=True)
    mock.set("m2", "ready")
    fleet.step(3.0)
    assert mock.given == [("m2", "c0", "m1")]


def test_a_state_outlives_a_replacement_that_fails_during_the_handover(running):
    mock, _ = running
    fail_once(mock, "state.give", PeerError("mock: reset", cause="unreachable"))
    mock.set("m1", "leaving", ends_s=120.0)
    fleet = manage(mock, resume=True)
    mock.set("m2", "ready")
    fleet.step(2.0)
    del mock.machines["m1"], mock.machines["m2"]
    fleet.step(3.0)
    mock.set("m3", "ready")
    fleet.step(4.0)
    assert mock.given == [("m3", "c0", "m1")]


def test_a_leaving_machine_is_kept_while_it_has_results_and_time(running):
    mock, _ = running
    fail_once(mock, "results.read", PeerError("mock: too slow", cause="unreachable"))
    mock.set("m1", "leaving", ends_s=math.inf)
    mock.close = lambda within_s: None
    with closing(ResultProvider(mock, mock.ask, ["a"], print)) as provider:
        provider.hosts()
        with pytest.raises(ProviderError, match="until its results have arrived"):
            provider.stop("m1")
        provider.stop("m1")
    assert not mock.machines
