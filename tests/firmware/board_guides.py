"""The boards' guides from the first camera on, as printed, on two nodes of an emulated LAN.

The step ``guides`` names this file. A detector of bright things is the mock of a person detector.
"""

import json
import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack

import pytest

from edgesdk.config import load_config
from edgesdk.node.host.own_cameras import own_cameras
from tests.capture.test_devices import gstreamer  # noqa: F401
from tests.cluster.namespaces import Lan, needs_namespaces
from tests.firmware import square
from tests.firmware.test_camera_app import ROOT, camera_app  # noqa: F401
from tests.site.edits.test_manual import Machine
from tests.waiting import PATIENCE, wait_for

PIPELINE = (
    "gst:videotestsrc is-live=true pattern=ball ! "
    "video/x-raw,format=NV12,width=160,height=120,framerate=10/1"
)
GET = """import sys, urllib.request
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
sys.stdout.buffer.write(opener.open("http://127.0.0.1:8080" + sys.argv[1]).read())
"""


def commands_of(board):
    page = (ROOT / "examples/boards" / board / "README.md").read_text()
    steps = page.partition("## Watch a camera")[2].partition("## Optional")[0]
    return re.findall(r"(?m)^(edgesdk .*?) *(?:#.*)?$", steps)


class Board(Machine):
    def init(self, line, answer):
        command = self.lan.inside(self.host, shlex.split(line))
        options = {"input": f"{answer}\n\n", "capture_output": True, "timeout": PATIENCE}
        done = subprocess.run(command, **options, **self.options)
        assert done.returncode == 0, done.stdout + done.stderr

        # This stands for a line that is drawn in the web UI.
        file = self.folder / "node.toml"
        params = 'deadline = "60s"\nparams = { lines = { gate = [[0.5, 0], [0.5, 1]] }, '
        file.write_text(file.read_text().replace("\nparams = { ", f"\n{params}"))

    def get(self, path):
        assert self.agent.poll() is None, (self.folder / "log").read_text()
        command = self.lan.inside(self.host, [sys.executable, "-I", "-S", "-c", GET, path])
        return subprocess.run(command, capture_output=True, timeout=PATIENCE).stdout

    def has_crossing_with_image(self, camera):
        page = json.loads(self.get(f"/past/events?camera={camera}&kind=crossing") or "{}")
        for event in page.get("events", [])[:2]:
            path = f"/past/{camera}/thumbnails/{event['best_us'] // 1000}.jpg?node={event['node']}"
            if self.get(path).startswith(b"\xff\xd8"):
                return True
        return False


def test_the_guides_have_the_same_commands():
    assert commands_of("raspberry-pi") == commands_of("jetson") == commands_of("rk3588")


@needs_namespaces
@pytest.mark.usefixtures("gstreamer")
@pytest.mark.parametrize("offloaded", ["ring", "gst"])
def test_two_boards_count_with_their_own_cameras(tmp_path, camera_app, offloaded):  # noqa: F811
    init, agent, counts, invite, second_init, join = commands_of("raspberry-pi")
    card = square.write(tmp_path)
    card.write_text(card.read_text().replace('1 = "square"', '1 = "person"'))
    ring = f"guide-{os.getpid()}"

    def answer_for(kind):
        # Not the number in the list, which changes with the rings of other tests.
        return PIPELINE if kind == "gst" else f"ring:{ring}"

    with Lan(2) as lan, ExitStack() as stack:
        firmware = subprocess.Popen([camera_app, ring, "-r", "10"], stdout=subprocess.DEVNULL)
        stack.enter_context(firmware)
        stack.callback(firmware.terminate)
        wait_for(lambda: f"ring:{ring}" in dict(own_cameras()), "the firmware's ring")
        first, second = (Board(lan, host, tmp_path, stack) for host in (1, 2))
        second.options["env"]["EDGESDK_BACKENDS"] = "hailo"  # which is not installed

        assert first.run(f"edgesdk models add {card}").returncode == 0
        first.init(init, f"Door={answer_for('gst' if offloaded == 'ring' else 'ring')}")
        first.start(agent)
        wait_for(lambda: first.has_crossing_with_image("Door"), "an event", every=1)

        invitation = first.run(invite).stdout
        assert "Door is not shared" in invitation
        second.init(second_init, f"Yard={answer_for(offloaded)}")
        second.start(join.replace("TOKEN", re.search(r"EDGE-\S+", invitation)[0]))
        wait_for(lambda: first.has_crossing_with_image("Yard"), "an offloaded event", every=1)
        wait_for(lambda: second.has_crossing_with_image("Door"), "the peer's event", every=1)

        def counts_both():
            table = first.run(counts).stdout
            return "Door" in table and "Yard" in table

        wait_for(counts_both, "the counts", every=2)
        for board in first, second:
            (camera,) = load_config(board.folder / "node.toml").cameras.values()
            assert not camera.nodes
            board.agent.terminate()
            assert board.agent.wait(PATIENCE) == 0
