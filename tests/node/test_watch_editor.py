"""Edits of ``watch`` through the web UI's routes, and the file that results."""

import logging
import random
import sqlite3
from contextlib import closing

import httpx
import pytest
import tomlkit

from edgesdk import start_node
from edgesdk.config import ApplicationConfig, load_config
from edgesdk.config.watch_settings import (
    WatchParams,
    WatchSettings,
    check_only_params_differ,
    edited_params,
    write_params,
)
from edgesdk.errors import UsageError
from edgesdk.node.web import node_accounts
from edgesdk.node.web.node_accounts import NodeAccounts
from edgesdk.runtime.accounting.totals import TotalName
from edgesdk.runtime.loader import load_entry
from edgesdk.runtime.watch_forwarding import check_forwarded, forwarded_params
from edgesdk.site.places.check import edit_warnings
from edgesdk.support.toml import loads
from tests.integrations.home_assistant.mock_camera import PORCH, MockCamera
from tests.node.shop import PORCH_ZONE, write_shop
from tests.waiting import PATIENCE, wait_for

PATH = "/cameras/door/watch"
LINE = [[0.5, 0.0], [0.5, 1.0]]
AREA = [[0.0, 0.0], [1.0, 0.0], [1.0, 1.0]]
GROUND = [[0.2, 0.9, 0, 0], [0.8, 0.9, 4, 0], [0.6, 0.4, 4, 10], [0.4, 0.4, 0, 10]]
CUSTOM = """import edgesdk as edge
from edgesdk.programs import watch

@edge.app
def app(camera, {}):
    return {}
"""
APP = '[apps.door]\napp = "a:b"  # first\n'
SHAPES = "kept = [[0, 0], [1, 0], [1, 1]]  # second\n{prefix}gone = [[0, 0], [1, 0], [0, 1]]\n"
LAYOUTS = {
    "none": APP + "\n# second\n[web]\n",
    "inline": APP + "params = { score = 0.5, zones = { gone = [[0, 0]] } }  # second\n",
    "dotted": APP + "params.score = 0.5\nparams.zones." + SHAPES.format(prefix="params.zones."),
    "table": APP + "[apps.door.params]\nscore = 0.5\nzones." + SHAPES.format(prefix="zones."),
    "nested": APP + "[apps.door.params.zones]\n" + SHAPES.format(prefix="") + "[web]\n",
    "apart": APP + "[web]\n[apps.door.params.zones]\n" + SHAPES.format(prefix=""),
    "flat": 'apps.door.app = "a:b"  # first\nschema = 1  # second\napps.door.params.score = 0.5\n',
    "all inline": 'apps = { door = { app = "a:b", params = { score = 0.5 } } }  # first # second\n',
}
ODD_NAME = 'Вход "1" ] # \\'


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("zones", [{"kept": AREA, ODD_NAME: AREA}, {"kept": AREA}, None])
def test_any_layout_gets_the_parameters_and_keeps_its_comments(layout, zones):
    params = {"classes": ["car"], "lines": {ODD_NAME: LINE}} | ({"zones": zones} if zones else {})
    document = tomlkit.parse(LAYOUTS[layout])
    write_params(document, "door", params)

    text = tomlkit.dumps(document)
    assert loads(text)["apps"]["door"]["params"] == params
    check_only_params_differ(LAYOUTS[layout], text, "door", params)
    assert "# first" in text
    assert "# second" in text or not zones


def random_shapes(rng):
    return {name: rng.choice([[1], [2]]) for name in rng.sample("abcdef", rng.randint(1, 5))}


