"""A reload reports every key that has changed, as applied or as needing a restart."""

import copy
import functools
import shutil
import typing

import msgspec
import pytest
import tomlkit

from edgesdk.config import CameraConfig, Config, parse_config
from edgesdk.config.changes import restart_needed
from edgesdk.config.reload_effects import OnReload, effects_of
from edgesdk.runtime import Node

APPLICATION = """
import edgesdk as edge

@edge.operator(version=1)
def level(frame, gain):
    return gain

@edge.app(deadline="30s")
def first(camera, *, gain=1):
    return camera.apply(level, gain=gain)

@edge.app(deadline="30s")
def second(camera):
    return camera.apply(level, gain=2)
"""
URI = "ring:unwritten"  # it needs no capture worker
FIRST = {
    "node": {"state": "state"},
    "web": {"remote": "0.0.0.0:1", "certificate": "a.pem"},
    "results": {"out": "a.jsonl", "max_size": "1MB", "backups": 1},
    "cameras": {"door": {"uri": URI}, "yard": {"uri": URI}},
    "apps": {"site": {"app": "app.py:first", "fps": 2, "isolation": "thread"}},
    "cluster": {"bundle": "a.bundle"},
    "serve": {"http": "127.0.0.1:1"},
    "history": {"path": "a"},
    "emulated": {"name": "a", "models": {"detector": {"base": "1ms"}}},
}
PHASE = {"phase": {"mqtt": "mqtts://127.0.0.1:1", "topic": "a"}}
SIGNAL = {"cameras": {"door": {"uri": URI, "signals": PHASE}, "yard": {"uri": URI}}}
ISOLATED = {"apps": {"site": {"app": "app.py:first", "fps": 2}}}
BROKER = {"home_assistant": {"mqtt": "mqtts://a"}}
RULE = {"notifications": {"phone": {"url": "http://a"}}}
ZONE_RULE = {"notifications": {"phone": {"url": "http://a", "zones": ["b"]}}}
COOLDOWN = {"notifications": {"phone": {"url": "http://a", "cooldown": "1m"}}}
ZONES = {"zones": [{"camera": "door", "zone": "a"}]}
LIMIT = {
    "places": {"shop": {"doors": [{"camera": "door", "line": "a"}]}, "hall": ZONES},
    "notifications": {"phone": {"url": "http://a", "place": "shop", "above": 1}},
}
# By key: another value, and what the first configuration needs for that value to be valid.
OTHER = {
    "node.name": "b",
    "node.threads": 1,
    "node.backends": ["openvino"],
    "node.devices": ["zmq:tcp://127.0.0.1:1"],
    "node.decode": "auto",
    "node.state": "b",
    "node.cache": "b",
    "node.programs": True,
    "node.time_zone": "UTC0",
    "node.speed_unit": "mph",
    "node.keep_totals": True,
    "web.listen": "127.0.0.1:2",
    "web.require_token": True,
    "web.remote": "0.0.0.0:2",
    "web.certificate": "b.pem",
    "web.key": "b.pem",
    "web.behind": (["b"], {"web": {"remote": "0.0.0.0:1"}}),
    "web.monitoring": "0.0.0.0:2",
    "outbox.records": 2,
    "outbox.megabytes": 2,
    "results.out": "b.jsonl",
    "results.max_size": "2MB",
    "results.max_age": "2d",
    "results.backups": 2,
    "cameras.door.uri": "ring:other",
    "cameras.door.queue": 2,
    "cameras.door.slots": 20,
    "cameras.door.substream": "rtsp://127.0.0.1:9/sub",
    "cameras.door.onvif_id": "urn:uuid:1",
    "cameras.door.search": True,
    "cameras.door.signals.phase.mqtt": ("mqtts://127.0.0.1:2", SIGNAL),
    "cameras.door.signals.phase.topic": ("b", SIGNAL),
    "cameras.door.signals.phase.mqtt_ca": ("a.pem", SIGNAL),
    "cameras.door.idle": "keyframes",
    "cameras.door.frames": "node",
    "cameras.door.keep": "2d",
    "cameras.door.results": "2d",
    "cameras.door.place": "b",
    "cameras.door.title": "b",
    "cameras.door.nodes": (["a"], {"cameras": {"door": {"uri": "rtsp://127.0.0.1:9/main"}}}),
    "apps.site.app": "app.py:second",
    "apps.site.cameras": ["door"],
    "apps.site.where": "name = 'door'",
    "apps.site.deadline": "20s",
    "apps.site.weight": 2,
    "apps.site.exact": True,
    "apps.site.fps": 1,
    "apps.site.accuracy": 0.5,
    "apps.site.keyframes": True,
    "apps.site.isolation": "process",
    "apps.site.memory": ("1GB", ISOLATED),
    "apps.site.timeout": ("20s", ISOLATED),
    "apps.site.start_timeout": ("20s", ISOLATED),
    "apps.site.models": {"detect": "b"},
    "apps.site.params": {"gain": 2},
    "cluster.bundle": "b.bundle",
    "cluster.listen": "127.0.0.1:2",
    "cluster.data": "127.0.0.1:2",
    "cluster.seeds": ["127.0.0.1:2"],
    "cluster.site": "b",
    "cluster.discovery": False,
    "cluster.client_rate": 2,
    "cluster.min_jpeg_quality": 85,
    "cluster.edits_from": "attic",
    "cluster.authority": "b",
    "cluster.optional": True,
    "serve.frigate": ["tcp://127.0.0.1:2"],
    "serve.http": "127.0.0.1:2",
    "serve.model": "b",
    "serve.mqtt": "mqtt://b",
    "serve.mqtt_ca": ("b.pem", {"serve": {"mqtt": "mqtts://a"}}),
    "serve.authority": "b",
    "serve.tiles": True,
    "serve.answer_limit": "2ms",
    "serve.frigate_users": [2],
    "history.path": "b",
    "history.results": "2d",
    "history.free": "2%",
    "history.search": True,
    "emulated.name": "b",
    "emulated.residents": 2,
    "emulated.models.detector.base": "2ms",
    "emulated.models.detector.overlap": 0.5,
    "emulated.models.detector.load": "2ms",
    "home_assistant.mqtt": ("mqtts://b", BROKER),
    "home_assistant.mqtt_ca": ("b.pem", BROKER),
    "home_assistant.images": (True, BROKER),
    "notifications.phone.url": ("http://b", RULE),
    "notifications.phone.cameras": (["door"], RULE),
    "notifications.phone.classes": (["car"], RULE),
    "notifications.phone.zones": (["b"], RULE),
    "notifications.phone.lines": (["b"], RULE),
    "notifications.phone.directions": (["in"], RULE),
    "notifications.phone.hours": ("22-6", RULE),
    "notifications.phone.after": ("0s", RULE),
    "notifications.phone.cooldown": ("2m", RULE),
    "notifications.phone.image": (False, RULE),
    "notifications.phone.problems": (True, RULE),
    "notifications.phone.cooldown_per": ("place", COOLDOWN),
    "notifications.phone.place": ("hall", LIMIT),
    "notifications.phone.above": (2, LIMIT),
    "notifications.phone.faster_than": ("50 km/h", RULE),
    "notifications.phone.app": ("site", RULE),
    "notifications.phone.events": (["near_miss"], RULE),
    "notifications.phone.attributes": ({"colour": "red"}, RULE),
    "notifications.phone.longer_than": ("2m", ZONE_RULE),
    "places.shop.doors": ([{"camera": "door", "line": "b"}], LIMIT),
    "places.shop.zones": ([{"camera": "door", "zone": "b"}], {"places": {"shop": ZONES}}),
    "places.shop.reset": ("off", LIMIT),
    "places.shop.classes": (["car"], LIMIT),
}
ENTRY_NAMES = {
    "cameras": "door",
    "apps": "site",
    "models": "detector",
    "notifications": "phone",
    "places": "shop",
    "signals": "phase",
}


