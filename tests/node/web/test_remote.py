"""[web] remote and [web] monitoring on a real node."""

import re
import socket
import ssl
from contextlib import ExitStack

import httpx
import pytest

import edgesdk
from edgesdk.config import parse_config
from edgesdk.errors import ConfigError, UsageError
from edgesdk.node.web.node_accounts import NodeAccounts
from edgesdk.node.web.tls import ensure_self_signed
from edgesdk.support.listen import free_port
from edgesdk.support.web.throttle import PER_ACCOUNT_AND_CLIENT
from tests.waiting import PATIENCE, wait_for

PASSWORD = "correct horse"
GUARDED = ["/", "/cameras", "/metrics", "/preview/door.jpg", "/cluster/activity", "/page.js"]
GUARDED += ["/past/timeline", "/login/../cameras", "/no-such-page"]


def settings(folder, web):
    return parse_config(f'node.state = "state"\n[web]\n{web}', directory=folder)


def client(url, certificate=None, **options):
    verify = True if certificate is None else ssl.create_default_context(cafile=certificate)
    return httpx.Client(base_url=url, verify=verify, timeout=PATIENCE, **options)


def invitation(in_process, name="anna"):
    code, out, _ = in_process("account", name, "--state", "state")
    assert code == 0
    url, secret = re.search(r"(\S+)/login#(\S+)", out).groups()
    return url, {"invitation": secret, "password": PASSWORD}


@pytest.fixture
def node(tmp_path):
    with edgesdk.start_node(settings(tmp_path, 'remote = "127.0.0.1:0"')) as running:
        yield running


@pytest.fixture
def visitor(node, tmp_path):
    with client(node.remote_url, tmp_path / "state/web.pem") as made:
        yield made


@pytest.mark.slow
def test_even_the_nodes_own_user_must_sign_in(visitor, tmp_path):
    assert {visitor.get(path).status_code for path in GUARDED} == {401}
    page = visitor.get("/events?camera=door", headers={"Accept": "text/html"})
    assert page.headers["location"] == "/login?next=%2Fevents%3Fcamera%3Ddoor"
    assert visitor.get("/login").status_code == 200
    token = (tmp_path / "state/web.token").read_text().strip()
    assert visitor.get("/cameras", headers={"Authorization": f"Bearer {token}"}).status_code == 200
    assert visitor.get(f"/cameras?token={token}").status_code == 401


@pytest.mark.slow
def test_an_account_from_its_link_to_its_removal(node, visitor, in_process):
    url, body = invitation(in_process)
    assert url == node.remote_url
    accepted = visitor.post("/api/invitation", json=body)
    assert {"Secure", "HttpOnly"} <= set(accepted.headers["set-cookie"].split("; "))
    assert visitor.get("/cameras").json()["account"] == "anna"
    assert visitor.post("/api/invitation", json=body).status_code == 403
    foreign = visitor.post("/past/query", json="", headers={"Origin": "https://other.invalid"})
    assert foreign.status_code == 403
    visitor.post("/api/logout")
    assert visitor.get("/cameras").status_code == 401
    assert visitor.post("/api/login", json={"name": "Anna", "password": PASSWORD}).is_success
    assert "no account 'ana'" in in_process("account", "ana", "--no-edit", "--state", "state")[2]
    assert in_process("account", "--state", "state")[1] == "anna\n"
    assert in_process("account", "anna", "--remove", "--state", "state")[0] == 0
    assert visitor.get("/cameras").status_code == 401


@pytest.mark.slow
def test_guessing_is_limited_whatever_address_the_client_claims(visitor):
    def guess(n):
        body, claim = {"name": "anna", "password": "wrong"}, {"X-Forwarded-For": f"10.0.0.{n}"}
        return visitor.post("/api/login", json=body, headers=claim).status_code

    assert [guess(n) for n in range(PER_ACCOUNT_AND_CLIENT + 1)][-2:] == [403, 429]


@pytest.mark.slow
def test_unfinished_handshakes_are_bounded(node, visitor):
    address = "127.0.0.1", httpx.URL(node.remote_url).port
    with ExitStack() as held:
        silent = [
            held.enter_context(socket.create_connection(address, PATIENCE)) for _ in range(50)
        ]
        assert silent[-1].recv(1) == b""

    def answers():
        try:
            return visitor.get("/login").is_success
        except httpx.TransportError:
            return False

    wait_for(answers, "the server accepts connections again")


