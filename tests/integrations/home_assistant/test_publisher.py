"""What Home Assistant is told, as its MQTT discovery reads it."""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from paho.mqtt import subscribe
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

from edgesdk.config import Config, NodeConfig, ServeConfig
from edgesdk.integrations.home_assistant import device as device_module
from edgesdk.integrations.home_assistant import publisher
from edgesdk.integrations.home_assistant.publisher import HomeAssistant, home_assistant_state
from edgesdk.node import start_node
from edgesdk.support.listen import free_port
from edgesdk.support.records import ApplicationSummary, CameraFrames, FrameCounts
from edgesdk.support.snapshot import BoxView, CameraView, NodeSnapshot, PoolView
from tests.waiting import LONGER_THAN_PATIENCE, wait_for


def node(pool: PoolView | None = None, **outputs: object) -> NodeSnapshot:
    door = CameraFrames(frames=FrameCounts(), outputs=outputs)
    people = ApplicationSummary(cameras={"door": door})
    return NodeSnapshot(
        name="box", version="1", seconds=1, ready=True, pool=pool, applications={"people": people}
    )


def test_the_pool_has_a_value_for_each_entity() -> None:
    boxes = (BoxView(name="a", load=0.5), BoxView(name="b", away="it has left"))
    pool = PoolView(boxes=boxes, per_second=30.0, in_time=0.995, nothing={"busy": 3, "failed": 1})
    assert home_assistant_state(node(pool)) == {
        "blind": "",
        "problem": "",
        "cameras": {"door": ""},
        "boxes": 1,
        "load": 50,
        "detections": 30.0,
        "in_time": 99.5,
        "skipped": 4,
        "outputs": {},
    }


def test_each_number_of_an_applications_outputs_has_a_name_of_its_own() -> None:
    people = {"type": "count", "now": 2, "total": 9}
    door = {"type": "crossings", "in": 1, "out": 0}
    cars = {"type": "detections", "items": [{}, {}]}
    assert home_assistant_state(node(people=people, door=door, cars=cars))["outputs"] == {
        "door people now": 2,
        "door people total": 9,
        "door people door in": 1,
        "door people door out": 0,
        "door people cars objects": 2,
    }


@pytest.mark.slow
def test_a_broker_that_does_not_answer_is_named(caplog: pytest.LogCaptureFixture) -> None:
    port = free_port()
    shown = HomeAssistant(f"mqtt://me:secret@127.0.0.1:{port}", "box", node)
    shown.start()
    wait_for(lambda: "does not answer" in caplog.text)
    shown.close()
    assert f"127.0.0.1:{port}" in caplog.text
    assert "secret" not in caplog.text


