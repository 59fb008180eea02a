"""A shared camera runs where it works, and a node that could not take it over is reported."""

import pytest

from edgesdk.site.sharing.claims import ClockReading
from edgesdk.site.sharing.clocks import ClockComparison
from edgesdk.site.sharing.fitness import Fault
from edgesdk.site.sharing.node_problems import Absence, NodeProblems
from tests.site.sharing.simulation import SimulatedSite
from tests.site.sharing.test_failover import settled_site

HOUR_MS = 3_600_000


def problems_seen(site, node, seconds):
    """Returns the problems that *node* reports at the end of *seconds*."""
    problems = NodeProblems()
    coordinator = site.nodes[node].coordinator
    for _ in range(seconds):
        site.run(1)
        cameras = {camera: coordinator.view(camera, site.now_ns) for camera in site.cameras}
        views = problems.update(coordinator, cameras, lambda node: Absence.OFF, site.now_ns)
    return [problem for view in views.values() for problem in view.problems]


def test_a_failing_owner_hands_over_and_is_tried_again_when_its_successor_fails():
    site, first = settled_site()
    site.failing = {(first, "door")}
    site.run(15)
    (second,) = site.owners("door")
    assert second != first
    (problem,) = problems_seen(site, second, 75)
    assert problem.startswith(f"node {first} failed when it last ran door")

    site.failing = {(second, "door")}
    site.run(15)
    assert site.owners("door") == [first]


@pytest.mark.parametrize("nodes", ["ab", "abcd"])
def test_a_fault_that_follows_the_camera_visits_each_node_once_and_blames_none(nodes):
    site, _ = settled_site(nodes)
    site.failing = {(node, "door") for node in nodes}
    site.run(100)
    assert problems_seen(site, "a", 100) == []
    assert site.handovers == len(nodes) - 1


def test_the_end_of_a_fault_of_the_camera_clears_the_node_that_had_it_first():
    site, _ = settled_site()
    site.failing = {("a", "door"), ("b", "door")}
    site.run(40)
    site.failing = set()
    assert problems_seen(site, "a", 80) == []


@pytest.mark.parametrize("fault", list(Fault))
def test_an_unfit_node_takes_cameras_only_while_no_fit_one_runs(fault):
    site = SimulatedSite({"door": ("a", "b"), "yard": ("a", "b")})
    site.costs = {"door": 0.3, "yard": 0.3}
    site.known_faults["b"] = fault
    site.start("a")
    site.run(10)
    site.start("b")
    (problem,) = problems_seen(site, "a", 75)
    assert problem.startswith("node b ")
    assert "door, yard" in problem
    assert site.handovers == 0

    site.kill("a")
    assert site.run(10, "door") < 5
    site.start("a")
    site.run(20)
    assert site.owners("door") == site.owners("yard") == ["a"]


def test_a_node_that_has_failed_gets_no_camera_for_balance():
    site = SimulatedSite(dict.fromkeys(["door", "yard", "till"], ("a", "b")))
    site.costs = dict.fromkeys(site.cameras, 0.2)
    site.start("a", "b")
    site.run(40)
    site.failing = {("b", camera) for camera in site.cameras}
    site.run(30)
    handovers = site.handovers
    site.run(400)
    assert (site.handovers, site.loads()["b"]) == (handovers, 0)

    site.failing = set()
    site.nodes["b"].coordinator.forget_past_faults()
    site.run(30)
    assert site.loads()["b"] > 0


@pytest.mark.parametrize(("seconds", "count"), [(65, 0), (75, 1)])
def test_a_standby_is_missed_after_more_than_a_minute(seconds, count):
    site, owner = settled_site()
    site.kill("b" if owner == "a" else "a")
    assert len(problems_seen(site, owner, seconds)) == count


def reading(hours=0, *, offset_s=0, is_synchronised=False, is_editor=False):
    return ClockReading((100 + hours) * HOUR_MS, offset_s, is_synchronised, is_editor)


@pytest.mark.parametrize(
    ("readings", "faulty"),
    [
        ({"a": reading(-3), "b": reading(is_editor=True)}, {"a": Fault.CLOCK}),
        (
            {"a": reading(-3, is_editor=True), "b": reading(is_synchronised=True)},
            {"a": Fault.CLOCK},
        ),
        ({"a": reading(-3, is_editor=True), "b": reading(), "c": reading()}, {"a": Fault.CLOCK}),
        ({"a": reading(), "b": reading(offset_s=3600, is_editor=True)}, {"a": Fault.TIME_ZONE}),
        ({"a": reading(), "b": reading()}, {}),
    ],
)
def test_the_nodes_agree_on_whose_clock_is_wrong(readings, faulty):
    for node, own in readings.items():
        clocks = ClockComparison(node)
        for peer in readings.keys() - {node}:
            clocks.note(peer, readings[peer], now_ms=0)
        assert clocks.faults(own, now_ms=2000) == faulty.get(node, 0)


def test_a_clock_stays_wrong_after_its_peer_has_gone_until_it_is_set():
    clocks = ClockComparison("b")
    clocks.note("a", reading(is_editor=True), now_ms=0)
    assert clocks.faults(reading(-3), now_ms=HOUR_MS // 2) == Fault.CLOCK
    corrected = reading()._replace(utc_ms=100 * HOUR_MS + HOUR_MS // 2)
    assert clocks.faults(corrected, now_ms=HOUR_MS // 2) == 0
