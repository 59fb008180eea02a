"""A spare knows who runs a camera, and runs it only while no listed node does so properly."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import httpx
import pytest

from edgesdk.config import load_config
from edgesdk.history.camera_access import CameraAccess
from edgesdk.site.edits.node_lists import ChosenLists, save_chosen
from edgesdk.site.edits.setup import _present_owners
from edgesdk.site.edits.takeover import take_over
from edgesdk.site.sharing.fitness import Fault
from tests.site.sharing.simulation import SimulatedSite
from tests.site.sharing.test_head_exchange import stack, update
from tests.site.sharing.test_running_nodes import nodes  # noqa: F401
from tests.waiting import PATIENCE, wait_for


@pytest.fixture(params=range(2))
def site(request):
    site = SimulatedSite({"door": tuple("abc")}, request.param)
    site.spares = {"door": tuple("defg")}
    site.start(*"abcdefg")
    site.run(10)
    return site


def views(site):
    return [node.coordinator.view("door", site.now_ns) for node in site.nodes.values()]


def test_all_know_the_owner_also_after_its_predecessor_has_lost_power(site):
    for _ in range(2):
        (owner,) = site.owners("door")
        assert owner in "abc"
        for _ in range(35):
            assert {view.owner for view in views(site)} == {owner}
            site.run(1)
        site.kill(owner, is_noticed=False)
        assert site.run(8, "door") < 7


@pytest.mark.parametrize("can_others_reach_it", [True, False])
def test_an_owner_that_leaves_the_list_causes_no_gap(site, can_others_reach_it):
    (owner,) = site.owners("door")
    listed = tuple("abcd".replace(owner, ""))
    site.cameras = {"door": listed}
    site.spares["door"] = (owner, *"efg")
    if not can_others_reach_it:
        site.unreachable = {(node, "door") for node in listed}
    for node in site.nodes.values():
        node.coordinator.configure(site.cameras, (), site.now_ns)
        assert site.run(1, "door") < 1
    assert site.run(40, "door") < 1
    (successor,) = site.owners("door")
    assert (successor in listed) == can_others_reach_it


def test_one_spare_stands_in_until_a_listed_node_returns(site):
    for node in "abcd":
        site.kill(node)
    site.run(40)
    assert site.owners("door") == ["e"]
    site.start("b")
    assert site.run(15, "door") < 1
    assert {view.owner for view in views(site)} == {"b"}
    assert not site.nodes["e"].coordinator.roles


def test_a_spare_runs_a_camera_that_no_listed_node_reaches(site):
    site.unreachable = {(node, "door") for node in "abc"}
    site.run(50)
    assert {view.owner for view in views(site)} == {"d"}


def test_a_spare_that_ran_a_camera_last_resumes_it_after_its_reboot(site):
    site.unreachable = {(node, "door") for node in site.nodes if node != "d"}
    site.run(50)
    site.unreachable.add(("d", "door"))
    site.run(20)
    site.unreachable.remove(("d", "door"))
    assert site.run(10, "door") < 5


def test_one_node_reports_a_dead_camera(site):
    site.unreachable = {(node, "door") for node in site.nodes}
    site.run(60)
    assert all(view.problem for view in views(site))
    assert sum(view.is_reporter for view in views(site)) == 1


def test_a_later_spare_runs_a_camera_that_only_it_reaches(site):
    site.unreachable = {(node, "door") for node in "abcd"}
    site.run(70)
    assert site.owners("door") == ["e"]


def test_a_camera_that_is_off_keeps_its_reporter_and_returns_to_a_listed_node():
    site = SimulatedSite({"door": tuple("bcd")})
    site.spares = {"door": ("a",)}
    site.unreachable = {(node, "door") for node in "abcd"}
    site.start(*"abcd")
    site.run(20)
    for _ in range(40):
        site.run(1)
        assert not views(site)[0].is_reporter
    site.unreachable.remove(("a", "door"))  # it would be the first to reconnect
    site.run(2)
    site.unreachable.clear()
    site.run(15)
    (owner,) = site.owners("door")
    assert owner in "bcd"


def test_one_spare_keeps_trying_a_dead_camera_whose_nodes_are_off(site):
    site.unreachable = {(node, "door") for node in site.nodes}
    for node in "abcdg":
        site.kill(node)
    site.run(45)
    site.start("d")
    site.run(55)
    assert [name for name, node in site.nodes.items() if node.coordinator.roles] == ["d"]
    assert sum(view.is_reporter for view in views(site)) == 1


def spares_with_roles(site):
    return [name for name in site.spares["door"] if site.nodes[name].coordinator.roles]


@pytest.mark.parametrize("fault", [Fault.HOME_ASSISTANT, Fault.MODEL_FILES, Fault.RECORDING])
@pytest.mark.parametrize("fit_spare", "df")
def test_the_only_fit_spare_takes_the_camera_without_a_gap(site, fault, fit_spare):
    site.known_faults = {node: fault for node in site.nodes if node != fit_spare}
    assert site.run(90, "door") < 1
    assert {view.owner for view in views(site)} == {fit_spare}
    assert spares_with_roles(site) == [fit_spare]
    handovers = site.handovers
    site.run(60)
    assert site.handovers == handovers


def test_a_spare_keeps_a_camera_when_the_weak_nodes_forget_their_failures(site):
    site.failing = {(node, "door") for node in "abc"}
    site.run(60)
    assert site.owners("door") == ["d"]
    handovers = site.handovers
    site.start(*"abc")
    site.run(400)
    assert site.handovers == handovers


@pytest.mark.parametrize("is_slow", [True, False])
def test_only_a_slow_spare_returns_the_camera_once_the_others_have_recovered(site, is_slow):
    site.slow = {"d"} if is_slow else set()
    site.known_faults = dict.fromkeys("abcefg", Fault.RECORDING)
    site.run(120)
    assert site.owners("door") == ["d"]
    handovers = site.handovers
    site.known_faults.clear()
    assert site.run(20, "door") < 1
    assert (site.owners("door") == ["d"]) != is_slow
    site.run(400)
    assert site.handovers == handovers + is_slow


def test_a_fit_listed_node_comes_before_a_spare(site):
    (owner,) = site.owners("door")
    site.known_faults = {owner: Fault.HOME_ASSISTANT}
    site.run(60)
    assert site.owners("door")[0] in "abc"
    assert site.handovers == 1
    assert not spares_with_roles(site)


def test_a_fault_that_all_nodes_have_wakes_no_spare(site):
    site.known_faults = dict.fromkeys(site.nodes, Fault.RECORDING)
    for _ in range(90):
        site.run(1)
        assert not spares_with_roles(site)


def test_a_broken_application_visits_each_node_once_and_then_finds_a_repaired_spare(site):
    site.failing = {(node, "door") for node in site.nodes}
    site.run(600)
    assert site.handovers == len(site.nodes) - 1
    assert spares_with_roles(site) == site.owners("door")

    site.failing.remove(("d", "door"))
    site.nodes["d"].coordinator.forget_past_faults()
    site.run(10)
    assert site.owners("door") == ["d"]


def test_a_spare_that_reconnects_to_the_broker_first_takes_no_camera(site):
    site.known_faults = dict.fromkeys(site.nodes, Fault.HOME_ASSISTANT)
    site.run(60)
    del site.known_faults["d"]
    site.run(30)
    site.known_faults.clear()
    site.run(60)
    assert site.handovers == 0


def test_a_camera_returns_to_its_list_once_its_broken_application_is_repaired(site):
    site.failing = {(node, "door") for node in site.nodes}
    site.run(180)
    assert site.owners("door")[0] in "defg"
    site.failing.clear()
    assert site.run(20, "door") < 1
    assert site.owners("door")[0] in "abc"
    assert not spares_with_roles(site)


def test_the_only_spare_with_a_broker_keeps_its_camera_through_an_outage(site):
    site.known_faults = dict.fromkeys("abcefg", Fault.HOME_ASSISTANT)
    site.run(60)
    site.known_faults["d"] = Fault.HOME_ASSISTANT
    site.run(60)
    del site.known_faults["d"]
    site.run(20)
    assert (site.owners("door"), site.handovers) == (["d"], 1)


def test_a_spare_that_cannot_reach_the_camera_makes_way_for_the_next(site):
    site.known_faults = dict.fromkeys("abcfg", Fault.RECORDING)
    site.unreachable = {("d", "door")}
    assert site.run(60, "door") < 1
    assert site.owners("door") == spares_with_roles(site) == ["e"]


@pytest.mark.slow
def test_spares_hand_over_show_edit_and_take_over(nodes):
    def list_only(node):
        nodes.write("a", nodes.door(nodes=[node]), is_editor=True)
        chosen = ChosenLists(machines=list("abc"), lists={"door": [node]})
        save_chosen(load_config(nodes.folder / "a.toml"), chosen)

    list_only("a")
    nodes.start("a")
    for name in "bc":
        nodes.write(name)
        nodes.start(name)
    nodes.wait_for_total("a", 1)
    nodes.wait_for_owner("a", *"abc")
    for name in "bc":
        list_only(name)
        nodes.running["a"].reload()
        nodes.wait_for_owner(name, *"abc")
        nodes.wait_for_total(name, 1)
        assert nodes.outputs(name)[0]["objects"]["total"] == 1

    editor = load_config(nodes.folder / "a.toml")
    assert _present_owners(editor) == {"door": "c"}

    spare = nodes.running["b"]
    assert not CameraAccess(nodes.folder, spare.node).refusal("door", "c")
    assert nodes.running["c"].node.host.shared_cameras()["door"].spares == ("a", "b")
    wait_for(lambda: nodes.get("b", "/cluster/cameras").json()["cameras"], "the camera in Live")
    revision = nodes.get("b", "/cameras/door/watch").json()["revision"]
    edit = {"revision": revision, "params": {"lines": {"gate": [[0.5, 0], [0.5, 1]]}}}
    httpx.put(f"{spare.url}/cameras/door/watch", json=edit, timeout=PATIENCE).raise_for_status()
    wait_for(lambda: "gate" in nodes.view("c").watch[1].get("lines", ()), "the edit")

    update(nodes.folder / "b", 1)
    wait_for(lambda: stack(nodes.folder / "c") == [1], "the spare's update")
    update(nodes.folder / "c", 2)
    wait_for(lambda: stack(nodes.folder / "b") == [1, 2], "the owner's update")

    nodes.running["a"].close()
    assert _present_owners(editor) == {"door": "c"}

    spare.close()
    assert take_over(nodes.folder / "b.toml").left_behind == ["c"]
    assert load_config(nodes.folder / "b.toml").cameras["door"].nodes == ("b",)
