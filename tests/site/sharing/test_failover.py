"""Exactly one node runs a shared camera, whatever happens to nodes and their network."""

import random

import pytest

from edgesdk.site.sharing.claims import Announcement, Claim, ClaimState
from edgesdk.site.sharing.coordinator import Coordinator
from edgesdk.site.sharing.failover import rank
from edgesdk.site.sharing.fitness import Fault
from edgesdk.support.time_units import SECOND
from tests.site.sharing.simulation import SimulatedSite, open_on, state_of


def settled_site(nodes="ab", seed=0):
    """Returns a site with the camera door, and its owner."""
    site = SimulatedSite({"door": tuple(nodes)}, seed)
    site.start(*nodes)
    site.run(20)
    (owner,) = site.owners("door")
    assert open_on(site, "door") == [owner]
    return site, owner


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(("is_noticed", "limit_s"), [(True, 5), (False, 10)])
def test_a_standby_takes_over_and_the_returning_node_stands_by(seed, is_noticed, limit_s):
    site, owner = settled_site("abc", seed)
    site.kill(owner, is_noticed=is_noticed)
    assert site.run(20, "door") <= limit_s
    successor = site.owners("door")

    site.start(owner)
    for _ in range(80):
        site.run(0.25)
        assert open_on(site, "door") == successor


@pytest.mark.parametrize("frozen_s", [1, 2.5, 3.5, 5, 30])
def test_a_frozen_owner_is_replaced_and_does_not_resume(frozen_s):
    site, owner = settled_site()
    site.freeze(owner, frozen_s)
    assert site.run(frozen_s + 15, "door") <= 10
    assert len(open_on(site, "door")) == 1
    if frozen_s < 3:
        assert site.owners("door") == [owner]
    if frozen_s > 10:
        assert site.owners("door") != [owner]


def test_the_next_standby_tries_if_the_first_cannot_reach_the_camera():
    site, owner = settled_site("abc")
    last, first = sorted(set("abc") - {owner}, key=lambda node: rank("door", node))
    site.unreachable.add((first, "door"))
    site.kill(owner, is_noticed=False)
    assert site.run(30, "door") <= 20
    assert open_on(site, "door") == [last]

    site.unreachable.clear()
    site.kill(last)
    assert site.run(10, "door") <= 5


def test_a_dead_camera_is_tried_by_two_nodes_and_reported_by_all():
    site, _ = settled_site("abcd")
    site.unreachable = {(node, "door") for node in "abcd"}
    site.run(60)
    assert len(open_on(site, "door")) == 2
    views = [node.coordinator.view("door", site.now_ns) for node in site.nodes.values()]
    assert all("no node runs it (a cannot reach it, b" in view.problem for view in views)
    assert [view.is_reporter for view in views] == [True, False, False, False]

    site.unreachable.clear()
    assert site.run(15, "door") <= 1
    assert len(open_on(site, "door")) == 1


def test_a_refused_password_is_named_and_does_not_pass_the_camera_round():
    site, _ = settled_site("abc")
    site.unreachable = site.refused = {(node, "door") for node in "abc"}
    site.run(60)
    (trying,) = open_on(site, "door")
    attempts = 0
    for _ in range(1200):
        before = set(open_on(site, "door"))
        site.run(1)
        assert trying in open_on(site, "door")
        attempts += len(set(open_on(site, "door")) - before)
    assert attempts <= 2  # each of two others once
    for node in site.nodes.values():
        problem = node.coordinator.view("door", site.now_ns).problem
        assert f"password (401) on {trying}" in problem


def test_nodes_with_the_editors_password_leave_all_logins_to_one():
    site, owner = settled_site("abc")
    for node in site.nodes.values():
        node.coordinator.spares = {"door": ()}
    site.unreachable = site.refused = {(node, "door") for node in "abc"}
    for _ in range(600):
        site.run(1)
        assert open_on(site, "door") == [owner]


def test_a_node_that_was_refused_tries_again_after_its_reload():
    site, owner = settled_site("ab")
    (other,) = set("ab") - {owner}
    site.unreachable = site.refused = {(node, "door") for node in "ab"}
    site.run(200)
    site.unreachable = site.refused = {(owner, "door")}
    site.nodes[other].coordinator.end_backoffs(site.now_ns)
    site.run(10)
    assert site.owners("door") == [other]


def test_a_node_with_the_right_password_takes_over_from_a_refused_one():
    site, owner = settled_site("ab")
    site.unreachable = site.refused = {(owner, "door")}
    site.run(80)
    assert open_on(site, "door") == [name for name in "ab" if name != owner]


def test_the_older_stream_survives_a_partition():
    site, owner = settled_site()
    site.cut_off = {owner}
    site.run(25)
    assert sorted(site.owners("door")) == ["a", "b"]

    site.cut_off = set()
    assert site.run(3, "door") <= 0.25
    assert site.owners("door") == [owner]
    (loser,) = set("ab") - {owner}
    [(camera, winner, since_ns)] = site.nodes[loser].coordinator.duplicates
    assert (camera, winner) == ("door", owner)
    assert 18 < (site.now_ns - since_ns) / SECOND < 25


