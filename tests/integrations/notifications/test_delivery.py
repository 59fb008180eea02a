"""Each recipient gets a notification once, with its image, whatever the others do."""

import http.server
import json
import logging
import socket
import threading
import time
from contextlib import ExitStack, closing, suppress

import pytest
import requests

from edgesdk.integrations.notifications import apprise_service, probe, relay
from edgesdk.integrations.notifications.backlog_file import BacklogFile
from edgesdk.integrations.notifications.delivery import NotificationWriter
from edgesdk.integrations.notifications.message import Notification, local_time
from edgesdk.sinks import webhook
from edgesdk.sinks.outbox import OutboxEntry
from edgesdk.support.background import advance_loop_time
from edgesdk.support.records import encode
from edgesdk.support.redaction import redact

pytestmark = pytest.mark.slow

JPEG = b"\xff\xd8\xff mock image"
MATRIX_REPLY = {
    "access_token": "t",
    "user_id": "@u:h",
    "room_id": "!r:h",
    "content_uri": "mxc://h/1",
}


class MockService(http.server.ThreadingHTTPServer):
    """Answers as ntfy and Matrix do. *status* takes a request's topic and body, and returns the
    HTTP status, None to leave it unanswered, or 0 to hang up. *taken* has the accepted ones."""

    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.status = lambda topic, body: 200
        self.taken = []
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def messages(self, topic):
        return [json.loads(body)["message"] for name, body in self.taken if name == topic]

    def close(self):
        self.shutdown()
        self.server_close()


class _Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        topic = self.path[1:].partition("?")[0] or json.loads(body)["topic"]
        status = self.server.status(topic, body)
        if status in (200, None):
            self.server.taken.append((topic, body))
        with suppress(OSError):
            if status is None:
                self.rfile.read(1)  # until the client gives up
                return
            if status == 0:
                return
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(MATRIX_REPLY | {"joined_rooms": ["!r:h"]}).encode())

    do_PUT = do_GET = do_POST

    def log_message(self, *_):
        pass


