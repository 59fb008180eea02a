"""A site's report has each car once, however its camera is moved, shared, renamed or removed."""

import random
import time
from types import SimpleNamespace

import msgspec
import pytest

from edgesdk.config import CameraConfig, Config, NodeConfig
from edgesdk.errors import EdgeError
from edgesdk.history.counts.exchange import CountExchange
from edgesdk.history.retention.deletion import forget_span
from edgesdk.history.store.archive import Archive
from edgesdk.history.web_view import HistoryPage
from edgesdk.support.time_units import DAY, HOUR, SECOND
from tests.history.counts.test_copies import START_NS, CountingNode

FIRST_NS = START_NS - 10 * DAY
FIRST_DAY = time.strftime("%Y-%m-%d", time.gmtime((FIRST_NS - DAY) / SECOND))


class MockNode:
    """Has a real history, exchange and report. Its peers are the other nodes of *site*."""

    def __init__(self, site, name):
        self.site = site
        self.name = name
        self.history = CountingNode(site.folder, name, is_shared=False)
        self.config = Config(node=NodeConfig(name=name, state=str(site.folder / f"{name}.state")))
        self.credentials = SimpleNamespace(node_id=name)
        self.inference = SimpleNamespace(history=None, member=self)
        self.host = SimpleNamespace(
            count_exchange=lambda: self.exchange,
            owner_periods=tuple,
            places=lambda: None,
            absent_nodes=lambda names: [],
        )
        self.peer_requests = self
        self.plan = None
        self.configure({})
        self.page = HistoryPage(self.history.root, lambda: None, self)
        self.restart()

    def configure(self, nodes_by_camera):
        cameras = {
            name: CameraConfig(uri="rtsp://camera.invalid/", nodes=nodes)
            for name, nodes in nodes_by_camera.items()
        }
        shared = {name: nodes for name, nodes in nodes_by_camera.items() if nodes}
        self.spec = SimpleNamespace(cameras=cameras)
        self.pipeline_manager = SimpleNamespace(shared=shared)
        for name in cameras:
            self.history.folder = self.history.storing.folders.claim(name)

    def restart(self):
        self.exchange = CountExchange(self, self, self.history.storing.folders)

    def peers(self):
        names = self.site.nodes.keys() - {self.name}
        return [SimpleNamespace(node_id=name, site="") for name in sorted(names)]

    def ask(self, peer, request, body):
        self.site.requests_left -= 1
        if self.site.requests_left < 0:
            raise EdgeError("the connection broke")
        return self.site.nodes[peer].exchange.answer(self.name, msgspec.to_builtins(body))

    def ask_all(self, request, body, waits=False):
        answers = {}
        for peer in self.peers():
            answer = self.site.nodes[peer.node_id].page.answer_peer(self.name, body)
            answers[peer.node_id] = msgspec.to_builtins(answer)
        return answers, {}

    def report(self):
        return self.page.counts({"from": FIRST_DAY})


class EditedSite:
    """Has one camera, whose editor is the node ``a``. ``cars`` is the true count."""

    def __init__(self, folder, names):
        self.folder = folder
        self.nodes = {name: MockNode(self, name) for name in names}
        self.camera = "door"
        self.now_ns = FIRST_NS
        self.cars = 0
        self.requests_left = 0
        self.list_nodes("")

    def list_nodes(self, names):
        """Sets the camera's ``nodes``. None removes the camera."""
        self.listed = names
        for node in self.nodes.values():
            has_entry = names is not None and node.name in ("a", *names)
            node.configure({self.camera: tuple(names)} if has_entry else {})
        self.catch_up(requests=0)

    def rename(self, camera, folders_on):
        for name in folders_on:
            folder = self.nodes[name].history.root / self.camera
            if folder.exists():
                folder.rename(folder.with_name(camera))
        self.camera = camera
        self.list_nodes(self.listed)

    def count(self, names, cars):
        """Lets *cars* pass while all of the nodes *names* analyse the camera."""
        for name in names:
            history = self.nodes[name].history
            history.incarnation += 1
            for second in range(cars + 4):
                history.analyse(self.now_ns + second * SECOND, ["in"] * (2 <= second < cars + 2))
        self.cars += cars
        self.now_ns += 100 * SECOND

    def catch_up(self, requests=1000):
        """Restarts all nodes, and lets them compare their counts with that many *requests*."""
        self.requests_left = requests
        for node in self.nodes.values():
            node.restart()
            node.exchange._read_marks()
            node.exchange._newly_forgotten()
        for node in self.nodes.values():
            node.exchange._compare_due()

    def totals(self, name="a"):
        counters = self.nodes[name].report().counters
        return {counter.title: counter.total.came_in or 0 for counter in counters}