def struct_in(kind):
    if hasattr(kind, "__struct_fields__"):
        return kind
    if typing.get_origin(kind) is tuple:  # an array of tables changes as a whole
        return None
    return next(filter(None, map(struct_in, typing.get_args(kind))), None)


@functools.cache
def declared_effects(table=Config, prefix=""):
    effects = {}
    for field in msgspec.structs.fields(table):
        if nested := struct_in(field.type):
            entry = f"{ENTRY_NAMES[field.name]}." if field.name in ENTRY_NAMES else ""
            effects |= declared_effects(nested, f"{prefix}{field.name}.{entry}")
        elif field.name != "schema":
            effects[prefix + field.name] = effects_of(table)[field.name]
    return effects


def test_every_key_has_a_case():
    assert OTHER.keys() == declared_effects().keys()


@pytest.fixture
def folder(tmp_path_factory):
    """A new folder at the same path for each case, so that the application and the catalogue's
    cards, which are cached by their paths, are loaded once."""
    path = tmp_path_factory.getbasetemp() / "reload-effects"
    path.mkdir()
    (path / "app.py").write_text(APPLICATION)
    yield path
    shutil.rmtree(path)


@pytest.mark.slow
@pytest.mark.parametrize("key", OTHER)
def test_a_reload_reports_the_declared_effect(key, folder):
    value, needed = OTHER[key] if isinstance(OTHER[key], tuple) else (OTHER[key], {})
    documents = [FIRST | needed, copy.deepcopy(FIRST | needed)]
    *tables, name = key.split(".")
    table = documents[1]
    for table_name in tables:
        table = table.setdefault(table_name, {})
    table[name] = value
    first, second = (parse_config(tomlkit.dumps(one), directory=folder) for one in documents)

    with Node(config=first, standing=True, assembled=True) as node:
        changes = node.apply(second)
        assert not node.apply(second).settings_changed

    effect = declared_effects()[key]
    if effect is OnReload.NEEDS_RESTART:
        assert changes.restart_needed in ([key], [tables[0]])
        assert not changes.settings_changed
        return
    assert not changes.restart_needed
    applied = {*changes.settings_changed, *changes.cameras_changed, *changes.apps_changed}
    assert applied in ({key}, set(tables[:2][-1:]), {"home_assistant"})
    if key not in ("cameras.door.keep", "node.decode"):  # these depend on the other keys
        assert bool(changes.cameras_moved) == (effect is OnReload.REOPENS)


def test_a_key_that_declares_nothing_needs_a_restart():
    class WithLens(CameraConfig, frozen=True, kw_only=True):
        lens: int = 1

    first, second = (Config(cameras={"door": WithLens(uri=URI, lens=lens)}) for lens in (1, 2))
    assert restart_needed(first, second) == ["cameras.door.lens"]
