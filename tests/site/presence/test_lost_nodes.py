"""Whole nodes on loopback report and show the boards that they have lost."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import threading
from contextlib import closing, suppress

import pytest
from typer.testing import CliRunner

from edgesdk import start_node
from edgesdk.cli.cluster import app
from tests.integrations.notifications.test_notifier import WebServer
from tests.site.sharing.test_running_nodes import nodes  # noqa: F401
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

CAMERA = 'cameras.yard = { uri = "synthetic:", title = "Back yard" }\n'


def start(nodes, **tables):
    for name, text in tables.items():
        nodes.write(name, text)
    for name, text in tables.items():
        nodes.write(name, text)  # now with all seeds
        nodes.start(name)
    for name in tables:
        profiles = presence(nodes, name)._profiles
        wait_for(lambda profiles=profiles: len(profiles) == len(tables) - 1, "all profiles")


def presence(nodes, name):
    return nodes.running[name].node.host._presence


def absent(nodes, name):
    return {one.node: one.is_lost for one in nodes.running[name].node.snapshot().membership.absent}


def test_a_board_that_stays_off_after_a_restart_of_the_site_is_reported_and_shown(nodes):
    with closing(WebServer()) as phone:
        rule = f'notifications.phone = {{ url = "{phone.url}", problems = true }}\n'
        start(nodes, a=rule, b=CAMERA, c="")
        for name in "abc":
            nodes.running[name].close()
        nodes.start("a")
        wait_for(lambda: phone.records, "the alarm", skip_s=2)
        assert 'cannot run yard "Back yard"; last seen' in phone.records[0]["message"]

        site = nodes.get("a", "/cluster/activity").json()["site"]
        assert site["headline"] == "1 of 2 nodes and 0 of 1 camera work"
        assert [row["state"] for row in site["nodes"]] == ["offline", "online", "stopped"]
        assert 'edgesdk_peer_up{peer="b"} 0.0' in nodes.get("a", "/metrics").text
        assert nodes.get("a", "/readyz").status_code == 200
        status = CliRunner().invoke(app, ["status", "--config", str(nodes.folder / "a.toml")])
        assert status.stdout.splitlines()[:2] == [site["headline"], *site["problems"]]

        nodes.start("b")
        wait_for(lambda: len(phone.records) > 1, "the return", skip_s=2)
        messages = [(record["title"], record["event"]) for record in phone.records]
        assert messages == [("Node b", "problem"), ("Node b", "resolved")]


def test_a_removed_board_and_a_managed_machine_are_not_missed(nodes):
    start(nodes, a="", b=CAMERA, c="")
    site = nodes.get("a", "/cluster/activity").json()["site"]
    assert (site["headline"], site["cameras"][0]["state"]) == ("3 of 3 nodes work", "unused")
    nodes.running["c"].agent.assign(None)
    wait_for(lambda: presence(nodes, "a")._known["c"].is_optional, "the profile", skip_s=1)
    for name in "cb":
        nodes.running[name].close()
    wait_for(lambda: not nodes.running["a"].node.snapshot().membership.peers, "their leaving")
    assert absent(nodes, "a") == {"b": True, "c": False}

    nodes.authority.remove("b")
    nodes.ask("operator", "a", "revoke", nodes.authority.revoked_der)
    assert absent(nodes, "a") == {"c": False}


def stop(nodes, name):
    """Closes a node once its profile has reached the node a, and waits until a has noticed."""
    wait_for(lambda: name in presence(nodes, "a")._profiles, "the profile", skip_s=1)
    nodes.running[name].close()
    wait_for(lambda: name not in presence(nodes, "a")._joined_s, "its leaving")


def run_job(nodes, name, **options):
    nodes.running[name] = nodes.enter_context(start_node(nodes.folder / f"{name}.toml", **options))
    stop(nodes, name)


def test_a_finished_job_leaves_its_node_as_the_agent_had_left_it(nodes):
    start(nodes, a="", b=CAMERA, c="")
    for name in "bc":
        stop(nodes, name)
        run_job(nodes, name, cameras={"clip": "synthetic:"})
    nodes.write("d", CAMERA)
    run_job(nodes, "d", standing=False)

    assert absent(nodes, "a") == {"b": True, "c": False, "d": False}
    (lost,) = presence(nodes, "a").absent_nodes(["b"])
    assert [camera.name for camera in lost.cameras] == ["yard"]


def test_a_service_on_live_cameras_is_missed_unless_it_has_finished(nodes):
    start(nodes, a="")
    cameras = {"till": nodes.camera.url}
    for name in ("closed", "signalled", "raising", "finished"):
        nodes.write(name, "")
        file = nodes.folder / f"{name}.toml"
        signal = threading.Event()
        options = {"standing": name == "closed", "cancel": signal}
        with suppress(KeyError), start_node(file, cameras=cameras, **options):
            wait_for(lambda name=name: name in presence(nodes, "a")._profiles, "it", skip_s=1)
            if name == "signalled":
                signal.set()
            if name == "raising":
                raise KeyError(name)
        wait_for(lambda: not presence(nodes, "a")._joined_s, "its leaving")

    expected = {"closed": True, "signalled": True, "raising": True, "finished": False}
    assert absent(nodes, "a") == expected


def test_a_job_may_end_while_its_peer_is_off(nodes):
    start(nodes, a="")
    nodes.write("b", CAMERA)
    with start_node(nodes.folder / "b.toml", standing=False):
        wait_for(lambda: presence(nodes, "a")._profiles, "the profile", skip_s=1)
        nodes.running["a"].close()
    nodes.start("a")
    assert absent(nodes, "a") == {"b": False}


def test_an_optional_node_with_a_camera_is_not_missed(nodes):
    start(nodes, a="", b=CAMERA)
    file = nodes.folder / "b.toml"
    file.write_text(file.read_text() + "optional = true\n")
    nodes.running["b"].reload()
    stop(nodes, "b")
    nodes.running["a"].close()
    nodes.start("a")

    site = nodes.get("a", "/cluster/activity").json()["site"]
    assert (site["headline"], site["problems"]) == ("1 of 1 node works", [])
    assert [(row["state"], row["problem"]) for row in site["cameras"]] == [("stopped", "")]


def test_an_undeliverable_alarm_is_queued_only_once_it_is_known_to_be_true(nodes, caplog):
    rule = 'notifications.phone = { url = "http://127.0.0.1:1/", problems = true }\n'
    start(nodes, b=CAMERA + rule, a=rule)
    nodes.running["b"].close()
    wait_for(lambda: caplog.text.count("phone cannot be sent") > 1, "two attempts", skip_s=5)

    def pending():
        return sum(sink.pending for sink in nodes.running["a"].node.snapshot().sinks.values())

    assert pending() == 0
    nodes.start("b")
    wait_for(lambda: pending() == 2, "the loss and the return", skip_s=1)
