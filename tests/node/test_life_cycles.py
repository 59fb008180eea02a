"""What happens to a node again and again leaves nothing behind in its process."""

# ruff: noqa: F811 - pytest finds the imported fixtures by their names

import itertools
import json
import math
import subprocess
import sys
import time
from contextlib import contextmanager
from urllib.request import Request, urlopen

import pytest

from edgesdk.history.video import playback
from edgesdk.runtime.models import costs
from edgesdk.site.sharing.claims import ClaimState
from edgesdk.support.background import loop_time_ns
from tests.integrations.clients import test_cameras as client_cameras
from tests.integrations.clients.reference_client import jpeg_of
from tests.integrations.clients.test_cameras import site  # noqa: F401
from tests.integrations.home_assistant.mock_camera import write_detector
from tests.leaks import assert_leaves_nothing
from tests.site.sharing.test_running_nodes import nodes  # noqa: F401
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

RECORDING_NODE = """
history = {{ path = "history", free = "0%" }}
cameras.door = {{ uri = "{uri}", keep = "1d" }}
apps.watch = {{ app = "edgesdk.programs:watch", deadline = "60s", params = {{ {params} }} }}
"""


def wait_for_result(node, camera):
    def results():
        applications = node.snapshot().applications.values()
        return sum(app.cameras[camera].frames.ok for app in applications if camera in app.cameras)

    before = results()
    wait_for(lambda: results() > before, "a result", every=0.05)


class Owner:
    """Uses the node *a*, which records and watches a camera."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.card = write_detector(nodes.folder)
        self.numbers = itertools.count(1)
        self.write()
        nodes.start("a")
        self.running = nodes.running["a"]
        self.wait_for_result()

    def write(self, params="", tables="", card=None):
        params = f'model = "{card or self.card}"{params}'
        text = RECORDING_NODE.format(uri=self.nodes.camera.url, params=params)
        self.nodes.write("a", text + tables)

    def wait_for_result(self, camera="door"):
        wait_for_result(self.running.node, camera)

    def reload(self, **changes):
        self.write(**changes)
        self.running.reload()

    def change_a_parameter(self):
        self.reload(params=f", score = {0.3 + next(self.numbers) / 100}")
        self.wait_for_result()

    def add_and_remove_a_camera(self):
        self.reload(tables=f'cameras.yard = {{ uri = "{self.nodes.camera.url}", keep = "1d" }}')
        self.wait_for_result("yard")
        self.reload()

    def load_another_model(self):
        number = next(self.numbers)
        card = self.card.with_name(f"model{number}.toml")
        card.write_text(self.card.read_text().replace('"mock-people"', f'"model{number}"'))
        self.reload(card=card)
        self.wait_for_result()

    def lose_the_camera(self):
        self.nodes.camera.is_on = False
        wait_for(lambda: self.nodes.view("a").state != "streaming", "the loss", every=0.05)
        self.nodes.camera.is_on = True
        self.wait_for_result()

    def request(self, path, body=None, size=None):
        """Returns a response's body. That of httpx would stay behind in a cycle of its own."""
        data = None if body is None else json.dumps(body).encode()
        request = Request(self.running.url + path, data, {"Content-Type": "application/json"})
        with urlopen(request, timeout=PATIENCE) as response:
            return response.read(size)

    def view(self):
        assert self.request("/preview/door.mjpg", size=100)
        for path in ("/cameras", "/metrics", "/past/counts", "/past/events"):
            assert self.request(path)

    def export(self):
        time.sleep(1)  # of video
        now_ms = time.time_ns() // 1_000_000
        body = {"camera": "door", "at": now_ms - 1000, "until": now_ms, "boxes": True}
        clip = wait_for(lambda: json.loads(self.request("/past/clips", body)), "a clip", every=0.2)
        assert self.request(f"/past/door/clips/{clip['id']}.mp4")
        assert self.request(f"/past/door/{now_ms - 500}.jpg")


@pytest.mark.parametrize(
    "event",
    [
        "change_a_parameter",
        "add_and_remove_a_camera",
        "load_another_model",
        "lose_the_camera",
        "view",
        "export",
    ],
)
def test_an_event_on_one_node_leaves_nothing(nodes, event, monkeypatch):
    monkeypatch.setattr(playback, "_HELD_CLIPS", 1)
    # A model has an input buffer for each batch size that it keeps, which timings would decide.
    monkeypatch.setattr(costs, "_MIN_BATCH_SAVING", math.inf)
    assert_leaves_nothing(getattr(Owner(nodes), event))


@contextmanager
def agent_process(config):
    command = [sys.executable, "-m", "edgesdk.cli.entry", "agent", "--config", str(config)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


def test_a_handover_and_a_peer_that_comes_and_goes_leave_nothing(nodes, monkeypatch):
    monkeypatch.setattr(costs, "_MIN_BATCH_SAVING", math.inf)  # as for the events on one node
    nodes.write("a", nodes.door())
    nodes.write("b", nodes.door())
    nodes.start("a")
    nodes.wait_for_owner("a", "a")
    coordinator = nodes.running["a"].node.host._sharing._coordinator

    def hand_over_and_back():
        with agent_process(nodes.folder / "b.toml"):
            wait_for(lambda: coordinator._takers("door", ClaimState.STANDBY, loop_time_ns()), "b")
            coordinator._offer("door", "b", loop_time_ns())
            nodes.wait_for_owner("b", "a")
            wait_for(lambda: not nodes.running["a"].node.feeds, "the closing of the camera")
        nodes.wait_for_owner("a", "a")
        wait_for_result(nodes.running["a"].node, "door")  # a running camera holds buffers

    assert_leaves_nothing(hand_over_and_back)


def test_a_client_that_comes_and_goes_leaves_nothing(site):
    client_cameras.start(site, "hall")

    def visit():
        with site.client("door") as client:
            client_cameras.send_until_counted(client)
            assert client.ask("mock-people", jpeg_of(client_cameras.PERSON))

    assert_leaves_nothing(visit)
