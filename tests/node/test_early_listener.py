"""A web server that holds its port from the start on, and is loaded later."""

import socket

import httpx
import pytest

import edgesdk
from edgesdk.config import Config, NodeConfig, WebConfig
from edgesdk.errors import UsageError
from edgesdk.node import early_listener
from edgesdk.node.web_listeners import WebListeners
from edgesdk.support.listen import free_port
from tests.waiting import PATIENCE, wait_for


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(WebListeners, "_may_start_later", lambda self: True)
    monkeypatch.setattr(early_listener, "_MAX_DELAY_MS", None)

    def start_on(port):
        web = WebConfig(listen=f"127.0.0.1:{port}")
        return edgesdk.start_node(Config(node=NodeConfig(state=str(tmp_path)), web=web))

    return start_on


@pytest.mark.parametrize("reloads", [False, True])
def test_the_first_request_is_answered(start, reloads):
    with start(0) as node:
        url = node.url
        assert not node._services.web._running
        if reloads:
            node.reload()
        assert httpx.get(f"{url}/healthz", timeout=PATIENCE, trust_env=False).status_code == 200
        assert node.url == url


def test_the_server_also_starts_without_a_request(start, monkeypatch):
    monkeypatch.setattr(early_listener, "_MAX_DELAY_MS", 1)
    with start(0) as node:
        assert "listen" in wait_for(lambda: node._services.web._running)


def test_the_port_is_claimed_at_the_start_and_freed_at_the_end(start):
    port = free_port()
    start(port).close()
    with (
        socket.create_server(("127.0.0.1", port)),
        pytest.raises(UsageError, match="cannot listen"),
    ):
        start(port)
