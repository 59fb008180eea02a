"""Notifications of a whole node, to a web server and to an SMTP server on loopback."""

import base64
import email
import email.policy
import http.server
import json
import subprocess
import sys
import threading
from contextlib import closing
from functools import partial

import msgspec
import pytest
from aiosmtpd.controller import Controller

from edgesdk import start_node
from edgesdk.config import NotificationConfig
from edgesdk.config.schema import Delay
from edgesdk.integrations.notifications.delivery import NotificationWriter
from edgesdk.integrations.notifications.message import Notification, local_time
from edgesdk.integrations.notifications.place_alarms import PlaceAlarms
from edgesdk.sinks import Sink
from edgesdk.sinks.outbox import Outbox, OutboxEntry, OutboxLimits
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.listen import free_port
from edgesdk.support.records import encode
from edgesdk.support.time_units import HOUR
from tests.integrations.home_assistant.mock_camera import PORCH, STREET, MockCamera, people_in
from tests.integrations.notifications.test_delivery import MockService
from tests.node.shop import PORCH_ZONE, write_shop
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow


class WebServer(http.server.ThreadingHTTPServer):
    """Collects the *records* that are posted to it, while its *status* is 200."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/hunter2"
        self.records = []
        self.status = 200
        self.answering = threading.Event()
        self.answering.set()
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def close(self):
        self.answering.set()
        self.shutdown()
        self.server_close()


class _Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.answering.wait(PATIENCE)
        status = self.server.status
        if status == 200:
            self.server.records += body["records"]
        self.send_response(status)
        self.end_headers()

    def log_message(self, *_):
        pass


class Mailbox:
    def __init__(self):
        self.port = free_port()
        self.url = f"mailto://127.0.0.1:{self.port}?from=node@example.org&to=hunter2@example.org"
        self.mails = []

    async def handle_DATA(self, server, session, envelope):
        self.mails.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return "250 OK"


@pytest.fixture
def server():
    with closing(WebServer()) as made:
        yield made


@pytest.fixture
def mailbox():
    made = Mailbox()
    controller = Controller(
        made, "127.0.0.1", made.port, server_hostname="localhost", ready_timeout=PATIENCE
    )
    controller.start()
    yield made
    controller.stop()


@pytest.fixture
def camera():
    with closing(MockCamera()) as made:
        yield made


def rule(name, url, keys=""):
    return f'[notifications.{name}]\nurl = "{url}"\n{keys}\n'


def test_an_entry_is_mailed_with_its_frame_while_another_service_hangs(
    tmp_path, camera, mailbox, server
):
    server.answering.clear()
    rules = rule("slow", server.url) + rule("mail", mailbox.url, 'zones = ["porch"]')
    with start_node(write_shop(tmp_path, camera, PORCH_ZONE + ", fps = 10", rules)) as node:
        camera.people = [STREET]
        wait_for(lambda: node.node.sinks["notifications.slow"].pending, "the first notification")
        camera.people = [PORCH]
        (mail,) = wait_for(lambda: mailbox.mails, "the mail")
        assert "hunter2" not in encode(node.node.snapshot().sinks).decode()

    assert mail["Subject"] == "=Door"
    assert "Person entered porch at" in mail.get_body(["plain"]).get_content()
    (image,) = [part for part in mail.walk() if part.get_content_type() == "image/jpeg"]
    assert people_in(image.get_content()) == {PORCH}


def test_a_reload_adds_rules_and_restricts_images(tmp_path, camera, server):
    file = write_shop(tmp_path, camera)
    with start_node(file) as node:
        file.write_text(file.read_text() + rule("web", server.url))
        node.reload()
        camera.people = [PORCH]
        (first,) = wait_for(lambda: list(server.records), "a notification")

        file.write_text(file.read_text().replace("title =", 'frames = "node"\ntitle ='))
        node.reload()
        camera.people = [PORCH, STREET]
        second = wait_for(lambda: server.records[1:], "another one")[0]

    assert (first["event"], first["camera"], first["class"]) == ("appeared", "door", "person")
    assert people_in(base64.b64decode(first["jpeg"])) == {PORCH}
    assert second["jpeg"] is None


@pytest.mark.parametrize(("status", "count"), [(200, 1), (400, 2)])
def test_a_place_s_second_alarm_waits_for_the_outcome_of_the_first(server, caplog, status, count):
    server.status = status
    config = NotificationConfig(url=server.url, cooldown=Delay(HOUR), cooldown_per="place")
    alarms = PlaceAlarms(None)
    writer = NotificationWriter("yard", server.url, on_outcome=alarms.note_outcome)
    attempts = []

    def send(notification):
        attempts.append(notification.camera)
        writer.deliver([OutboxEntry(0, notification.id, "", msgspec.json.encode(notification))])

    fields = {"rule": "yard", "node": "a", "time": local_time(0), "title": "", "message": ""}
    with closing(writer), closing(alarms):
        for name in "gate", "shed":
            notification = Notification(event="appeared", camera=name, **fields)
            if alarm := alarms.alarm_for(notification, "yard", config, "Yard"):
                alarms.submit(alarm, partial(send, notification))
        wait_for(lambda: len(attempts) >= count and not alarms._senders, "the decisions")
    assert len(attempts) == count
    assert "place alarms" not in caplog.text


TRACKER = """
import edgesdk as edge

