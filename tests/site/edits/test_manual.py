"""The pages "Add a second machine" and "Replace a machine", as printed, on an emulated LAN."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import psutil
import pytest

from edgesdk.cluster.enrolment import join
from edgesdk.config import load_config
from edgesdk.support.listen import free_port
from tests.cluster.namespaces import Lan, needs_namespaces
from tests.integrations.home_assistant.mock_camera import PORCH, STREET, MockCamera, write_detector
from tests.waiting import PATIENCE, wait_for

PAGE = Path(__file__).parents[3] / "docs/start/second-machine.md"
INVITE, JOIN = re.findall(r"```sh\n(.*)\n```", PAGE.read_text(encoding="utf-8"))
REPLACING = (PAGE.parents[1] / "operation/replace-a-machine.md").read_text(encoding="utf-8")
REMOVE, INVITE_AGAIN, JOIN_AGAIN, TAKE_OVER = "\n".join(
    re.findall(r"```sh\n(.*?)\n```", REPLACING, re.S)
).splitlines()
# It runs at every poll, and importing urllib would take most of its time.
STATUS = r"""import socket
connection = socket.create_connection(("127.0.0.1", 8080))
connection.sendall(b"GET /cameras HTTP/1.0\r\nHost: 127.0.0.1:8080\r\n\r\n")
head, _, body = connection.makefile("rb").read().partition(b"\r\n\r\n")
if head.split()[1] == b"200":
    print(body.decode())
"""


class Machine:
    def __init__(self, lan, host, folder, stack):
        self.lan = lan
        self.host = host
        self.folder = folder / str(host)
        self.folder.mkdir()
        self.stack = stack
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        homes = {f"XDG_{kind}_HOME": str(self.folder / kind) for kind in ("STATE", "CACHE")}
        self.options = {
            "cwd": self.folder,
            "env": os.environ | homes | {"PATH": path},
            "text": True,
        }

    def run(self, line):
        command = self.lan.inside(self.host, shlex.split(line))
        return subprocess.run(command, capture_output=True, timeout=PATIENCE, **self.options)

    def start(self, line):
        log = self.stack.enter_context((self.folder / "log").open("a"))
        command = self.lan.inside(self.host, shlex.split(line))
        self.agent = psutil.Popen(command, stdout=log, stderr=log, **self.options)
        self.stack.callback(self.agent.wait)
        self.stack.callback(lambda agent=self.agent: agent.poll() is None and agent.kill())

    def door(self):
        """Returns the camera's state and the total of its objects, as the Live page gets them."""
        assert self.agent.poll() is None, (self.folder / "log").read_text()
        answer = self.run(shlex.join([sys.executable, "-I", "-S", "-c", STATUS])).stdout
        door = json.loads(answer or "{}").get("cameras", {}).get("door", {})
        outputs = door.get("applications", {}).get("door", {}).get("outputs", {})
        return door.get("camera", {}) | outputs.get("objects", {})

    def join(self, editor):
        token = re.search(r"EDGE-\S+", editor.run(INVITE_AGAIN).stdout)[0]
        self.start(JOIN_AGAIN.replace("TOKEN", token))
        wait_for(lambda: self.door().get("owner"), "its claim", every=0.5)  # it may get the camera
        assert self.door()["title"] == "Gate"

    def wait_until(self, **expected):
        try:
            wait_for(lambda: expected.items() <= self.door().items(), f"{expected}", every=0.5)
        except AssertionError:
            print(self.door())
            for log in sorted(self.folder.parent.glob("*/log")):
                print(f"Machine {log.parent.name}:\n{log.read_text()}")
            raise