def test_the_pool_warns_that_outages_notify_no_one(tmp_path: Path) -> None:
    """The broker takes the connection, and says nothing."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        broker = f"mqtt://127.0.0.1:{silent.getsockname()[1]}"
        folders = NodeConfig(state=str(tmp_path / "state"), cache=str(tmp_path / "cache"))
        with start_node(Config(node=folders, serve=ServeConfig(mqtt=broker))) as running:
            unheard = wait_for(lambda: running.node.snapshot().pool.unheard, "the warning")
            assert unheard == f"the MQTT broker {broker} does not answer"


@pytest.fixture
def broker() -> Iterator[Callable[[], tuple[subprocess.Popen[bytes], int]]]:
    """Starts a real broker that remembers nothing, on the same port each time."""
    program = shutil.which("mosquitto", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip("mosquitto is not installed")
    port = free_port()
    started: list[subprocess.Popen[bytes]] = []

    def start() -> tuple[subprocess.Popen[bytes], int]:
        started.append(subprocess.Popen([program, "-p", str(port)], stderr=subprocess.DEVNULL))
        return started[-1], port

    yield start
    for process in started:
        process.kill()
        process.wait()


@pytest.mark.slow
def test_the_device_is_announced_again_by_a_broker_that_forgot_it(
    broker: Callable[[], tuple[subprocess.Popen[bytes], int]],
) -> None:
    def heard(port: int) -> dict[str, bytes]:
        """What Home Assistant gets when it connects now."""
        topics = ["homeassistant/device/edgesdk_box/config", "edgesdk/edgesdk_box/available"]

        def ask() -> list[Any]:
            with suppress(OSError):
                return subscribe.simple(topics, msg_count=2, port=port, keepalive=5)
            return []

        return {one.topic: one.payload for one in wait_for(ask, "the broker")}

    process, port = broker()
    shown = HomeAssistant(f"mqtt://127.0.0.1:{port}", "box", lambda: node(PoolView()))
    shown.start()
    before = heard(port)
    assert json.loads(before["homeassistant/device/edgesdk_box/config"])["cmps"]["blind"]
    process.kill()
    process.wait()
    broker()
    assert heard(port) == before
    shown.close()
    assert heard(port)["edgesdk/edgesdk_box/available"] == b"offline"


class Site:
    """A real broker, the messages that it has delivered, and nodes that publish to it."""

    def __init__(self, port: int, folder: Path) -> None:
        self.url, self.folder = f"mqtt://127.0.0.1:{port}", folder
        self.log: list[tuple[str, str]] = []
        self.started: list[HomeAssistant] = []
        self.client = client = Client(CallbackAPIVersion.VERSION2)
        subscribed: list[object] = []
        client.on_connect = lambda *_: client.subscribe("#")
        client.on_subscribe = lambda *said: subscribed.append(said)
        client.on_message = lambda _c, _d, m: self.log.append(
            (m.topic, m.payload.decode("latin-1"))
        )
        client.connect_async("127.0.0.1", port)
        client.reconnect_delay_set(1, 1)
        client.loop_start()
        wait_for(lambda: subscribed, "the broker")

    def start(self, home: str, counts: dict[str, int | None], host: str = "pi") -> HomeAssistant:
        """Starts a node on *host*. *counts* has each camera's people, or None while it is dead."""
        last: dict[str, dict[str, Any]] = {}

        def snapshot() -> NodeSnapshot:
            now = dict(counts)
            last.update({c: {"people": {"now": n}} for c, n in now.items() if n is not None})
            frames = {c: CameraFrames(frames=FrameCounts(), outputs=o) for c, o in last.items()}
            return NodeSnapshot(
                name="pi",
                version="1",
                seconds=1,
                ready=True,
                applications={"people": ApplicationSummary(cameras=frames)},
                cameras={
                    c: CameraView(state="reconnecting" if n is None else "streaming", uri="")
                    for c, n in now.items()
                },
            )

        made = HomeAssistant(
            self.url,
            host,
            snapshot,
            state=self.folder / home,
            is_host_name=True,
            streams=lambda: [("people", camera) for camera in list(counts)],
        )
        made.start()
        self.started.append(made)
        return made

    def entities(self) -> dict[str, Any]:
        """Returns ``DEVICE: NAME`` and value of each sensor, by the rules of MQTT discovery: a
        component stays until it is sent with only its platform."""
        log, known = list(self.log), {}
        held = dict(log)
        for topic, text in log:
            if topic.endswith("/config"):
                document = json.loads(text)
                for key, one in document.pop("cmps").items():
                    known[topic.split("/")[2], key] = one.keys() - {"p"} and document | one
        found = {}
        for (device, _), one in known.items():
            if one and one["p"] == "sensor":
                assert not {"avty", "avty_t"} <= one.keys()
                topics = [each["t"] for each in one.get("avty", [{"t": one.get("avty_t")}])]
                online = all(held.get(topic) == "online" for topic in topics)
                outputs = json.loads(held.get(one["stat_t"], "{}")).get("outputs", {})
                found[f"{device}: {one['name']}"] = outputs.get(one["name"]) if online else "n/a"
        return found

    def shows(self, wanted: dict[str, Any]) -> None:
        wait_for(lambda: self.entities() == wanted, f"the entities {wanted}")