@edge.app(deadline="60s")
def app(camera: edge.Camera, *, model: str, zones: dict[str, list[list[float]]]):
    return {"porch": camera.detect(model).track().zone_count(polygon=zones["porch"])}
"""


@pytest.mark.parametrize("app", ["edgesdk.programs:watch", "app.py:app"])
def test_an_object_from_before_a_restart_is_not_announced_again(tmp_path, camera, server, app):
    (tmp_path / "app.py").write_text(TRACKER)
    rules = rule("porch", server.url, 'zones = ["porch"]') + rule("any", server.url)
    file = write_shop(tmp_path, camera, PORCH_ZONE, rules)
    file.write_text(file.read_text().replace("edgesdk.programs:watch", app))
    camera.people = [PORCH]
    with start_node(file):
        wait_for(lambda: len(server.records) == 2, "its arrival")

    server.records.clear()
    with start_node(file) as node:
        next(record for record in node.results() if record["outputs"])
        camera.people = [PORCH, STREET]
        wait_for(lambda: server.records, "the arrival of another")
    assert [(record["event"], record["track_id"]) for record in server.records] == [("appeared", 2)]


def test_a_camera_that_fails_and_recovers_is_reported(tmp_path, camera, server):
    camera.is_on = False
    rules = rule("admin", server.url, 'problems = true\nafter = "0s"')
    with start_node(write_shop(tmp_path, camera, tables=rules)):
        wait_for(lambda: server.records, "the problem")
        camera.is_on = True
        wait_for(lambda: server.records[1:], "its end")
    assert [record["event"] for record in server.records[:2]] == ["problem", "resolved"]


def test_a_background_task_that_keeps_failing_is_reported(tmp_path, camera, server, request):
    def about_the_node():
        return [record for record in server.records if record["title"].startswith("Node ")]

    file = tmp_path / "missing"
    task = BackgroundLoop("reading", file.read_text, None)
    request.addfinalizer(task.stop)
    rules = rule("admin", server.url, 'problems = true\nafter = "0s"\ncameras = ["door"]')
    with start_node(write_shop(tmp_path, camera, tables=rules)):
        task.start()
        (problem,) = wait_for(about_the_node, "the problem", skip_s=0.5)
        file.touch()
        (end,) = wait_for(lambda: about_the_node()[1:], "its end", skip_s=0.5)
    assert "'reading' keeps failing: FileNotFoundError" in problem["message"]
    assert end["event"] == "resolved"


def test_a_backlog_outlives_a_restart_and_a_corrected_url(tmp_path, camera):
    def has_failed(node):
        return node.node.sinks["notifications.phone"].retries

    with closing(MockService()) as service:
        service.status = lambda topic, body: 403 if topic == "mistyped" else 200
        url = f"ntfy://{service.address}/owner/mistyped?mode=private"
        file = write_shop(tmp_path, camera, tables=rule("phone", url))
        camera.people = [PORCH]
        with start_node(file) as node:
            wait_for(lambda: has_failed(node), "the refusal")

        camera.people = []
        with start_node(file) as node:
            wait_for(lambda: has_failed(node), "the next refusal")
            file.write_text(file.read_text().replace("mistyped", "partner"))
            node.reload()
            wait_for(lambda: node.node.sinks["notifications.phone"].delivered, "the delivery")

    assert [topic for topic, _ in service.taken] == ["owner", "partner"]
    (saved,) = tmp_path.rglob("notifications.json")
    assert json.loads(saved.read_text())["unsent"] == []


def test_a_backlog_arrives_as_one_summary(server):
    server.status = 503
    with closing(Sink("a", NotificationWriter("a", server.url), Outbox(OutboxLimits()))) as sink:
        sink.start()
        for number in range(40):
            fields = {"rule": "a", "node": "n", "event": "test", "title": "Door"}
            notification = Notification(**fields, time=local_time(number), message=f"m{number}")
            sink.outbox.put(notification.id, "", encode(notification))
        wait_for(lambda: sink.stats().retries > 1, "a failure after the last one was added")
        server.status = 200
        assert sink.flush(PATIENCE)

    (summary,) = server.records
    assert summary["earlier"] == 39
    assert summary["message"].startswith("m39\n39 earlier")


def test_the_command_sends_a_test_and_names_a_failure(tmp_path, mailbox):
    dead_url = f"ntfy://127.0.0.1:{free_port()}/hunter2"
    (tmp_path / "node.toml").write_text(rule("mail", mailbox.url) + rule("dead", dead_url))
    command = [sys.executable, "-m", "edgesdk", "notify"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (done.returncode, done.stdout, len(mailbox.mails)) == (7, "mail: sent\n", 1)
    assert "dead was not sent" in done.stderr
    assert "hunter2" not in done.stderr