def random_params(rng):
    params = {key: random_shapes(rng) for key in ("zones", "lines", "ignore") if rng.random() < 0.7}
    return params | ({"score": rng.choice([0.4, 0.5])} if rng.random() < 0.5 else {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("header", "prefix"),
    [
        (APP, "params."),
        (APP + "[apps.door.params]\n", ""),
        ('apps.door.app = "a:b"\n', "apps.door.params."),
    ],
    ids=["in the application", "in its parameters", "at the top"],
)
def test_any_edit_of_dotted_keys_is_saved(header, prefix):
    for seed in range(12):
        rng = random.Random(seed)
        lines = []
        for key, value in random_params(rng).items():
            values = (
                {f"{key}.{name}": value[name] for name in value} if key != "score" else {key: value}
            )
            lines += [f"{prefix}{name} = {item}\n" for name, item in values.items()]
        rng.shuffle(lines)
        before = header + "".join(lines) + "[web]\n"
        params = random_params(rng)

        document = tomlkit.parse(before)
        write_params(document, "door", params)
        check_only_params_differ(before, tomlkit.dumps(document), "door", params)


@pytest.mark.parametrize(
    ("edited", "door", "is_warned"),
    [
        ("own", 'camera = "own", line = "gone"', True),
        ("own", 'camera = "own", line = "app.gone", node = "a"', True),
        ("own", 'camera = "own", line = "kept"', False),
        ("own", 'camera = "own", line = "gone", node = "b"', False),
        ("own", 'camera = "far", line = "gone"', False),
        ("own@b", 'camera = "own", line = "gone"', False),
        ("own@b", 'camera = "own", line = "gone", node = "b"', True),
        ("far@b", 'camera = "far", line = "gone"', True),
        ("far@b", 'camera = "far", line = "gone", node = "c"', False),
        ("shared", 'camera = "shared", line = "gone"', True),
        ("shared@c", 'camera = "shared", line = "gone"', False),
    ],
)
def test_a_save_warns_only_of_places_that_lose_a_door(tmp_path, edited, door, is_warned):
    file = tmp_path / "node.toml"
    file.write_text(
        'cluster.bundle = "bundle"\nhistory.path = "history"\n'
        'cameras.own.uri = "rtsp://127.0.0.1:9/"\n'
        'cameras.shared = { uri = "rtsp://127.0.0.1:9/", nodes = ["a", "b"] }\n'
        f"places.shop.doors = [{{ {door} }}]\n"
    )
    before = {"lines": {"gone": LINE, "kept": LINE}}
    saved = WatchSettings(app="app", params={"lines": {"kept": LINE}, "zones": {"gone": AREA}})

    warnings = edit_warnings(load_config(file), "a", edited, before, saved, {})
    assert warnings == ["[places.shop] still names 'gone'."] * is_warned


class Shop:
    def __init__(self, file, node, client, camera):
        self.camera = camera
        self.file = file
        self.node = node
        self.client = client

    def save(self, params, client=None, **options):
        client = client or self.client
        revision = client.get(PATH).json()["revision"]
        return client.put(PATH, json={"revision": revision, "params": params}, **options)


@pytest.fixture
def shop(tmp_path):
    rule = '[notifications.phone]\nurl = "http://127.0.0.1:9"\nzones = ["porch"]\n'
    rule += '[places.hall]\nzones = [{ camera = "door", zone = "porch" }]\n'
    with closing(MockCamera()) as camera:
        file = write_shop(tmp_path, camera, PORCH_ZONE, rule, web='remote = "127.0.0.1:0"')
        file.chmod(0o640)
        with start_node(file) as node, httpx.Client(base_url=node.url, timeout=PATIENCE) as client:
            yield Shop(file, node, client, camera)


@pytest.mark.slow
def test_a_save_changes_one_line_and_applies_it(shop, caplog):
    before = shop.file.read_text().splitlines()
    stale_revision = shop.client.get(PATH).json()["revision"]
    with caplog.at_level(logging.INFO, "edgesdk.node.watch_editor"):
        saved = shop.save({"lines": {"In/Out": LINE}, "zones": {}, "score": 0.6}).json()

    assert saved["params"] == {"lines": {"In/Out": LINE}, "score": 0.6}
    assert saved["warnings"] == [
        "[notifications.phone] still names 'porch'.",
        "[places.hall] still names 'porch'.",
    ]
    assert set(shop.node.node.plan.outputs["door", "door"]) == {"tracks", "objects", "In/Out"}
    (changed,) = set(shop.file.read_text().splitlines()) - set(before)
    assert changed.endswith("# mine")
    assert shop.file.stat().st_mode & 0o777 == 0o640
    assert "the local user edited camera door: zones, score, lines" in caplog.text

    late = shop.client.put(PATH, json={"revision": stale_revision, "params": {"score": 0.7}})
    assert late.status_code == 409
    assert "score" not in shop.save({"score": None}).json()["params"]


@pytest.mark.slow
def test_nothing_else_can_be_changed(shop):
    before = shop.file.read_bytes()
    for params in (
        {"model": "other"},
        {"classes": ["/etc/model.onnx"]},
        {"classes": ["model.onnx"]},
        {"classes": []},
        {"score": 2},
        {"ground": GROUND[:3]},
        {"ground": [[x, x, *place] for x, _, *place in GROUND]},
        {"lines": {"porch": LINE}},
        {"lines": {"tracks": LINE}},
        {"lines": {"a": AREA}},
        {"lines": {"a": [LINE[0]] * 2}},
        {"zones": {"a\nb": AREA}},
        {"zones": {"a": [[0.1, 0.1], [0.5, 0.501], [0.9, 0.9]]}},
        {"zones": {str(number): AREA for number in range(65)}},
    ):
        assert shop.save(params).status_code == 400, params
    assert shop.save({"zones": {"a": AREA * 9000}}).status_code == 413
    assert shop.save({"score": 0.6}, headers={"Origin": "http://other.invalid"}).status_code == 403
    assert shop.client.put(PATH, content="{}").status_code == 415
    assert shop.client.get("/cameras/unknown/watch").status_code == 404
    assert shop.file.read_bytes() == before


@pytest.mark.slow
def test_the_file_stays_if_it_cannot_be_edited_or_the_reload_fails(shop):
    before = shop.file.read_text()
    failed = shop.save({"classes": ["unicorn"]})
    assert (failed.status_code, shop.file.read_text()) == (409, before)
    assert "was restored" in failed.text

    shop.file.chmod(0o440)
    assert "read-only" in shop.client.get(PATH).json()["refusal"]
    assert shop.save({"score": 0.6}).status_code == 409

    shop.file.chmod(0o640)
    shop.file.write_text(f"{before}# by hand\n")
    assert "changed on disk" in shop.save({"score": 0.6}).text
    shop.node.reload()
    assert shop.save({"score": 0.6}).is_success
    assert shop.file.read_text().endswith("# by hand\n")


@pytest.mark.slow
def test_only_an_account_with_the_right_may_save(shop, caplog):
    state = shop.file.parent / "state"
    accounts = NodeAccounts(state)
    with httpx.Client(base_url=shop.node.remote_url, timeout=PATIENCE, verify=False) as remote:
        token = {"Authorization": f"Bearer {(state / 'web.token').read_text().strip()}"}
        assert remote.put(PATH, json={}, headers=token).status_code == 403

        invitation = {"invitation": accounts.add("anna"), "password": "correct horse"}
        remote.post("/api/invitation", json=invitation).raise_for_status()
        assert "--edit" in remote.get(PATH).json()["refusal"]
        assert shop.save({"score": 0.6}, remote).status_code == 403

        accounts.allow_edits("anna", True)
        with caplog.at_level(logging.INFO, "edgesdk.node.watch_editor"):
            assert shop.save({"score": 0.6}, remote).is_success
    assert "account anna edited camera door: score" in caplog.text


@pytest.mark.slow
def test_a_ground_restarts_no_total(shop):
    def cross_and_expect(total):
        gate = TotalName("door", "door", "gate", "line_count")
        shop.node.node.pipeline_manager.totals.add(gate, {"in": 1}, 0)  # a mock crossing
        wait_for(lambda: output("gate").get("in") == total, f"a total of {total}")
        wait_for(lambda: output("porch").get("total") == 1, "the visitor")

    def output(name):
        view = shop.client.get("/cameras").json()["cameras"]["door"]["applications"]["door"]
        return view["outputs"].get(name, {})

    shop.camera.people = [PORCH]
    shop.save({"lines": {"gate": LINE}}).raise_for_status()
    cross_and_expect(1)

    assert shop.save({"ground": GROUND}).json()["params"]["ground"] == GROUND
    cross_and_expect(2)
    shop.file.write_text(shop.file.read_text().replace("10.0", "12.0"))
    assert shop.node.reload().apps_changed == ["door"]
    cross_and_expect(3)


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["thread", "process"])
def test_a_custom_application_saves_what_it_passes_on_and_shows_nothing_else(shop, isolation):
    parameters = f"*, key, model, zones, lines={ {'gate': LINE} }, ground=None, score=0.5"
    call = "watch(camera, model=model, zones=zones, lines=lines, ground=ground)"
    (shop.file.parent / "own.py").write_text(CUSTOM.format(parameters, call))
    text = shop.file.read_text().replace("params = {", 'params = { key = "hush",')
    own = f'"own.py:app"\nisolation = "{isolation}"'
    shop.file.write_text(text.replace('"edgesdk.programs:watch"', own))
    shop.node.reload()

    settings = shop.client.get(PATH)
    assert (settings.json()["refusal"], settings.json()["params"]["lines"]) == ("", {"gate": LINE})
    assert "hush" not in settings.text + shop.client.get("/cameras").text
    assert "does not pass score on to watch" in shop.save({"score": 0.7}).text

    assert shop.save({"lines": {}, "ground": GROUND}).json()["params"]["ground"] == GROUND
    assert set(shop.node.node.plan.outputs["door", "door"]) == {"tracks", "objects", "porch"}
    assert load_config(shop.file).apps["door"].params["key"] == "hush"