@pytest.mark.parametrize("seed", range(10))
def test_owners_of_equal_age_settle_without_a_gap(seed):
    site = SimulatedSite({"door": ("a", "b")}, seed, max_delay_s=2)
    site.cut_off = {"a"}
    site.start("a", "b")
    site.run(20)
    site.cut_off = set()
    assert site.run(20, "door") <= 0.25
    assert len(site.owners("door")) == 1


def test_a_stopping_node_hands_over_without_a_gap_even_to_one_that_failed_before():
    site, owner = settled_site()
    site.unreachable.add((owner, "door"))
    site.run(20)
    site.unreachable.clear()
    assert state_of(site, owner, "door") is ClaimState.BACKOFF

    (second,) = site.owners("door")
    site.nodes[second].coordinator.is_leaving = True
    assert site.run(5, "door") <= 0.25
    assert (open_on(site, "door"), site.handovers) == ([owner], 1)


def test_claims_of_an_unlisted_node_count_for_nothing():
    coordinator = Coordinator("a", 0)
    coordinator.configure({"door": ("a", "b")}, ["door"], 0)
    claims = [Claim("door", ClaimState.RUNNING, age_ms=10**9, successor="a")]
    coordinator.receive("intruder", Announcement(claims=claims), 0)
    coordinator.step(["door"], 1)
    assert coordinator.runs("door")
    assert not coordinator.is_offered_by("door", "intruder", 1)


def test_a_node_without_the_entry_reports_a_camera_that_nobody_runs():
    coordinator = Coordinator("c", 0)
    unreachable = [Claim("door", ClaimState.UNREACHABLE)]
    coordinator.receive("a", Announcement(claims=unreachable, valid_ms=1000), 0)
    assert coordinator.others_without_owner(1) == {"door": "no node runs it (a cannot reach it)"}
    coordinator.receive(
        "b", Announcement(claims=[Claim("door", ClaimState.RUNNING)], valid_ms=1000), 0
    )
    assert coordinator.others_without_owner(1) == {}


def disturb(site, names, chance):
    """Applies one random failure or repair."""
    name = chance.choice(names)
    event = chance.choice(["kill", "power", "start", "start", "freeze", "stop", "cut", "heal"])
    if event in ("kill", "power"):
        site.kill(name, is_noticed=event == "kill")
    elif event == "start":
        site.start(name)
    elif event == "cut":
        site.cut_off = set(chance.sample(names, chance.randint(1, len(names) - 1)))
    elif event == "heal":
        site.cut_off = set()
    elif name in site.nodes and event == "freeze":
        site.freeze(name, chance.uniform(0.5, 10))
    elif name in site.nodes:
        site.nodes[name].coordinator.is_leaving = True
        site.run(chance.uniform(0.25, 3))
        site.kill(name)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "node_count", "camera_count"),
    [*((seed, 2 + seed % 5, 6) for seed in range(30)), (30, 50, 100)],
)
def test_random_failures_end_with_one_owner_that_stays(seed, node_count, camera_count):
    chance = random.Random(seed)
    names = [f"node{number}" for number in range(node_count)]
    cameras = {}
    for number in range(camera_count):
        count = node_count if number < 2 else chance.randint(2, min(node_count, 4))
        cameras[f"camera{number}"] = tuple(chance.sample(names, count))
    site = SimulatedSite(cameras, seed, max_delay_s=chance.choice([0.01, 0.3, 1.5]))
    site.unreachable = {
        (nodes[0], camera) for camera, nodes in cameras.items() if chance.random() < 0.2
    }
    site.start(*names)
    for _ in range(20):
        disturb(site, names, chance)
        site.run(chance.choice([0.25, 1, 2, 6]))

    site.cut_off = set()
    site.run(35)
    owners = {camera: site.owners(camera) for camera in cameras}
    for camera, nodes in cameras.items():
        able = [n for n in nodes if n in site.nodes and (n, camera) not in site.unreachable]
        assert len(owners[camera]) == bool(able), (camera, nodes)
        assert not able or open_on(site, camera) == owners[camera]
    site.run(10)
    assert {camera: site.owners(camera) for camera in cameras} == owners


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_random_faults_end_with_the_fittest_owner_and_it_stays(seed):
    chance = random.Random(seed)
    names = [f"node{number}" for number in range(2 + seed % 4)]
    cameras = {f"camera{number}": tuple(names) for number in range(3)}
    site = SimulatedSite(cameras, seed, max_delay_s=chance.choice([0.01, 0.3, 1.5]))
    site.costs = dict.fromkeys(cameras, 0.2)
    site.start(*names)
    for _ in range(8):
        disturb(site, names, chance)
        site.failing |= {(node, chance.choice([*cameras])) for node in chance.sample(names, 1)}
        site.known_faults[chance.choice(names)] = chance.choice([0, Fault.CLOCK, Fault.RECORDING])
        site.run(chance.choice([1, 6, 30]))

    site.cut_off = set()
    site.run(180)
    for camera in cameras:
        faults = {
            node: site.known_faults.get(node, 0) | Fault.ANALYSIS * ((node, camera) in site.failing)
            for node in site.nodes
        }
        owner_faults = [faults[owner] for owner in site.owners(camera)]
        assert owner_faults == sorted(faults.values())[:1], (camera, faults)

    site.costs = {}  # spreading may still be moving cameras between fit nodes
    site.run(20)
    handovers = site.handovers
    site.run(120)
    assert site.handovers == handovers