class Rule:
    """Keeps the entries that its writer has not finished, as a sink does."""

    def __init__(self, url, **options):
        self.writer = NotificationWriter("phone", url, **options)
        self.waiting = []
        self.refusals = []
        self.error = ""
        self._count = 0

    def notify(self, message, jpeg=None):
        fields = {"rule": "phone", "node": "n", "event": "test", "title": "Door", "jpeg": jpeg}
        notification = Notification(**fields, time=local_time(0), message=message)
        self._count += 1
        self.waiting.append(OutboxEntry(self._count, notification.id, "", encode(notification)))
        self.retry()

    def retry(self, times=1):
        for _ in range(times):
            if self.waiting:
                report = self.writer.deliver(self.waiting)
                ended = {*report.done, *report.refused}
                self.waiting = [entry for entry in self.waiting if entry.sequence not in ended]
                self.refusals += report.refused.values()
                self.error = redact(str(report.away or ""), self.writer.secrets)

    def retry_for(self, seconds):
        for _ in range(seconds // 10):
            advance_loop_time(10)
            self.retry()


@pytest.fixture
def service(monkeypatch):
    monkeypatch.setattr(probe, "_HOLD_S", 0.01)
    with closing(MockService()) as made:
        yield made


@pytest.fixture
def rule_for(service):
    with ExitStack() as stack:

        def make(url, **options):
            rule = Rule(url.format(service.address), **options)
            stack.callback(rule.writer.close)
            return rule

        yield make


@pytest.mark.parametrize("fails_alike", [False, True])
def test_the_logout_of_a_collected_service_does_not_change_the_reason_of_a_failure(
    service, rule_for, monkeypatch, fails_alike
):
    service.status = lambda topic, body: 403
    undisturbed = rule_for("ntfy://{}/owner?mode=private")
    undisturbed.notify("refused")
    assert "403" in undisturbed.error
    # The error hides the topic, which the plugin's own warning names.
    own_warning = undisturbed.error.replace("***", "owner")

    class MockMatrixPlugin:
        def __del__(self):
            warning = own_warning if fails_alike else "Matrix: Read timed out"
            logging.getLogger("apprise").warning(warning)

    def send_during_a_collection(*arguments, **options):
        MockMatrixPlugin()
        return send(*arguments, **options)

    send = requests.Session.send
    monkeypatch.setattr(requests.Session, "send", send_during_a_collection)
    rule = rule_for("ntfy://{}/owner?mode=private")
    rule.notify("refused")
    assert rule.error == undisturbed.error
    assert len(rule.waiting) == 1


def test_a_refusing_recipient_is_named_and_catches_up_without_troubling_another(service, rule_for):
    service.status = lambda topic, body: 403 if topic == "blocked" else 200
    rule = rule_for("ntfy://{}/owner/blocked?mode=private")
    for number in range(7):
        rule.notify(f"m{number}")
        rule.retry(3)
    assert service.messages("owner") == [f"m{number}" for number in range(7)]
    assert rule.error.startswith("recipient 2 of 2: ")
    assert "blocked" not in rule.error
    assert not rule.refusals

    service.status = lambda topic, body: 200
    rule.retry()
    (summary,) = service.messages("blocked")
    assert summary.startswith("m6\n6 earlier")
    assert (len(service.messages("owner")), rule.waiting) == (7, [])


def test_a_service_that_is_down_gets_one_summary_later(service, rule_for):
    service.status = lambda topic, body: 503
    rule = rule_for("ntfy://{}/owner/other?mode=private")
    for number in range(8):
        rule.notify(f"m{number}")
    service.status = lambda topic, body: 200
    rule.retry()
    (summary,) = service.messages("owner")
    assert summary.startswith("m7\n7 earlier")


def test_an_answer_may_take_longer_than_apprise_allows(service, rule_for, monkeypatch):
    monkeypatch.setattr("apprise.url.URLBase.socket_read_timeout", 0.05)
    service.status = lambda topic, body: time.sleep(0.2) or 200
    rule = rule_for("ntfy://{}/owner?mode=private")
    rule.notify("slow")
    assert (service.messages("owner"), rule.waiting) == (["slow"], [])


@pytest.mark.parametrize("url", ["ntfy://{}/owner?mode=private", "http://{}/owner"])
def test_a_request_without_an_answer_is_not_repeated_at_once(service, rule_for, url, monkeypatch):
    monkeypatch.setattr(apprise_service, "_ANSWER_S", 0.5)
    monkeypatch.setattr(webhook, "_ANSWER_S", 0.5)
    service.status = lambda topic, body: None
    rule = rule_for(url)
    rule.notify("silent", JPEG)
    rule.retry(5)
    assert len(service.taken) <= 2
    assert (len(rule.waiting), rule.writer.is_down) == (1, False)


@pytest.mark.parametrize("url", ["ntfy://{}/owner?mode=private", "http://{}/owner"])
def test_a_long_outage_without_answers_ends_in_one_summary(service, rule_for, url):
    attempts = []
    service.status = lambda topic, body: attempts.append(body) or 0
    rule = rule_for(url)
    for number in range(8):
        rule.notify(f"m{number}")
        rule.retry_for(50)
    assert len(attempts) <= 2 * 8

    service.status = lambda topic, body: 200
    rule.retry_for(900)
    ((_, summary),) = service.taken
    assert b"7 earlier" in summary
    assert (rule.waiting, rule.refusals) == ([], [])


@pytest.mark.parametrize("url", ["ntfy://{}/owner?mode=private", "http://{}/owner"])
@pytest.mark.parametrize("jpeg", [None, JPEG], ids=["text", "image"])
@pytest.mark.parametrize("pause_s", [0, 20, 100])
def test_an_unanswered_message_is_sent_three_times(service, rule_for, url, jpeg, pause_s, caplog):
    attempts = []
    service.status = lambda topic, body: attempts.append(body) or 0
    rule = rule_for(url)
    rule.notify("first", jpeg)
    rule.retry_for(pause_s)
    rule.notify("other", jpeg)
    rule.retry_for(1000)
    assert len(attempts) <= 6
    if jpeg is None or url.startswith("http"):  # ntfy takes the text of an image in its URL
        assert sum(b"first" in body for body in attempts) == 3
        assert sum(b"other" in body for body in attempts) == 3
    assert "notifications.phone: giving up" in caplog.text

    service.status = lambda topic, body: 200
    rule.notify("later")
    assert (len(service.taken), rule.waiting) == (1, [])


def test_a_message_that_cannot_have_arrived_keeps_its_last_attempt(service, rule_for):
    service.status = lambda topic, body: 0
    rule = rule_for("http://{}/owner")
    rule.notify("alarm")
    rule.retry_for(10)
    service.status = lambda topic, body: 503
    advance_loop_time(900)
    rule.retry_for(300)
    service.status = lambda topic, body: 200
    rule.retry()
    assert (len(service.taken), rule.refusals) == (1, [])


@pytest.mark.parametrize(
    "url", ["ntfys://127.0.0.1:{}/a?mode=private&cto=0.05&rto=0.05", "https://127.0.0.1:{}/a"]
)
def test_a_hanging_tls_handshake_uses_no_attempt(rule_for, url, monkeypatch):
    monkeypatch.setattr(webhook, "_CONNECT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        rule = rule_for(url.format(listener.getsockname()[1]))
        rule.notify("alarm")
    assert [one.unanswered for one in rule.writer.unsent(rule.waiting)] == [0]


@pytest.mark.parametrize(
    ("replies", "unanswered"), [((), 0), ((220,), 0), ((220, 250, 250, 250, 354), 1)]
)
def test_a_mail_uses_an_attempt_only_once_it_is_sent(rule_for, replies, unanswered):
    def reply_and_hang_up():
        connection, _ = listener.accept()
        with connection:
            for code in replies:
                connection.sendall(b"%d mock\r\n" % code)
                connection.recv(65536)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=reply_and_hang_up, daemon=True).start()
        port = listener.getsockname()[1]
        rule = rule_for(f"mailto://127.0.0.1:{port}?from=a@example.com&to=b@example.com")
        rule.notify("alarm")
    assert [one.unanswered for one in rule.writer.unsent(rule.waiting)] == [unanswered]


@pytest.mark.parametrize("outage_s", [30, 2000])
def test_a_silent_service_does_not_cost_another_its_message(service, rule_for, outage_s):
    asked = []
    statuses = {"bell": 0, "owner": 503}
    service.status = lambda topic, body: asked.append(topic) or statuses[topic]
    rule = rule_for("json://{0}/bell, ntfy://{0}/owner?mode=private")
    rule.notify("alarm")
    for _ in range(4):
        advance_loop_time(outage_s / 4)
        rule.retry()

    statuses["owner"] = 200
    rule.retry()
    assert service.messages("owner") == ["alarm"]

    rule.retry_for(1000)
    assert (asked.count("bell"), len(service.taken), rule.waiting) == (3, 1, [])


@pytest.mark.parametrize("last_status", [200, 0])
def test_a_service_beside_a_silent_one_keeps_the_last_attempt(service, rule_for, last_status):
    statuses = {"bell": 0, "owner": 0}
    asked = []
    service.status = lambda topic, body: asked.append((topic, statuses[topic])) or statuses[topic]
    rule = rule_for("json://{0}/bell, ntfy://{0}/owner?mode=private")
    rule.notify("alarm")
    for status in (503, 503, 0, last_status):
        statuses["owner"] = status
        rule.retry_for(10)
    rule.retry_for(1000)

    assert service.messages("owner") == (["alarm"] if last_status else [])
    assert asked.count(("bell", 0)) == 3
    assert asked.count(("owner", 0)) == (2 if last_status else 3)


@pytest.mark.parametrize("url", ["ntfy://{}/owner?mode=private", "http://{}/owner"])
@pytest.mark.parametrize("status", [0, 504])
@pytest.mark.parametrize("has_successor", [False, True])
def test_the_last_attempt_outlasts_an_outage(service, rule_for, url, status, has_successor):
    service.status = lambda topic, body: status
    rule = rule_for(url)
    rule.notify("alarm")
    rule.retry_for(600)

    service.status = lambda topic, body: 200
    if has_successor:
        rule.notify("later")
    rule.retry_for(10 if has_successor else 400)
    assert sum(b"alarm" in body for _, body in service.taken) == 1
    assert (rule.waiting, rule.refusals) == ([], [])


def test_silent_peers_use_up_all_attempts_but_the_last(service, rule_for, monkeypatch):
    asked = []
    monkeypatch.setattr(relay, "nodes_of_rule", lambda node, rule: {"a", "b", "c", "d"})
    peers = relay.Relay(None, lambda peer, body: asked.append(body) or "unanswered")
    service.status = lambda topic, body: 503
    rule = rule_for("http://{}/owner", relay=peers.send)
    for message in ("first", "other"):
        rule.notify(message)
        rule.retry_for(100)
    assert [sum(word in body for body in asked) for word in (b"first", b"other")] == [2, 2]

    service.status = lambda topic, body: 200
    rule.retry()
    assert (len(service.taken), rule.waiting, rule.refusals) == (1, [], [])


def test_attempts_count_across_restarts_even_if_they_are_interrupted(service, rule_for, tmp_path):
    def restart(waiting):
        def save():
            BacklogFile(tmp_path).save(rule.writer.unsent(waiting))

        rule = rule_for("http://{}/owner", restored=BacklogFile(tmp_path).unsent, save=save)
        rule.waiting = waiting
        rule.retry()  # nothing is saved after the attempt, as when the node is killed
        return rule.waiting

    attempts = []
    service.status = lambda topic, body: attempts.append(body) or 0
    first = rule_for("http://{}/owner")
    first.notify("alarm")
    BacklogFile(tmp_path).save(first.writer.unsent(first.waiting))
    for _ in range(4):
        waiting = restart(first.waiting)
    assert (len(attempts), waiting) == (3, [])


def test_a_file_without_counts_of_attempts_loads(tmp_path):
    notification = {"rule": "r", "node": "n", "event": "test", "title": "t", "message": "m"}
    notification["time"] = "2025-01-01T00:00:00Z"
    document = {"schema": 1, "unsent": [[notification, ["receipt"]]]}
    (tmp_path / "notifications.json").write_text(json.dumps(document))
    ((loaded, receipts, unanswered),) = BacklogFile(tmp_path).unsent
    assert (loaded.message, receipts, unanswered) == ("m", {"receipt"}, 0)


def test_a_recipient_catches_up_while_another_keeps_refusing(service, rule_for):
    refusing = {"blocked"}
    service.status = lambda topic, body: 403 if topic in refusing else 200
    rule = rule_for("ntfy://{}/owner/other/blocked?mode=private")
    rule.notify("m0")
    refusing.add("other")
    rule.notify("m1")
    refusing.remove("other")
    rule.retry(3)
    assert service.messages("owner") == service.messages("other") == ["m0", "m1"]


@pytest.mark.parametrize("url", ["form://{}/x", "matrix://u:p@{}/!r:h?discovery=no&e2ee=no"])
def test_a_service_that_opens_the_image_by_its_path_gets_it(service, rule_for, url):
    rule = rule_for(url)
    rule.notify("with an image", JPEG)
    assert any(JPEG in body for _, body in service.taken)
    assert (rule.waiting, rule.writer.warning) == ([], "")


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("ntfy://{}/owner?mode=private", "413"),
        ("http://{}/owner", "413"),
        ("gotify://{}/hunter2", "takes no attachments"),
    ],
)
def test_a_dropped_image_is_reported(service, rule_for, url, reason, caplog):
    service.status = lambda topic, body: 413 if JPEG in body or b"/9j/" in body else 200
    rule = rule_for(url)
    rule.notify("with an image", JPEG)
    assert (len(service.taken), rule.waiting) == (1, [])
    assert rule.writer.warning.startswith("notifications.phone was sent without its image")
    assert reason in rule.writer.warning
    assert rule.writer.warning in caplog.text
