"""Walks over every route of a node's web servers, for each kind of caller.

A new route fails until it is in the table. The folder above has the same for requests of peers.
"""

import re
import socket
import stat
import time
from contextlib import ExitStack

import httpx
import pytest

import edgesdk
from edgesdk.config import parse_config
from edgesdk.node.web.node_accounts import NodeAccounts
from edgesdk.support.listen import free_port
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

PASSWORD = "correct horse"
ROUTES = {
    "health": "GET /healthz, GET /readyz",
    "metrics": "GET /metrics",
    "sign-in": "GET /login, GET /login.js, GET /page.css",
    "session": "POST /api/login, POST /api/invitation, POST /api/logout, POST /api/session",
    "view": """GET /cameras, GET /pool, GET /previews, GET /preview/{name}.{kind},
        GET /cameras/{camera}/watch, GET /cluster/activity, GET /cluster/cameras,
        GET /cluster/{node}/{camera}/diagnosis, POST /cluster/{node}/{camera}/diagnosis,
        GET /past/timeline, GET /past/{camera}/{at:int}.jpg, GET /past/{camera}/{at:int}.json,
        POST /past/why, GET /past/verdicts.zip, POST /past/query, POST /past/query.csv,
        GET /past/learning, GET /past/events, GET /past/search, GET /past/events.csv,
        GET /past/{camera}/thumbnails/{at:int}.jpg, POST /past/clips,
        GET /past/{camera}/clips/{clip}.mp4, GET /past/{camera}/boxes, GET /past/counts,
        GET /past/counts.csv, GET /past/places, GET /past/{camera}/step,
        POST /cameras/{camera}/paths, GET /past/{camera}/heat, GET /tallies,
        GET /tallies/{tally}.csv, POST /tallies/{tally}/comparison""",
    "annotate": "POST /past/verdicts",
    "edit": """PUT /cameras/{camera}/watch, POST /past/marks, POST /past/learning,
        POST /past/places, PUT /tallies/{tally}, DELETE /tallies/{tally}""",
}
KIND_OF = {route.strip(): kind for kind, text in ROUTES.items() for route in text.split(",")}
EVERYTHING = set(ROUTES)
ADMITTED = {
    ("listen", "own user"): EVERYTHING,
    ("listen", "token"): EVERYTHING,
    ("listen", "other user"): {"health", "metrics"},
    ("listen", "proxy"): {"health"},
    ("monitoring", "other user"): {"health", "metrics"},
    ("remote", "own user"): {"sign-in", "session"},
    ("remote", "removed account"): {"sign-in", "session"},
    ("remote", "reset account"): {"sign-in", "session"},
    ("remote", "token"): EVERYTHING - {"edit"},
    ("remote", "viewer"): EVERYTHING - {"edit", "annotate"},
    ("remote", "editor"): EVERYTHING,
}


class Site:
    def __init__(self, folder, stack):
        self.state = folder / "state"
        self.state.mkdir(mode=0o755)
        port = free_port(3)
        self.urls = {
            key: f"http://127.0.0.1:{port + index}"
            for index, key in enumerate(("listen", "monitoring", "remote"))
        }
        web = "\n".join(f'{key} = "{url[7:]}"' for key, url in self.urls.items())
        text = f"""node.state = "state"
            history.path = "history"
            results.out = "results.jsonl"
            cameras.door.uri = "synthetic:?width=64&height=64&fps=5"
            apps.motion.app = "edgesdk.programs:motion_estimation"
            [web]\nbehind = ["localhost"]\n{web}"""
        self.routes = []
        with pytest.MonkeyPatch.context() as patch:
            for module in "app", "monitoring", "remote":
                self.spy_on_routes(patch, f"edgesdk.node.web.{module}")
            stack.enter_context(edgesdk.start_node(parse_config(text, directory=folder)))
        self.accounts = NodeAccounts(self.state)

    def spy_on_routes(self, patch, module):
        from edgesdk.node.web.routing import application

        def spy(routes, guards):
            self.routes.append((module.rpartition(".")[2], routes))
            return application(routes, guards)

        patch.setattr(f"{module}.application", spy)

    def client(self, server, caller):
        headers = {"Origin": "https://localhost" if server == "remote" else "http://localhost"}
        headers["Host"] = "localhost"
        if caller == "token":
            headers["Authorization"] = f"Bearer {(self.state / 'web.token').read_text().strip()}"
        elif caller == "proxy":
            headers["X-Forwarded-For"] = "192.0.2.1"
        elif "user" not in caller:
            name = caller.split()[0]
            session = self.accounts.accept(self.accounts.add(name), PASSWORD)
            headers["Cookie"] = f"edgesdk-remote-443={session}"
            self.accounts.allow_edits(name, caller != "viewer")
            if caller == "removed account":
                self.accounts.remove(name)
            elif caller == "reset account":
                self.accounts.add(name)
        return httpx.Client(base_url=self.urls[server], headers=headers, timeout=PATIENCE)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("site"), stack)


def become_another_user(monkeypatch):
    monkeypatch.setattr("edgesdk.node.web.access.user_of_connection", lambda *ends: 54321)


@pytest.mark.parametrize(("server", "caller"), ADMITTED)
def test_each_route_admits_only_its_callers(site, server, caller, monkeypatch):
    if caller == "other user":
        become_another_user(monkeypatch)
    routes = dict(site.routes)["app" if server == "listen" else server]
    with site.client(server, caller) as client:
        for route in routes:
            (method,) = route.methods - {"HEAD"}
            name = f"{method} {route.path}"
            kind = KIND_OF.get(name) or {"page": "view"}.get(route.name)
            assert kind, f"decide who may use {name}"
            if kind != "session":  # open to all, and a sign-out would end this walk
                answer = client.request(method, re.sub(r"\{.*?\}", "1", route.path), json={})
                is_admitted = answer.status_code not in (401, 403)
                assert is_admitted == (kind in ADMITTED[server, caller]), name


def test_other_users_get_no_measurements(site, monkeypatch):
    def has_measurements(server, caller):
        with site.client(server, caller) as client:
            return "edgesdk_output{" in client.get("/metrics").raise_for_status().text

    wait_for(lambda: has_measurements("listen", "own user"))
    become_another_user(monkeypatch)
    assert not has_measurements("listen", "other user")
    assert has_measurements("listen", "token")
    assert has_measurements("monitoring", "other user")
    paths = [site.state, site.state.with_name("history"), site.state.with_name("results.jsonl")]
    for path in paths:
        if path.stat().st_mode & stat.S_IRWXO:  # as the owner has made the state folder
            assert path.is_relative_to(site.state), path
            assert path.is_dir(), path
            paths += path.iterdir()


def test_a_proxy_that_adds_no_header_is_not_the_own_user(site):
    address = httpx.URL(site.urls["listen"])
    with socket.create_connection((address.host, address.port)) as connection:
        connection.sendall(b"GET /cameras HTTP/1.0\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n")
        assert b" 401 " in connection.makefile("rb").readline()


@pytest.mark.parametrize("end", [NodeAccounts.remove, NodeAccounts.add])
def test_an_open_stream_ends_with_its_session(site, end):
    with site.client("remote", "editor") as client:
        with client.stream("GET", "/preview/door.mjpg") as stream:
            chunks = stream.iter_bytes()
            assert b"image/jpeg" in next(chunks)
            end(site.accounts, "editor")
            deadline_s = time.monotonic() + PATIENCE
            for _ in chunks:
                assert time.monotonic() < deadline_s, "the stream goes on"
        credentials = {"name": "editor", "password": PASSWORD}
        assert client.post("/api/login", json=credentials).status_code == 403
