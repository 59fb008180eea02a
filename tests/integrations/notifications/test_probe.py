"""An alarm outlasts an outage that looks like silence, and no probe adds a copy of it."""

import http.server
import socket
import struct
import threading
from contextlib import closing, suppress

import pytest

from edgesdk.integrations.notifications import apprise_service, probe
from edgesdk.integrations.notifications.backlog_file import BacklogFile
from edgesdk.sinks import webhook
from edgesdk.support.background import advance_loop_time
from tests.integrations.notifications.test_delivery import MockService, Rule
from tests.waiting import PATIENCE

pytestmark = pytest.mark.slow

URLS = ["http://{}/app/ring", "json://{}/app/ring", "ntfy://{}/owner?mode=private"]


class MockGateway(http.server.BaseHTTPRequestHandler):
    """Behaves as the server's *state* says, and records every request with that state."""

    def handle(self):
        if self.server.state == "reset":
            self.request.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.request.close()
        elif self.server.state != "close":
            with suppress(OSError):
                super().handle()

    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.taken.append((self.command, self.path, self.server.state))
        if self.server.state == "hang":
            self.server.released.wait(PATIENCE)
        if isinstance(self.server.state, int):
            self.wfile.write(b"HTTP/1.0 %d -\r\n\r\n{}" % self.server.state)

    do_OPTIONS = do_POST


@pytest.fixture
def gateway():
    with closing(MockService()) as server:
        server.RequestHandlerClass = MockGateway
        server.released = threading.Event()
        yield server
        server.released.set()


def retry_after(rule, *pauses_s):
    for pause_s in pauses_s:
        advance_loop_time(pause_s)
        rule.retry()


def restarted(rule, url, folder):
    BacklogFile(folder).save(rule.writer.unsent(rule.waiting), rule.writer.outages())
    rule.writer.close()
    saved = BacklogFile(folder)
    successor = Rule(url, restored=saved.unsent, outages=saved.outages)
    successor.waiting = rule.waiting
    return successor


def assert_arrives_at_once(rule, gateway):
    gateway.state = 200
    with closing(rule.writer):
        rule.retry()
    assert [(method, state) for method, _, state in gateway.taken].count(("POST", 200)) == 1
    assert (rule.waiting, rule.refusals, rule.writer.outages()) == ([], [], {})


@pytest.mark.parametrize("url", URLS)
@pytest.mark.parametrize("state", ["close", "reset", 502, 504])
@pytest.mark.parametrize("pauses_s", [(10, 15), (60, 900, 900)], ids=["brief", "long"])
def test_an_alarm_outlasts_an_outage_and_restarts(
    gateway, url, state, pauses_s, tmp_path, monkeypatch
):
    gateway.state = state
    rule = Rule(url.format(gateway.address))
    rule.notify("alarm")
    for _ in range(2):
        retry_after(rule, *pauses_s)
        rule = restarted(rule, url.format(gateway.address), tmp_path)
    # A reset that overtakes connect() is a refusal, so the first silence may come at any attempt.
    # After this restart, it counts as an outage either way.
    rule.retry()
    rule = restarted(rule, url.format(gateway.address), tmp_path)

    monkeypatch.setattr(probe, "_HOLD_S", 0.01)
    assert_arrives_at_once(rule, gateway)
    probed = {path for method, path, _ in gateway.taken if method != "POST"}
    assert probed <= {"/app/edgesdk-probe" if "/app/" in url else "/edgesdk-probe"}


def test_a_new_url_does_not_wait_for_the_former_one(gateway, tmp_path):
    gateway.state = "close"
    rule = Rule(f"http://{gateway.address}/ring")
    rule.notify("alarm")
    with closing(MockService()) as other:
        rule = restarted(rule, f"http://{other.address}/ring", tmp_path)
        with closing(rule.writer):
            rule.retry()
        assert len(other.taken) == 1


@pytest.mark.parametrize("url", URLS[:2])
def test_a_device_that_acts_on_any_request_gets_three(gateway, url, monkeypatch):
    monkeypatch.setattr(probe, "_HOLD_S", 0.01)
    gateway.state = "mute"
    rule = Rule(url.format(gateway.address))
    with closing(rule.writer):
        rule.notify("alarm")
        retry_after(rule, 0, 10, 10, 900, 900)
    assert (len(gateway.taken), rule.waiting) == (3, [])


@pytest.mark.parametrize("url", URLS[:2])
@pytest.mark.parametrize("ending", [504, "mute"])
def test_a_timeout_is_a_slow_proxy_or_a_device_that_hangs(gateway, url, ending, monkeypatch):
    gateway.state = "hang"
    with monkeypatch.context() as impatient:
        for module in (webhook, apprise_service, probe):
            impatient.setattr(module, "_ANSWER_S", 0.5)
        rule = Rule(url.format(gateway.address))
        rule.notify("alarm")
        retry_after(rule, 0, 60)

    gateway.state = ending
    gateway.released.set()
    rule.writer._probe._slow_request.result(PATIENCE)
    retry_after(rule, 900, 900)
    if ending == 504:
        assert_arrives_at_once(rule, gateway)
    else:
        rule.writer.close()
        assert (len(gateway.taken), rule.waiting) == (3, [])


@pytest.mark.parametrize(("state", "status"), [("mute", None), (504, None), (504, 502)])
def test_a_server_that_refuses_probes_delays_no_attempt(gateway, state, status, monkeypatch):
    monkeypatch.setattr(probe, "_MIN_IDLE_TIMEOUT_S", 0.0)
    monkeypatch.setattr(MockGateway, "timeout", 0.2)
    monkeypatch.setattr(MockGateway, "do_OPTIONS", lambda it: status and it.send_error(status))
    gateway.state = state
    rule = Rule(URLS[0].format(gateway.address))
    rule.notify("alarm")
    retry_after(rule, 10)
    advance_loop_time(900)
    assert len(gateway.taken) == 2
    assert_arrives_at_once(rule, gateway)


def test_a_brief_hang_does_not_cost_the_second_attempt(gateway, monkeypatch):
    gateway.state = "hang"
    with monkeypatch.context() as impatient:
        for module in (webhook, probe):
            impatient.setattr(module, "_ANSWER_S", 0.5)
        rule = Rule(URLS[0].format(gateway.address))
        rule.notify("alarm")
        rule.retry()
    advance_loop_time(10)
    assert_arrives_at_once(rule, gateway)
