"""Proxy settings as shells, desktops and container hosts write them."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from edgesdk.support.web.proxies import ProxyChoosingTransport, proxy_for
from tests.waiting import PATIENCE


@pytest.fixture(autouse=True)
def no_settings_of_the_machine(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("host", "is_direct"),
    [
        ("[fd00::7]", True),
        ("[::1]:8443", True),
        ("10.1.2.3", True),
        ("models.office.invalid", True),
        ("nas:8443", True),
        ("nas", False),
        ("post-office.invalid", False),
        ("[2001:db8::1]", False),
    ],
)
def test_exceptions_cover_ranges_domains_and_ports(monkeypatch, host, is_direct):
    monkeypatch.setenv("HTTPS_PROXY", "proxy:3128")
    monkeypatch.setenv("NO_PROXY", "fd00::/8, [::1],10.0.0.0/8,*.Office.invalid,nas:8443,<local>,")
    assert (proxy_for(f"https://{host}/model") is None) == is_direct


def test_an_unusable_setting_matters_only_where_it_applies(monkeypatch):
    monkeypatch.setenv("https_proxy", "http://proxy:3128")
    monkeypatch.setenv("ALL_PROXY", "socks4://me:s3cret@proxy:1080")
    assert proxy_for("https://models.invalid").url == "http://proxy:3128"
    with pytest.raises(httpx.ProxyError, match="ALL_PROXY is not usable") as raised:
        proxy_for("http://models.invalid")
    assert "s3cret" not in str(raised.value)


def get_through_mock_proxy(monkeypatch, scheme, replies):
    def answer(listener):
        with listener.accept()[0] as connection:
            for reply in replies:
                connection.recv(4096)
                connection.sendall(reply)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as threads:
        listener.settimeout(PATIENCE)
        monkeypatch.setenv("ALL_PROXY", f"{scheme}://127.0.0.1:{listener.getsockname()[1]}/")
        threads.submit(answer, listener)
        with httpx.Client(transport=ProxyChoosingTransport(), timeout=PATIENCE) as client:
            return client.get("http://models.invalid/model")


@pytest.mark.parametrize("scheme", ["socks", "socks5", "socks5h"])
def test_a_socks_proxy_carries_a_request(monkeypatch, scheme):
    # RFC 1928: no authentication is required, and the connection has succeeded.
    handshake = [b"\x05\x00", b"\x05\x00\x00\x01" + bytes(6)]
    response = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nmodel"
    assert get_through_mock_proxy(monkeypatch, scheme, [*handshake, response]).text == "model"


def test_another_server_on_the_socks_port_is_a_proxy_error(monkeypatch):
    with pytest.raises(httpx.ProxyError):
        get_through_mock_proxy(monkeypatch, "socks5", [b"HTTP/1.1 400 Bad Request\r\n\r\n"])
