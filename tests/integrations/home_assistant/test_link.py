"""A camera node with a real broker, through reloads and restarts."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import json
from contextlib import closing

import pytest
from msgspec.structs import replace
from paho.mqtt import subscribe

from edgesdk.config import parse_config
from edgesdk.errors import ConfigError, UsageError
from edgesdk.integrations.home_assistant import device as device_module
from edgesdk.node import start_node
from tests.integrations.home_assistant.mock_camera import (
    PORCH,
    MockCamera,
    people_in,
    write_detector,
)
from tests.integrations.home_assistant.test_publisher import broker, site  # noqa: F401
from tests.waiting import wait_for

NODE = """
[node]
name = "pi"
state = "{folder}/state"
cache = "{folder}/cache"
[cameras.door]
uri = "{uri}"
frames = "{frames}"
[apps.door]
app = "edgesdk.programs:watch"
deadline = "60s"
params = {{ model = "{model}", zones = {{ {zone} = [[0, 0], [0.6, 0], [0.6, 1], [0, 1]] }} }}
"""
IMAGES = '[home_assistant]\nmqtt = "{broker}"\nimages = true\n'
SERVE = '[serve]\nmqtt = "{broker}"\n'


@pytest.fixture
def config(site, tmp_path, monkeypatch):
    """Returns the configuration of a camera that shows one person, with further *tables*."""
    monkeypatch.setattr(device_module, "_SUBSCRIBE_S", 0)
    with closing(MockCamera()) as camera:
        camera.people = [PORCH]
        values = {"folder": tmp_path, "uri": camera.url, "model": write_detector(tmp_path)}

        def with_tables(tables, frames="cluster", zone="porch"):
            text = (NODE + tables).format(**values, broker=site.url, frames=frames, zone=zone)
            return parse_config(text)

        yield with_tables


def messages(site, kind):
    return [(topic, text) for topic, text in list(site.log) if topic.endswith(kind)]


def ids(site):
    """Returns the unique id of each announced entity, by name."""
    announced = json.loads(wait_for(lambda: messages(site, "/config"), "the device")[-1][1])
    return {one.get("name"): one.get("uniq_id") for one in announced["cmps"].values()}


@pytest.mark.slow
def test_a_broker_under_serve_starts_no_pool_and_gives_the_same_ids(site, config):
    with start_node(config(SERVE + "tiles = true")) as running:
        assert running.node.snapshot().pool is not None
        with_pool = ids(site)
        changes = running.reload(config("[serve]\ntiles = true"))
        assert (changes.settings_changed, changes.restart_needed) == (["home_assistant"], [])
    with start_node(config(SERVE)) as running:
        assert running.node.snapshot().pool is None
        wait_for(lambda: with_pool.keys() - ids(site).keys(), "the removal of the pool's entities")
        wait_for(lambda: None not in ids(site), "the final announcement")
        without_pool = ids(site)
        removed = {"Detections", "Responses in time", "Empty responses"}
        assert without_pool == {name: with_pool[name] for name in with_pool.keys() - removed}
        assert running.reload(config(IMAGES, zone="steps")).restart_needed == []
        wait_for(lambda: "door steps occupancy" in ids(site), "the new zone")
        assert [name for name in ids(site) if "porch" in str(name)] == []
        assert ids(site)["door objects total"] == with_pool["door objects total"]


@pytest.mark.slow
def test_speeds_and_stays_are_sensors_with_units(site, config):
    settings = config(SERVE)
    settings.apps["door"].params.update(
        lines={"gate": [[0.8, 0], [0.8, 1]]},
        ground=[[0, 0, 0, 0], [1, 0, 9, 0], [1, 1, 9, 9], [0, 1, 0, 9]],
    )
    with start_node(replace(settings, node=replace(settings.node, speed_unit="mph"))):
        wait_for(lambda: '"door door porch longest stay": 0' in str(site.log), "a value")
        announced = json.loads(messages(site, "/config")[-1][1])["cmps"].values()
    units = {one["name"]: (one.get("dev_cla"), one.get("unit_of_meas")) for one in announced}
    assert units["door gate last speed"] == ("speed", "mph")
    assert units["door porch last stay"] == units["door porch longest stay"] == ("duration", "s")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tables", "frames", "restarts"),
    [
        (IMAGES, "site", False),
        (IMAGES, "node", True),
        (IMAGES.replace("true", "false"), "cluster", False),
        ("", "cluster", False),
    ],
    ids=["site", "node after a restart", "images off", "table removed"],
)
def test_an_image_precedes_its_event_and_does_not_linger(site, config, tables, frames, restarts):
    with start_node(config(IMAGES)) as running:
        wait_for(lambda: "entered" in str(messages(site, "/event")), "the event")
        [(topic, _), *_] = messages(site, ("/image", "/event"))
        assert topic.endswith("/image")
        assert people_in(subscribe.simple(topic, port=site.client.port).payload) == {PORCH}
        if restarts:
            running.close()
        else:
            running.reload(config(tables, frames))
        with start_node(config(tables, frames)) if restarts else running:
            wait_for(lambda: messages(site, "/image")[-1] == (topic, ""), "the image's deletion")
            wait_for(lambda: "door image" not in ids(site), "the entity's removal")


@pytest.mark.slow
def test_a_reload_connects_or_is_refused(site, config):
    with start_node(config("")) as running:
        unusable = '[home_assistant]\nmqtt = "mqtts://127.0.0.1"\nmqtt_ca = "/nowhere.pem"\n'
        with pytest.raises(UsageError, match=r"nowhere\.pem"):
            running.reload(config(unusable))
        assert running.node.config.home_assistant is None
        assert running.reload(config(IMAGES, zone="steps")).settings_changed == ["home_assistant"]
        wait_for(lambda: messages(site, "/image"), "an image")


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ('mqtt = "http://me:secret@broker"', r"config:2: home_assistant\.mqtt .*expected mqtt://"),
        ('mqtt = "mqtt://me:secret#@broker"', r"config:2: home_assistant\.mqtt"),
        ('mqtt = "mqtt://me:secret@broker"\nmqtt_ca = "ca.pem"', "config:3: .* needs an mqtts://"),
        ("images = true", "mqtt"),
    ],
)
def test_an_invalid_table_is_named_without_its_password(keys, error):
    with pytest.raises(ConfigError, match=error) as raised:
        parse_config(f"[home_assistant]\n{keys}\n")
    assert "secret" not in str(raised.value)


def test_two_brokers_give_a_warning(caplog):
    config = parse_config('[serve]\nmqtt = "mqtt://old"\n[home_assistant]\nmqtt = "mqtt://new"\n')
    assert config.effective_home_assistant.mqtt == "mqtt://new"
    assert "serve.mqtt (or --mqtt) is ignored" in caplog.text