@pytest.mark.parametrize(
    ("parameters", "returned", "verdict"),
    [
        ("**params", "watch(camera, **params)", ""),
        ("**params", "watch(camera, classes='car', **params)", "does not take"),
        ("**params", "watch(camera)", "does not pass classes, ground on"),
        ("classes=(), lines={}", "watch(camera, lines=lines)", "does not take"),
        ("classes='car', lines={}, ground=None", "watch(camera, classes=classes)", "pass ground"),
        ("**params", "watch(camera, **params)['objects']", "does not pass ground"),
        ("", "watch(camera)", None),
        ("**params", "camera.detect('yolox-nano', classes='car')", None),
    ],
)
def test_an_edit_must_reach_watch(tmp_path, parameters, returned, verdict):
    (tmp_path / "own.py").write_text(CUSTOM.format(parameters, returned))
    entry = ApplicationConfig(app=f"{tmp_path}/own.py:app")
    assert (forwarded_params(load_entry("door", entry), "door") is None) == (verdict is None)

    wanted = {"classes": ["dog"], "ground": GROUND}
    edited = ApplicationConfig(app=entry.app, params=wanted)
    if verdict:
        with pytest.raises(UsageError, match=verdict):
            check_forwarded("door", edited, "door", wanted, wanted)
    elif verdict is not None:
        check_forwarded("door", edited, "door", wanted, wanted)


