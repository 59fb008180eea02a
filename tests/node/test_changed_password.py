"""A snapshot camera whose password changes while a node reads it."""

import base64
import http.server
import threading
import time

import cv2
import numpy as np
import pytest

from edgesdk import start_node
from edgesdk.node.diagnostics.camera_process import CameraDiagnoses
from tests.node.shop import write_shop
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

JPEG = cv2.imencode(".jpg", np.zeros((160, 160, 3), np.uint8))[1].tobytes()


class MockSnapshots(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        login = self.headers.get("Authorization")
        expected = base64.b64encode(f"me:{self.server.password}".encode()).decode()
        if login == f"Basic {expected}":
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: image/jpeg\r\n\r\n" + JPEG)
            return
        self.server.refusals += login is not None
        self.wfile.write(b'HTTP/1.0 401 Unauthorized\r\nWWW-Authenticate: Basic realm="x"\r\n\r\n')


@pytest.fixture
def camera():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), MockSnapshots) as server:
        server.url = f"http://me:first-word@127.0.0.1:{server.server_port}/snapshot.jpg"
        server.password = "first-word"
        server.refusals = 0
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def test_the_reason_has_the_remedy_and_a_reload_applies_it(camera, tmp_path):
    file = write_shop(tmp_path, camera)
    with start_node(file) as node:

        def door():
            return node.node.snapshot().cameras["door"]

        wait_for(lambda: door().frames > 1, "snapshots")
        camera.password = "second-word"
        wait_for(lambda: "(401)" in (door().reason or ""), "the refusal")
        assert camera.refusals < 5
        assert (
            "into the uri of [cameras.door] in node.toml, and then run systemctl reload"
            in door().reason
        )

        file.write_text(file.read_text().replace("first-word", "second-word"))
        node.reload()
        wait_for(lambda: door().state == "streaming", "the new password")


def test_a_diagnosis_is_repeated_unless_its_login_was_refused(camera, tmp_path):
    camera.password = "second-word"
    diagnoses = CameraDiagnoses()
    for uri, is_repeated in ((f"file:{tmp_path}/missing.mp4", True), (camera.url, False)):
        diagnoses.start("door", uri)
        wait_for(lambda uri=uri: not diagnoses.state("door", uri).running, "the test's end")
        first = diagnoses.state("door", uri)
        diagnoses.start("door", uri)
        assert (diagnoses.state("door", uri) is not first) == is_repeated
        wait_for(lambda uri=uri: not diagnoses.state("door", uri).running, "the second's end")


def test_several_cameras_of_one_account_are_refused_once(camera, tmp_path):
    camera.password = "second-word"
    others = "".join(f'[cameras.c{n}]\nuri = "{camera.url}?{n}"\nkeep = "1d"\n' for n in range(3))
    file = write_shop(tmp_path, camera, tables=others)
    file.write_text(file.read_text().replace("title =", f'substream = "{camera.url}?sub"\ntitle ='))
    with start_node(file) as node:
        started_s = time.monotonic()

        def reasons():
            return [one.reason or "" for one in node.node.snapshot().cameras.values()]

        wait_for(lambda: all("(401)" in reason for reason in reasons()), "each camera's reason")
        assert camera.refusals <= 2 + (time.monotonic() - started_s) // 10
        door = node.node.snapshot().cameras["door"].reason
        assert door.count("(401)") == 1
        assert "into both uri and substream of [cameras.door]" in door
