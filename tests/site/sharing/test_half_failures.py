"""Whole nodes on loopback, of which one fails in part or is gone."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import json
from contextlib import closing
from datetime import date, timedelta

import pytest

from edgesdk.errors import PeerError
from edgesdk.history import node_history
from edgesdk.integrations.notifications import delivery
from edgesdk.site.sharing import fitness, fitness_probe, node_problems
from tests.integrations.home_assistant.mock_camera import PORCH, STREET
from tests.integrations.home_assistant.test_publisher import broker, site  # noqa: F401
from tests.integrations.notifications.test_notifier import WebServer
from tests.site.sharing.test_running_nodes import nodes  # noqa: F401
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

FAILING_APP = """
from pathlib import Path
import edgesdk as edge

@edge.operator(version=1, state=dict)
def look(state, frame) -> edge.Measurement:
    if Path(__file__).with_name("unplugged").exists():
        raise OSError("the accelerator is not connected")
    return edge.Measurement("frame", {"seen": 1})

@edge.app(deadline="60s")
def door(camera: edge.Camera):
    return {"frame": camera.apply(look)}
"""


def history(name):
    return f'history = {{ path = "{name}-history", free = "0%" }}\n'


def counted(nodes, name):
    yesterday = date.today() - timedelta(days=1)  # the test may run at midnight
    report = nodes.get(name, f"/past/counts?name=yard&from={yesterday}").json()
    return [counter["total"]["in"] for counter in report["counters"]]


def test_a_camera_leaves_the_node_on_which_its_frames_fail(nodes, monkeypatch):
    monkeypatch.setattr(fitness_probe, "_FAILING_S", 0.3)
    for name in "ab":
        (nodes.folder / f"{name}-code").mkdir()
        (nodes.folder / f"{name}-code" / f"{name}_app.py").write_text(FAILING_APP)
        camera = nodes.door().partition("apps.")[0]
        nodes.write(name, f'{camera}apps.door.app = "{name}-code/{name}_app.py:door"\n')
    nodes.start("a")
    nodes.wait_for_owner("a", "a")
    nodes.start("b")
    (nodes.folder / "a-code" / "unplugged").touch()
    wait_for(lambda: nodes.view("a").owner == "b" and nodes.outputs("b"), "the move")


def test_an_unusable_standby_is_a_problem_everywhere_until_it_works(nodes, site, monkeypatch):
    monkeypatch.setattr(node_problems, "STANDBY_RESTART_NS", 0)
    full_disks = {"b-history"}
    monkeypatch.setattr(node_history, "can_write", lambda folder, _: folder.name not in full_disks)
    monkeypatch.setattr(node_history, "_TEND_SECONDS", 0.2)
    with closing(WebServer()) as phone:
        rule = f'notifications.phone = {{ url = "{phone.url}", problems = true, after = "0s" }}\n'
        tables = nodes.door() + rule + f'home_assistant.mqtt = "{site.url}"\n'
        nodes.write("a", tables + history("a"), is_editor=True)
        nodes.write("b", tables + history("b"))

        def alarm():
            states = [text for topic, text in list(site.log) if topic.endswith("/state")]
            cameras = [json.loads(text).get("cameras") for text in states if text]
            return next((one["door"] for one in reversed(cameras) if one), "")

        def notified():
            return [record["event"] for record in phone.records if record["title"] == "Node b"]

        nodes.start("a")
        wait_for(lambda: "node b has never connected" in alarm() and notified(), "the problem")
        nodes.start("b")
        wait_for(lambda: "node b cannot store the counts of door" in alarm(), "the full disk")
        readiness = nodes.get("a", "/readyz")
        assert readiness.status_code == 200
        assert any("node b cannot store" in line for line in readiness.json()["degraded"])

        full_disks.clear()
        wait_for(lambda: notified()[-1] == "resolved" and not alarm(), "the recovery")
        assert notified()[0] == "problem"


def test_a_camera_moves_only_to_a_peer_that_can_notify(nodes, monkeypatch):
    monkeypatch.setattr(fitness, "_MINOR_FAULT_NS", 0)
    monkeypatch.setattr(delivery, "_RELAY_AFTER_S", 0)
    monkeypatch.setattr(delivery.NotificationWriter, "longest_pause_s", 0.5)
    nodes.camera.people = []
    with closing(WebServer()) as route_of_a, closing(WebServer()) as route_of_b:
        for name, route in (("a", route_of_a), ("b", route_of_b)):
            route.status = 503
            nodes.write(name, nodes.door() + f'notifications.phone.url = "{route.url}"\n')
            nodes.start(name)
            nodes.wait_for_owner("a", name)
        nodes.camera.people = [PORCH]
        owner = nodes.running["a"].node
        wait_for(lambda: owner.sinks["notifications.phone"].retries > 6, "the outage")
        assert nodes.view("a").owner == "a"

        route_of_b.status = 200
        nodes.wait_for_owner("b", "a", "b")
        (alarm,) = route_of_b.records
        assert (alarm["node"], bool(alarm["jpeg"])) == ("a", True)

        nodes.write("c")
        with pytest.raises(PeerError, match="no such rule"):
            nodes.ask("c", "b", "notifications.send", json.dumps(alarm).encode())
        with pytest.raises(PeerError, match="malformed notification"):
            nodes.ask("a", "b", "notifications.send", 7)


def test_counts_reach_a_node_that_joins_later_and_outlive_their_own(nodes):
    def tables(names):
        zones = "{ zones = { yard = [[0, 0], [1, 0], [1, 1], [0, 1]] }, model"
        return nodes.door(nodes=names).replace("{ model", zones) + history("a")

    nodes.write("a", tables(()), is_editor=True)
    nodes.write("b", history("b"))
    nodes.start("a")
    nodes.wait_for_total("a", 1)
    nodes.write("a", tables(("a", "b")), is_editor=True)
    nodes.running["a"].reload()
    nodes.start("b")
    wait_for(lambda: list((nodes.folder / "b-history").rglob("copies.counts")), "the catch-up")

    nodes.camera.people = [PORCH, STREET]
    wait_for(lambda: counted(nodes, "a") == counted(nodes, "b") == [2], "the sum", every=0.2)
    nodes.running["a"].close()
    assert counted(nodes, "b") == [2]