def test_the_editor_gets_the_configured_shapes_whatever_the_outputs_are_called(tmp_path):
    renamed = "{**(old := watch(camera, **params)), 'queue': old['objects'], 'busy': old['porch']}"
    (tmp_path / "own.py").write_text(CUSTOM.format("**params", renamed))
    zones = {name: [[0, 0], [x, 0], [1, 1]] for name, x in (("queue", 0.5), ("porch", 1))}
    entry = ApplicationConfig(app=f"{tmp_path}/own.py:app", params={"zones": zones})
    assert forwarded_params(load_entry("door", entry), "door")["zones"] == zones
    with pytest.raises(UsageError, match="would lose its output wait"):
        check_forwarded("door", entry, "door", {"zones": zones}, ["zones"], ["porch", "wait"])


def test_only_a_new_polygon_needs_an_area():
    row = [(0.1, 0.1), (0.2, 0.2), (0.3, 0.3)]
    bow_tie = [(0.0, 0.0), (1.0, 1.0), (1.0, 0.0), (0.0, 1.0)]
    saved = {"zones": {"old": [list(point) for point in row]}}
    assert len(edited_params(saved, WatchParams(zones={"old": row, "new": bow_tie}))["zones"]) == 2
    with pytest.raises(UsageError, match="'new' has no area"):
        edited_params({}, WatchParams(ignore={"new": row}))


def test_the_accounts_of_earlier_releases_may_not_edit(tmp_path):
    with closing(sqlite3.connect(tmp_path / node_accounts.ACCOUNTS_FILE)) as database:
        insert = "INSERT INTO user (name) VALUES ('anna'); PRAGMA user_version = 1;"
        database.executescript(node_accounts._SCHEMA[0] + insert)
    assert NodeAccounts(tmp_path).rights() == {"anna": False}