@pytest.fixture
def site(
    broker: Callable[[], tuple[subprocess.Popen[bytes], int]],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Site]:
    monkeypatch.setattr(publisher, "_POLL_S", 0.02)
    made = Site(broker()[1], tmp_path)
    yield made
    for one in made.started:
        one.close()
    made.client.disconnect()
    made.client.loop_stop()


DOOR, YARD = "edgesdk_pi: door people now", "edgesdk_pi: yard people now"


@pytest.mark.slow
def test_entities_follow_their_cameras(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device_module, "HEARTBEAT_S", LONGER_THAN_PATIENCE)
    counts: dict[str, int | None] = {"door": 0, "yard": 0}
    site.start("one", counts)
    site.shows({DOOR: 0, YARD: 0})
    counts["door"] = 1
    site.shows({DOOR: 1, YARD: 0})
    counts["door"] = None
    site.shows({DOOR: "n/a", YARD: 0})
    counts["door"] = 2
    del counts["yard"]
    site.shows({DOOR: 2})


@pytest.mark.slow
def test_a_restart_removes_a_deleted_camera_but_not_a_dead_one(site: Site) -> None:
    first = site.start("one", {"door": 1, "yard": 1, "shed": 1})
    site.shows({DOOR: 1, YARD: 1, "edgesdk_pi: shed people now": 1})
    first.close()
    site.start("one", {"door": None, "yard": 2})
    site.shows({DOOR: "n/a", YARD: 2})


@pytest.mark.slow
@pytest.mark.parametrize("is_clone", [False, True])
def test_a_second_node_of_one_name_gets_its_own_device(
    site: Site, is_clone: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(device_module, "HEARTBEAT_S", 0.2)
    first = site.start("one", {"door": 1})
    site.shows({DOOR: 1})
    if is_clone:
        shutil.copytree(site.folder / "one", site.folder / "two")
    second = site.start("two", {"yard": 2})
    wait_for(lambda: sorted(site.entities().values(), key=str) == [1, 2], "two devices")
    both = site.entities()
    assert both[DOOR] == 1
    assert YARD not in both
    first.close()
    second.close()
    site.shows(dict.fromkeys(both, "n/a"))
    site.start("two", {"yard": 2})
    site.start("one", {"door": 1})
    site.shows(both)


@pytest.mark.slow
def test_an_upgraded_node_keeps_the_ids_of_the_earlier_release(site: Site) -> None:
    key = f"door_people_now_{zlib.crc32(b'door people now'):08x}"
    entity = {"p": "sensor", "name": "door people now", "uniq_id": f"edgesdk_pi_{key}"}
    topics = {"stat_t": "edgesdk/edgesdk_pi/state", "avty_t": "edgesdk/edgesdk_pi/available"}
    config = "homeassistant/device/edgesdk_pi/config"
    site.client.publish(config, json.dumps({"cmps": {key: entity}, **topics}), retain=True)
    site.client.publish(topics["stat_t"], '{"outputs": {"door people now": 5}}', retain=True)
    site.client.publish(topics["avty_t"], "offline", retain=True)
    site.shows({DOOR: "n/a"})
    site.start("two", {"yard": 2})  # another machine of that name comes first
    wait_for(lambda: 2 in site.entities().values(), "the other device")
    site.start("one", {"door": 1})
    wait_for(lambda: site.entities()[DOOR] == 1, "the upgraded device")
    assert json.loads(dict(site.log)[config])["cmps"][key]["uniq_id"] == entity["uniq_id"]


@pytest.mark.slow
def test_a_restored_backup_keeps_the_device_until_the_original_returns(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(device_module, "HEARTBEAT_S", 0.2)
    original = site.start("one", {"door": 1})
    site.shows({DOOR: 1})
    original.close()
    shutil.copytree(site.folder / "one", site.folder / "two")
    for count in (2, 3):
        restored = site.start("two", {"door": count}, host="mini")
        site.shows({DOOR: count})
        restored.close()

    site.start("two", {"door": 4}, host="mini")
    site.shows({DOOR: 4})
    site.start("one", {"door": 5})
    site.shows({DOOR: 5, "edgesdk_mini: door people now": 4})