@pytest.mark.slow
@needs_namespaces
def test_two_commands_give_a_site_that_survives_the_loss_of_either_machine(tmp_path):
    with Lan(4) as lan, ExitStack() as stack:
        camera = stack.enter_context(closing(lan.call(lambda: MockCamera(lan.address(254)))))
        camera.people = [PORCH]
        first, second, third, fourth = (Machine(lan, n, tmp_path, stack) for n in range(1, 5))
        first.run(f"edgesdk init --no-test --camera door={camera.url} --camera desk=synthetic:")
        file = first.folder / "node.toml"
        params = f'deadline = "60s"\nparams = {{ model = "{write_detector(tmp_path)}", '
        file.write_text(file.read_text().replace("\nparams = { ", f"\n{params}"))
        comments = re.findall("#.*", file.read_text())
        first.start("edgesdk agent --config node.toml")
        first.wait_until(total=1)

        invitation = first.run(INVITE).stdout
        assert "shares door.\nThe other machine receives the passwords" in invitation
        assert "desk is not shared" in invitation
        token = re.search(r"EDGE-\S+", invitation)[0]
        assert JOIN.replace("TOKEN", token) in invitation
        second.start(JOIN.replace("TOKEN", token))
        wait_for(lambda: second.door().get("owner"), "its claim", every=0.5)
        assert re.findall("#.*", file.read_text()) == comments
        assert file.stat().st_mode & 0o777 == 0o600
        assert len(load_config(file).cameras["door"].nodes) == 2

        file.write_text(file.read_text().replace('title = "Door"', 'title = "Gate"'))
        first.agent.send_signal(signal.SIGHUP)
        second.wait_until(title="Gate")
        family = [first.agent, *first.agent.children(recursive=True)]
        for process in family:
            process.suspend()
        try:
            camera.people = [PORCH, STREET]
            second.wait_until(state="streaming", total=2)
        finally:
            for process in family:
                process.resume()
        first.wait_until(state="standby")
        second.agent.kill()
        first.wait_until(state="streaming", total=2)

        first_name, second_name = load_config(file).cameras["door"].nodes
        assert first.run(REMOVE.replace("garage", second_name)).returncode == 0
        assert load_config(file).cameras["door"].nodes == (first_name,)
        third.join(first)

        first.agent.kill()
        third.wait_until(state="streaming", total=2)
        takeover = third.run(TAKE_OVER)
        assert "[cameras.door], [apps.door]" in takeover.stdout, takeover.stderr
        fourth.join(third)
        third.agent.terminate()
        fourth.wait_until(state="streaming", total=2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["invite"], "add --config FILE for a node of edgesdk init"),
        (["invite", "--no-cameras"], "needs --config"),
        (["invite", "--config", "absent.toml"], "No such file"),
        (["invite", "--config", "member.toml"], "does not hold its cluster's authority"),
        (["invite", "--config", "locked.toml"], "read-only"),
        (["cluster", "take-over", "--config", "member.toml"], "received no shared cameras"),
        (
            ["cluster", "add", "x", "--config", "member.toml"],
            "first run: edgesdk cluster take-over",
        ),
        (["cluster", "status", "--config", "locked.toml"], "is in no cluster"),
        (["cluster", "remove", "x", "--dir", "d", "--config", "member.toml"], "exclude each other"),
        (["cluster", "init"], "expected either DIRECTORY"),
        (["join", "--config", "new.toml"], "in no cluster yet"),
        (["join", "EDGE-1234", "--config", "new.toml"], "incomplete join token"),
        (["join", "TOKEN", "--config", "new.toml"], "refused"),
        (["join", "TOKEN", "--config", "member.toml"], "in a cluster already"),
    ],
)
def test_a_mistake_is_named_and_changes_no_file(
    in_process, tmp_path, monkeypatch, arguments, error
):
    monkeypatch.setattr(join, "browse", lambda *_: ([], []))
    token = str(join.JoinToken("127.0.0.1", free_port(), bytes(10), bytes(10)))
    texts = {"member.toml": 'cluster.bundle = "b"\n', "locked.toml": "schema = 1\n"}
    for name, text in texts.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "locked.toml").chmod(0o400)

    code, _, errors = in_process(*(token if word == "TOKEN" else word for word in arguments))
    assert code != 0
    assert error in errors
    assert {file.name: file.read_text() for file in tmp_path.glob("*.toml")} == texts
    assert not list(tmp_path.rglob("*.bundle"))
