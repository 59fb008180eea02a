"""Whole nodes on loopback share a camera, with their web UIs and Home Assistant."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import json
import logging
import stat
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import httpx
import pytest

from edgesdk import start_node
from edgesdk.cluster.pki.authority import Authority
from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.transport.endpoint import request
from edgesdk.errors import PeerError, SinkError
from edgesdk.integrations.home_assistant import device
from edgesdk.node.watch_editor import WatchEditor
from edgesdk.runtime.management.assignment import DeployedApplication
from edgesdk.site.sharing import service
from edgesdk.support.background import loop_time_ns
from edgesdk.support.listen import free_port
from tests.integrations.home_assistant.mock_camera import (
    PORCH,
    STREET,
    MockCamera,
    people_in,
    write_detector,
)
from tests.integrations.home_assistant.test_publisher import broker, site  # noqa: F401
from tests.runtime.models.mock_compiler import compiler  # noqa: F401
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

NODE = """
node = {{ name = "{name}", state = "{name}", cache = "cache" }}
web.listen = "127.0.0.1:0"
results.out = "{name}.jsonl"
{tables}
[cluster]
bundle = "ca/{name}.bundle"
listen = "127.0.0.1:{port}"
seeds = {seeds}
discovery = false
"""
DOOR = """
cameras.door = {{ uri = "{uri}", title = "{title}", nodes = {nodes} }}
apps.door.app = "edgesdk.programs:watch"
apps.door.cameras = ["door"]
apps.door.deadline = "60s"
apps.door.params = {{ model = "{model}" }}
"""


class Nodes(ExitStack):
    """Starts nodes by name. Those that are no editor have no camera in their files by default."""

    def __init__(self, folder, camera):
        super().__init__()
        self.folder = folder
        self.camera = camera
        self.authority = Authority.create(folder / "ca")
        self.ports = {}
        self.running = {}

    def door(self, title="Door", nodes=("a", "b"), model=None):
        uri = self.camera.url.replace("//", "//me:secret@")
        model = model or write_detector(self.folder)
        return DOOR.format(uri=uri, title=title, nodes=json.dumps(nodes), model=model)

    def write(self, name, tables="", *, is_editor=False):
        if name not in self.ports:
            self.authority.add(name)
            self.ports[name] = free_port()
        seeds = [f"127.0.0.1:{port}" for other, port in self.ports.items() if other < name]
        text = NODE.format(name=name, tables=tables, port=self.ports[name], seeds=seeds)
        (self.folder / f"{name}.toml").write_text(text + 'authority = "ca"\n' * is_editor)

    def start(self, name):
        self.running[name] = self.enter_context(start_node(self.folder / f"{name}.toml"))

    def view(self, name, camera="door"):
        return self.running[name].node.snapshot().cameras.get(camera)

    def wait_for_owner(self, owner, *names):
        def agree():
            views = [self.view(name) for name in names]
            return all(view is not None and view.owner == owner for view in views)

        wait_for(agree, f"{names} know that {owner} runs the camera")

    def warnings(self, name):
        return " ".join(self.running[name].node.snapshot().membership.warnings)

    def outputs(self, name):
        lines = (self.folder / f"{name}.jsonl").read_text().split("\n")[:-1]
        return [record["outputs"] for record in map(json.loads, lines) if record["outputs"]]

    def wait_for_total(self, name, total):
        wait_for(lambda: total in [o["objects"]["total"] for o in self.outputs(name)], "the total")

    def get(self, name, path):
        return httpx.get(f"{self.running[name].url}{path}", timeout=PATIENCE)

    def ask(self, caller, name, verb, body=None):
        credentials = Credentials.load(self.folder / "ca" / f"{caller}.bundle")
        return request(credentials, ("127.0.0.1", self.ports[name]), verb, body, timeout=PATIENCE)


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    monkeypatch.setattr(service, "_LEAVE_S", PATIENCE)
    with closing(MockCamera()) as camera, Nodes(tmp_path, camera) as made:
        camera.people = [PORCH]
        yield made


def test_a_stopping_node_hands_over_its_tracks_totals_and_device(nodes, site, monkeypatch):
    monkeypatch.setattr(device, "_SUBSCRIBE_S", 0)
    nodes.write("a", nodes.door() + f'home_assistant.mqtt = "{site.url}"')
    nodes.write("b", nodes.door() + f'home_assistant.mqtt = "{site.url}"')
    nodes.start("a")
    nodes.wait_for_total("a", 1)
    nodes.start("b")
    nodes.wait_for_owner("a", "a", "b")
    standby = nodes.running["b"].node
    assert (nodes.view("b").state, standby.feeds) == ("standby", {})
    assert standby.model_manager.models
    assert standby.snapshot().ready

    def camera_messages(ending):
        return [
            text for topic, text in list(site.log) if "_door_" in topic and topic.endswith(ending)
        ]

    wait_for(lambda: camera_messages("/event"), "the first event")
    coordinator = nodes.running["a"].node.host._sharing._coordinator
    wait_for(lambda: coordinator.claims_on("door", loop_time_ns()), "the standby's claim")
    published_before = len(site.log)
    nodes.running["a"].close()
    wait_for(lambda: nodes.outputs("b"), "a result of the successor")
    nodes.camera.people = [PORCH, STREET]
    nodes.wait_for_total("b", 2)
    first = nodes.outputs("b")[0]
    assert [item["track_id"] for item in first["tracks"]["items"]] == [1]
    assert first["objects"]["total"] == 1

    wait_for(lambda: len(camera_messages("/event")) > 1, "the second event")
    assert [json.loads(text)["track_id"] for text in camera_messages("/event")] == [1, 2]
    assert len(set(camera_messages("/config"))) == 1
    later = site.log[published_before:]
    assert not [topic for topic, text in later if "_door_" in topic and text == "offline"]
    resets = {json.dumps(json.loads(text)["resets"]) for text in camera_messages("/state")[-3:]}
    assert len(resets) == 1

    nodes.running["b"].close()
    wait_for(lambda: camera_messages("/available")[-1] == "offline", "the device's end")


def test_each_live_page_shows_all_cameras_that_it_may_see(nodes):
    local = 'cameras.yard.uri = "{0}"\ncameras.safe = {{ uri = "{0}", frames = "node" }}\n'
    own = local.format(nodes.camera.url)
    nodes.write("a", nodes.door().replace('["door"]', '["door", "yard", "safe"]') + own)
    nodes.write("b", nodes.door())
    nodes.start("a")
    nodes.wait_for_owner("a", "a")
    nodes.start("b")
    nodes.wait_for_owner("a", "b")

    cameras = wait_for(lambda: nodes.get("b", "/cluster/cameras").json()["cameras"], every=0.2)
    assert [(c["key"], c["node"], c["camera"]["uri"]) for c in cameras] == [
        ("door", "a", ""),
        ("yard@a", "a", ""),
        ("safe@a", "a", ""),
    ]
    for key in ("door", "yard@a"):

        def shows_the_person(key=key):
            image = nodes.get("b", f"/preview/{key}.jpg")
            return image.status_code == 200 and people_in(image.content) == {PORCH}

        wait_for(shows_the_person, f"the image of {key}", every=0.2)
    assert "open the web UI of a" in cameras[2]["camera"]["reason"]
    body = {"cameras": ["safe"], "style": [False, False]}
    assert nodes.ask("b", "a", "cameras.images", body)["images"] == {}
    assert nodes.get("b", "/preview/other@a.jpg").status_code == 404


def test_an_edit_reaches_listed_nodes_only_and_also_one_that_was_off(nodes, caplog):
    caplog.set_level(logging.DEBUG, "edgesdk")
    listed = ("a", "b", "c")
    nodes.write("a", nodes.door(nodes=listed), is_editor=True)
    for name in "bcd":
        nodes.write(name)
    for name in "abcd":
        nodes.start(name)
    wait_for(lambda: nodes.view("b") and nodes.view("c"), "the entry")
    [stored] = wait_for(lambda: list((nodes.folder / "b" / "site").glob("cameras-*")), "the file")
    assert stat.S_IMODE(stored.stat().st_mode) == 0o600

    digest = json.loads(nodes.ask("d", "a", "cameras.index")["payload"])["cameras"]["door"]["entry"]
    assert b"secret" in nodes.ask("b", "a", "cameras.entry", digest)
    for caller in ("d", "operator"):
        with pytest.raises(PeerError, match="no such entry"):
            nodes.ask(caller, "a", "cameras.entry", digest)
    with pytest.raises(PeerError, match="expects no handover"):
        nodes.ask("d", "b", "camera.handover", {"camera": "door"})
    assert nodes.view("d") is None

    nodes.running["c"].close()
    nodes.write("a", nodes.door("Gate", listed), is_editor=True)
    nodes.running["a"].reload()
    wait_for(lambda: nodes.view("b").title == "Gate", "the edit")
    nodes.running["a"].close()
    nodes.start("c")
    wait_for(lambda: nodes.view("c").title == "Gate", "the edit, from b")
    assert "secret" not in caplog.text


def test_a_node_keeps_its_entry_if_it_cannot_apply_the_next(nodes):
    nodes.write("a", nodes.door(), is_editor=True)
    nodes.write("b")
    nodes.start("a")
    nodes.start("b")
    wait_for(lambda: nodes.view("b"), "the entry")

    def mock_prepare(*arguments):
        raise SinkError("the disk is full")

    pipelines = nodes.running["b"].node.pipeline_manager
    pipelines.prepare = mock_prepare
    nodes.write("a", nodes.door("Gate"), is_editor=True)
    nodes.running["a"].reload()
    wait_for(lambda: "is not applied here" in nodes.warnings("b"), "the warning")
    assert nodes.view("b").title == "Door"

    del pipelines.prepare
    nodes.running["b"].reload()
    wait_for(lambda: nodes.view("b").title == "Gate" and not nodes.warnings("b"), "the edit")


def test_a_node_starts_without_an_entry_that_has_become_unusable_and_takes_the_correction(nodes):
    nodes.write("a", nodes.door(), is_editor=True)
    nodes.write("b")
    nodes.start("a")
    nodes.start("b")
    wait_for(lambda: list((nodes.folder / "b" / "site").glob("cameras-*")), "the stored entry")
    nodes.running["b"].close()

    (nodes.folder / "mock-people.toml").unlink()
    nodes.start("b")
    wait_for(lambda: "mock-people.toml" in nodes.warnings("b"), "the warning")
    (nodes.folder / "moved").mkdir()
    nodes.write("a", nodes.door(model=write_detector(nodes.folder / "moved")), is_editor=True)
    nodes.running["a"].reload()
    wait_for(lambda: nodes.view("b"), "the corrected entry")


def test_an_application_that_cannot_run_blocks_no_other_edit(nodes):
    def cameras(*names, title="Door", broken=None):
        tables = ""
        for name in names:
            model = nodes.folder / "only-on-a.toml" if name == broken else None
            tables += nodes.door(title, model=model).replace("door", name)
        return tables

    nodes.write("a", cameras("door", "till"), is_editor=True)
    nodes.write("b")
    nodes.start("a")
    nodes.start("b")
    wait_for(lambda: nodes.view("b", "till"), "the entries")
    nodes.running["b"].close()

    card = nodes.folder / "only-on-a.toml"
    card.write_text(write_detector(nodes.folder).read_text())
    nodes.write("a", cameras("door", "yard", title="New", broken="door"), is_editor=True)
    nodes.running["a"].reload()
    entries = nodes.running["a"].node.host.source.entries
    wait_for(lambda: "yard" in entries.latest.signed.index().cameras, "the revision")
    card.rename(nodes.folder / "away")
    nodes.start("b")
    wait_for(lambda: "edit of camera door is not applied" in nodes.warnings("b"), "the warning")
    assert nodes.view("b", "till") is None
    assert nodes.view("b", "yard").title == nodes.view("b").title == "New"

    (nodes.folder / "away").rename(card)
    wait_for(lambda: nodes.view("b").watch[1]["model"] == str(card), "the retry", skip_s=1)


def test_a_camera_opens_once_a_deployment_gives_it_an_application(nodes):
    camera = nodes.door().partition("apps.")[0]
    nodes.write("a", camera)
    file = nodes.folder / "a.toml"
    file.write_text(file.read_text().replace('cache = "cache"', 'cache = "cache", programs = true'))
    nodes.start("a")
    deployed = DeployedApplication("edgesdk.programs:motion_estimation", ("*",))
    nodes.running["a"].agent.deploy("motion", deployed)
    nodes.wait_for_owner("a", "a")


def test_a_revoked_owner_stops_and_a_dead_camera_is_reported_everywhere(nodes):
    for name in "ab":
        nodes.write(name, nodes.door())
    nodes.write("c")
    nodes.start("a")
    nodes.wait_for_total("a", 1)
    nodes.start("b")
    nodes.start("c")
    totals = nodes.running["b"].node.pipeline_manager.totals
    wait_for(
        lambda: [total.counts["total"] for total in totals.totals()] == [1], "the announcement"
    )

    nodes.authority.remove("a")
    nodes.ask("operator", "b", "revoke", nodes.authority.revoked_der)
    nodes.wait_for_owner("b", "b")
    wait_for(lambda: not nodes.running["a"].node.feeds, "the revoked node's stop")
    assert "was removed from the cluster" in nodes.warnings("a")
    nodes.camera.people = [PORCH, STREET]
    nodes.wait_for_total("b", 2)

    nodes.camera.is_on = False
    for name in "bc":
        wait_for(
            lambda name=name: "camera door: no node runs it" in nodes.warnings(name), skip_s=0.05
        )


def test_a_save_on_any_listed_node_reaches_all_with_the_notification_rules(nodes):
    rule = 'notifications.phone.url = "http://phone.invalid/"\nnotifications.phone.zones = ["x"]\n'
    nodes.write("a", nodes.door() + rule, is_editor=True)
    for name in "bc":
        nodes.write(name)
    for name in "abc":
        nodes.start(name)
    wait_for(lambda: nodes.view("b"), "the entry")
    assert nodes.running["b"].node.config.notifications["phone"].cameras == ("door",)

    revision = nodes.get("b", "/cameras/door/watch").json()["revision"]
    edit = {"revision": revision, "params": {"lines": {"gate": [[0.5, 0], [0.5, 1]]}}}
    with pytest.raises(PeerError, match="does not share"):
        nodes.ask("c", "a", "camera.watch", {"camera": "door", "edit": edit})
    url = f"{nodes.running['b'].url}/cameras/door/watch"
    httpx.put(url, json=edit, timeout=PATIENCE).raise_for_status()
    assert "gate" in (nodes.folder / "a.toml").read_text()
    wait_for(lambda: "gate" in nodes.view("b").watch[1].get("lines", ()), "the edit")

    nodes.running["a"].close()
    settings = nodes.get("b", "/cameras/door/watch").json()
    assert "on node a" in settings["refusal"]
    assert (settings["node"], list(settings["params"]["lines"])) == ("a", ["gate"])


def test_a_ground_is_refused_while_a_node_of_the_camera_is_too_old(nodes, monkeypatch):
    nodes.write("a", nodes.door(), is_editor=True)
    nodes.write("b")
    nodes.start("a")
    with monkeypatch.context() as mock_release:
        mock_release.setattr(WatchEditor, "verbs", lambda self: {})
        nodes.start("b")
    wait_for(lambda: nodes.view("b"), "the entry")

    def save(node, **params):
        revision = nodes.get(node, "/cameras/door/watch").json()["revision"]
        url = f"{nodes.running[node].url}/cameras/door/watch"
        return httpx.put(url, json={"revision": revision, "params": params}, timeout=PATIENCE)

    ground = [[0, 0, 0, 0], [1, 0, 8, 0], [1, 1, 8, 8], [0, 1, 0, 8]]
    assert "node b is too old for a ground" in save("a", ground=ground).text
    assert save("a", score=0.6).is_success
    assert save("b", ground=ground).json()["params"] == {"score": 0.6, "ground": ground}


def test_a_draft_in_a_nodes_file_does_not_block_a_peers_edit(nodes):
    nodes.write("a", nodes.door(), is_editor=True)
    nodes.write("b")
    for name in "ab":
        nodes.start(name)
    wait_for(lambda: nodes.view("b"), "the entry")

    (nodes.folder / "b.toml").write_text("[cameras.shed\n")
    nodes.write("a", nodes.door("Porch"), is_editor=True)
    nodes.running["a"].reload()
    wait_for(lambda: nodes.view("b").title == "Porch", "the edit")


@pytest.mark.parametrize("failure", ["", "too little memory"])
def test_a_camera_fails_over_while_a_change_awaits_a_build(nodes, compiler, failure):
    slow_card = nodes.folder / "slow.toml"
    card_text = write_detector(nodes.folder).read_text()
    slow_card.write_text(card_text.replace("onnxruntime", "compiler").replace("person", "cat"))
    own = 'cameras.own.uri = "synthetic:?fps=2"\napps.own.app = "edgesdk.programs:watch"\n'
    own += 'apps.own.cameras = ["own"]\napps.own.params = {{ model = "{}", classes = ["{}"] }}\n'
    nodes.write("a", nodes.door(), is_editor=True)
    nodes.write("b", own.format(write_detector(nodes.folder), "person"))
    nodes.start("a")
    nodes.wait_for_owner("a", "a")
    nodes.start("b")
    nodes.wait_for_owner("a", "a", "b")

    node = nodes.running["b"].node
    nodes.write("b", own.format(slow_card, "cat"))
    with ThreadPoolExecutor() as pool:
        reloading = pool.submit(nodes.running["b"].reload)
        try:
            wait_for(lambda: node.reload_awaits_build, "the build")
            nodes.write("a", nodes.door("Porch"), is_editor=True)
            nodes.running["a"].reload()
            wait_for(lambda: nodes.view("b").title == "Porch", "the edit")
            nodes.running["a"].close()
            wait_for(lambda: "door" in node.feeds, "the failover")
            feed = node.feeds["door"]
        finally:
            compiler.failure = failure
            compiler.may_finish.set()

    assert bool(reloading.exception()) == bool(failure)
    assert node.config.apps["own"].params["classes"] == ["person" if failure else "cat"]
    assert (nodes.view("b").title, node.feeds["door"]) == ("Porch", feed)


def test_a_node_takes_later_edits_while_an_edit_awaits_its_build(nodes, compiler):
    slow_card = nodes.folder / "slow.toml"
    card_text = write_detector(nodes.folder).read_text()
    backends = '["compiler", "openvino"]'
    slow_card.write_text(
        card_text.replace('"onnxruntime"', backends).replace("mock-p", "slow-p", 1)
    )

    def write(name, allowed, tables="", **options):
        nodes.write(name, tables, **options)
        file = nodes.folder / f"{name}.toml"
        file.write_text(file.read_text().replace('"cache" }', f'"cache", backends = {allowed} }}'))

    def edit(title, model=None):
        write("a", '["onnxruntime", "openvino"]', nodes.door(title, model=model), is_editor=True)

    edit("Door")
    write("b", '["onnxruntime", "compiler"]')
    for name in "ab":
        nodes.start(name)
    nodes.wait_for_owner("a", "a", "b")
    follower = nodes.running["b"]

    edit("Door", slow_card)
    nodes.running["a"].reload()
    wait_for(lambda: follower.node.reload_awaits_build, "the build")
    first_revision = follower.config_source.entries.pending
    edit("Porch", slow_card)
    nodes.running["a"].reload()
    wait_for(lambda: follower.config_source.entries.pending is not first_revision, "the edit")
    nodes.running["a"].close()

    compiler.may_finish.set()
    wait_for(lambda: nodes.view("b").title == "Porch", "both edits")
    assert not compiler.was_cancelled.is_set()