@pytest.mark.slow
def test_a_reload_takes_a_renewed_certificate_and_survives_a_broken_one(tmp_path, caplog):
    own = tmp_path / "own.pem"
    first = ensure_self_signed(own, ["127.0.0.1"])
    assert ensure_self_signed(own, ["127.0.0.1"]) == first
    config = settings(tmp_path, 'remote = "127.0.0.1:0"\ncertificate = "own.pem"')
    with edgesdk.start_node(config) as node:
        own.unlink()
        ensure_self_signed(own, ["127.0.0.1"])
        node.reload()
        with client(node.remote_url, own) as renewed:
            own.write_text("not a certificate")
            node.reload()
            assert renewed.get("/login").status_code == 200
    assert "expected a PEM certificate" in caplog.text
    with pytest.raises(UsageError, match=r"own\.pem.*expected a PEM certificate"):
        edgesdk.start_node(config)


@pytest.mark.slow
def test_behind_a_proxy_only_its_name_is_served_and_sign_in_stays(tmp_path, in_process):
    remote = f'remote = "127.0.0.1:{free_port()}"\n'
    with edgesdk.start_node(settings(tmp_path, remote)) as node:
        node.reload(settings(tmp_path, f'{remote}behind = ["NVR.example"]'))
        with client(node.remote_url, headers={"Host": "nvr.example"}) as proxy:
            assert proxy.get("/cameras").status_code == 401
            assert proxy.get("/cameras", headers={"Host": "localhost"}).status_code == 401
            assert proxy.get("/login", headers={"Host": "other.example"}).status_code == 421
            url, body = invitation(in_process)
            assert url.lower() == "https://nvr.example"
            assert "Secure" in proxy.post("/api/invitation", json=body).headers["set-cookie"]


@pytest.mark.parametrize("host", ["nvr.example", "nvr.example:443", "nvr.example:4430"])
def test_a_proxy_on_another_port_works_once_behind_names_it(tmp_path, in_process, host):
    remote = f'remote = "127.0.0.1:{free_port()}"\n'
    page = {"Origin": "https://nvr.example:4430"}
    with edgesdk.start_node(settings(tmp_path, f'{remote}behind = ["nvr.example"]')) as node:
        with client(node.remote_url, headers={"Host": host}) as proxy:
            refusal = proxy.post("/api/logout", headers=page)
            assert refusal.is_success == host.endswith(":4430")
            assert refusal.is_success or f"the Host header is '{host}'" in refusal.text

        node.reload(settings(tmp_path, f'{remote}behind = ["nvr.example:4430"]'))
        with client(node.remote_url, headers={"Host": host}) as proxy:
            url, body = invitation(in_process)
            assert url == "https://nvr.example:4430"
            for origin in ("https://nvr.example", "https://nvr.example:8443", "null"):
                answer = proxy.post("/api/invitation", json=body, headers={"Origin": origin})
                assert answer.status_code == 403
            cookie = proxy.post("/api/invitation", json=body, headers=page).headers["set-cookie"]
            assert proxy.get("/cameras", headers={"Cookie": cookie.partition(";")[0]}).is_success


def test_the_monitoring_port_has_no_images_and_accepts_any_host(tmp_path):
    web = 'monitoring = "127.0.0.1:0"\n'
    with (
        edgesdk.start_node(settings(tmp_path, web)) as node,
        client(node.monitoring_url, headers={"Host": "10.42.0.7:9440"}) as probe,
    ):
        assert node.url is None
        assert all(probe.get(path).is_success for path in ("/healthz", "/readyz", "/metrics"))
        assert {probe.get(path).status_code for path in ("/", "/cameras", "/preview/a.jpg")} == {
            404
        }
        node.reload(settings(tmp_path, f"{web}require_token = true"))
        assert probe.get("/metrics").status_code == 401


@pytest.mark.parametrize(
    ("web", "words"),
    [
        ('listen = "0.0.0.0:8080"', 'remote = "0.0.0.0:8443"'),
        ('remote = "nvr:8443"', "an IP address of this machine"),
        ("remote = true", "0.0.0.0:8443"),
        ('behind = ["nvr"]', "needs web.remote"),
        ('remote = "[::]:8443"\nbehind = ["https://nvr"]', "without a scheme"),
        ('remote = "[::]:8443"\nkey = "key.pem"', "needs web.certificate"),
    ],
)
def test_wrong_settings_name_the_remedy(tmp_path, web, words):
    with pytest.raises(ConfigError, match=re.escape(words)):
        settings(tmp_path, web)


def test_accounts_need_a_node_and_a_known_format(tmp_path, in_process):
    code, _, errors = in_process("account", "anna", "--state", "state")
    assert (code, "start the node with remote" in errors) == (2, True)
    NodeAccounts(tmp_path)._database.read.execute("PRAGMA user_version = 3")
    assert "format version 3" in in_process("account", "--state", tmp_path)[2]