@pytest.fixture(autouse=True)
def no_wait_for_a_catch_up(monkeypatch):
    monkeypatch.setattr("edgesdk.history.counts.node_counts._CATCH_UP_S", 0)


@pytest.fixture
def site(tmp_path):
    return EditedSite(tmp_path, "ab")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_random_edits_and_unfinished_catch_ups_leave_each_car_counted_once(tmp_path, seed):
    chance = random.Random(seed)
    names = "abc"[: 2 + seed % 2]
    site = EditedSite(tmp_path, names)
    for round_number in range(12):
        edit = chance.choice(["list", "list", "list", "unshare", "remove", "rename", "none"])
        if edit == "list":
            site.list_nodes(chance.sample(names, chance.randint(1, len(names))))
        elif edit in ("unshare", "remove"):
            site.list_nodes("" if edit == "unshare" else None)
        elif edit == "rename" and site.listed is not None:
            site.rename(f"door{round_number}", folders_on=chance.choice(["", names]))

        owners = [] if site.listed is None else list(site.listed or "a")
        if len(owners) > 1 and chance.random() < 0.3:  # a partition
            site.count(owners, chance.randint(1, 3))
            site.catch_up()
        elif owners:
            site.count([chance.choice(owners)], chance.randint(1, 3))
            site.catch_up(requests=chance.choice([0, 2, 3, 5, 1000]))

        assert sum(site.totals(chance.choice(names)).values()) == site.cars
        site.now_ns += chance.choice([0, HOUR, 15 * HOUR])


def test_counts_follow_a_moved_camera_and_its_former_node_gets_no_more(site):
    site.list_nodes("ab")
    site.list_nodes("a")
    site.count("a", 3)
    site.list_nodes("b")
    site.count("b", 2)
    assert site.totals("a") == site.totals("b") == {"door": 5}

    site.catch_up()
    assert not list(site.nodes.pop("a").history.root.rglob("copies.counts"))
    assert site.totals("b") == {"door": 5}


def test_a_node_that_learns_late_that_it_has_lost_the_camera_doubles_nothing(site):
    site.list_nodes("ab")
    site.count("ab", 3)
    site.list_nodes("")
    site.nodes["a"].restart()
    site.nodes["a"].exchange._read_marks()
    assert not site.nodes["b"].report().complete

    site.catch_up()
    assert site.nodes["b"].report().complete
    assert site.totals() == {"door": 3}


def test_forgetting_reaches_the_copies_on_a_former_node(site):
    site.list_nodes("ab")
    site.count("a", 3)
    site.catch_up()
    site.list_nodes("")
    forget_span(Archive(site.nodes["a"].history.root), ["door"], FIRST_NS, site.now_ns)
    site.count("a", 1)
    site.catch_up()
    assert site.totals() == {"door": 1}


def test_a_folder_that_is_renamed_on_one_node_takes_all_counts_along(site):
    site.list_nodes("ab")
    site.count("a", 3)
    site.catch_up()
    site.count("b", 2)  # while the editor is stopped
    site.rename("gate", folders_on="a")
    site.count("b", 1)
    site.catch_up()
    assert site.totals("a") == site.totals("b") == {"gate": 6}


@pytest.mark.parametrize("was_shared", [False, True])
def test_two_cameras_of_one_name_keep_their_own_counts(site, was_shared):
    site.list_nodes("ab" * was_shared)
    site.count("a", 3)
    site.catch_up()
    for node in site.nodes.values():
        node.configure({"door": ()})
    site.count("ab", 2)
    site.catch_up()
    assert site.totals() == {"door (door@a)": 5, "door (door@b)": 2}


def test_copies_are_recognised_without_their_marks(site):
    site.list_nodes("ab")
    site.count("a", 3)
    site.catch_up()
    site.list_nodes("")
    for file in site.folder.rglob(".shared.json"):
        file.unlink()
    assert site.totals() == {"door": 3}
