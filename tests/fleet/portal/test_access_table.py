"""Every route of the portal against every role and tag. A route without a row here fails."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import pytest

from edgesdk.fleet.portal.accounts import ROLES, Accounts
from edgesdk.fleet.portal.api import ROUTES, Portal, Route
from edgesdk.fleet.portal.app import make_portal_app
from edgesdk.fleet.portal.cameras.store import Cameras
from edgesdk.fleet.portal.database import Database
from edgesdk.fleet.portal.jobs.supervisor import Jobs
from edgesdk.fleet.portal.lists.reader import read_camera_list
from edgesdk.fleet.portal.programs import Programs
from edgesdk.support.web.server import HttpServer

LIST = "id,name,url,tags\n1,Playground,http://camera.invalid/1.jpg,school\n"
JOB = {"program": "image_archival", "cameras": [1], "fps": 0.01, "seconds": 10, "trial": True}
SPARE = 2
"""The id of the account that the admin's requests change."""


@dataclass(frozen=True)
class Rule:
    """role: the least one; "" for anybody. hidden: 404 for an account without the tag "school".
    owned: 403 for all but the owner and admins."""

    role: str
    url: str = ""
    body: Any = None
    hidden: bool = False
    owned: bool = False
    status: int = 200


RULES = {
    "GET /login": Rule(""),
    "GET /readyz": Rule(""),
    "GET /page/{name}": Rule("", "/page/common.js"),
    "GET /page/vendor/{name}": Rule("", "/page/vendor/leaflet.css"),
    "GET /shared/{name}": Rule("", "/shared/polling.js"),
    "POST /api/login": Rule("", status=400),
    "POST /api/invitation": Rule("", status=400),
    "POST /api/logout": Rule(""),
    "GET /": Rule("viewer"),
    "GET /jobs": Rule("viewer"),
    "GET /jobs/{id:int}": Rule("viewer"),
    "GET /settings": Rule("viewer"),
    "GET /api/portal": Rule("viewer"),
    "GET /api/points": Rule("viewer"),
    "GET /api/matches": Rule("viewer"),
    "GET /api/cameras": Rule("viewer"),
    "GET /api/cameras/{id:int}/snapshot.jpg": Rule("viewer", hidden=True),
    "POST /api/cameras/{id:int}": Rule("admin", body={"place": "Oslo"}),
    "POST /api/imports": Rule("author", "/api/imports?source=theirs", LIST, owned=True),
    "DELETE /api/cameras/{id:int}": Rule("admin", "/api/cameras/9", status=404),
    "DELETE /api/cameras": Rule("admin", body={"cameras": [9]}),
    "POST /api/tags": Rule("admin", body={"are_separate": True}),
    "POST /api/tiles": Rule("admin", body={"url": ""}),
    # 409: the owner's job is using the list's camera.
    "DELETE /api/imports": Rule("author", "/api/imports?source=theirs", owned=True, status=409),
    "POST /api/programs": Rule("author", "/api/programs?name=script", "pass", owned=True),
    "DELETE /api/programs": Rule("author", "/api/programs?name=script", owned=True, status=409),
    "POST /api/estimates": Rule("runner", body=JOB, hidden=True),
    "GET /api/jobs": Rule("viewer"),
    "POST /api/jobs": Rule("runner", body=JOB, hidden=True),
    "GET /api/jobs/{id:int}": Rule("viewer", hidden=True),
    "POST /api/jobs/{id:int}/stop": Rule("runner", hidden=True, owned=True),
    "DELETE /api/jobs/{id:int}": Rule("runner", hidden=True, owned=True),
    "GET /api/jobs/{id:int}/results.csv": Rule("viewer", hidden=True),
    "GET /api/jobs/{id:int}/results.jsonl": Rule("viewer", hidden=True),
    "GET /api/jobs/{id:int}/pictures.zip": Rule("viewer", hidden=True),
    "GET /api/jobs/{id:int}/newest/{camera:int}/{name:path}.jpg": Rule(
        "viewer", "/api/jobs/1/newest/1/frame.jpg", hidden=True
    ),
    "GET /api/users": Rule("admin"),
    "POST /api/users": Rule("admin", body={"name": "new"}),
    "POST /api/users/{id:int}": Rule("admin", f"/api/users/{SPARE}", {"most_cameras": 1}),
    "POST /api/users/{id:int}/invitation": Rule("admin", f"/api/users/{SPARE}/invitation"),
    "DELETE /api/users/{id:int}/token": Rule("admin", f"/api/users/{SPARE}/token"),
    "DELETE /api/users/{id:int}": Rule("admin", f"/api/users/{SPARE + 1}"),
    "GET /api/owners": Rule("admin"),
    "POST /api/owners": Rule("admin", body={"kind": "script", "name": "script", "owner": 1}),
    "POST /api/token": Rule("viewer"),
    "DELETE /api/token": Rule("viewer"),
}
ACCOUNTS = {
    "owner": ("author", "school"),
    "spare": ("viewer", ""),
    "removed": ("viewer", ""),
    "admin": ("admin", ""),
    **{f"{role}-{tag}": (role, tag) for role in ROLES[:-1] for tag in ("", "school", "shop")},
}
ASKING = [name for name in ACCOUNTS if name not in ("spare", "removed")]


@dataclass
class Site:
    parts: Portal
    app: Any
    client: httpx.Client

    def ask(self, route: str, name: str | None, **headers: str) -> httpx.Response:
        """Requests *route* with a new session of the account *name*."""
        method, path = route.split()
        rule = RULES[route]
        if name is not None:
            secret = self.parts.accounts._begin(list(ACCOUNTS).index(name) + 1, b"hash")
            headers["cookie"] = f"edgesdk-portal-{self.client.base_url.port}={secret}"
        body = json.dumps(rule.body) if isinstance(rule.body, dict) else rule.body
        url = rule.url or path.replace("{id:int}", "1")
        return self.client.request(method, url, content=body, headers=headers)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A portal that opens no camera and starts no job; "owner" has a list, a script and a job."""
    folder = tmp_path_factory.mktemp("site")
    database, programs = Database(folder / "portal.sqlite"), Programs(folder / "programs")
    accounts, cameras = Accounts(database), Cameras(database)
    jobs = Jobs(database, cameras, programs, folder / "jobs")
    parts = Portal(accounts, cameras, Mock(jpeg=lambda camera: b"jpeg"), programs, jobs)
    for name, (role, tag) in ACCOUNTS.items():
        accounts.add(name, role, tag=tag)
    database.read.execute("UPDATE user SET password = ?", [b"hash"])
    cameras.store("theirs", read_camera_list(LIST.encode()), trusted=False)
    database.read.execute("INSERT INTO owner VALUES ('list', 'theirs', 1)")
    _write_result(folder / "jobs" / "1" / "results.jsonl")
    app = make_portal_app(parts)
    with closing(HttpServer(app, "127.0.0.1:0")) as server, pytest.MonkeyPatch.context() as patch:
        patch.setattr("edgesdk.fleet.portal.programs.check_sandbox", lambda: None)
        patch.setattr(jobs, "delete", lambda job: None)  # every account asks for the same job
        server.start()
        with httpx.Client(base_url=server.url, timeout=60) as client:
            made = Site(parts, app, client)
            made.ask("POST /api/programs", "owner").raise_for_status()
            made.ask("POST /api/jobs", "owner").raise_for_status()
            database.read.execute("UPDATE job SET program = 'script'")
            yield made


def _write_result(file: Path) -> None:
    outputs = {"frame": {"type": "picture", "jpeg": "anBlZw=="}}
    record = {"camera": "c1", "captured": {"utc_ns": 10**18}, "state": "ok", "reason": None}
    file.parent.mkdir(parents=True)
    file.write_text(json.dumps({**record, "outputs": outputs}) + "\n")


def expected(route: str, name: str | None) -> int:
    rule = RULES[route]
    if not rule.role:
        return rule.status
    if name is None:
        return 401 if " /api/" in route else 303
    role, tag = ACCOUNTS[name]
    if ROLES.index(role) < ROLES.index(rule.role):
        return 403
    if rule.hidden and tag == "shop":
        return 404
    return 403 if rule.owned and name not in ("owner", "admin") else rule.status


def test_every_route_has_a_rule(site: Site) -> None:
    served = {f"{verb} {one.path}" for one in site.app.routes for verb in one.methods - {"HEAD"}}
    assert served == RULES.keys()


@pytest.mark.slow
@pytest.mark.parametrize("route", RULES)
def test_route_by_role_and_tag(site: Site, route: str) -> None:
    answers = {name: site.ask(route, name) for name in (None, *ASKING)}
    assert {name: answer.status_code for name, answer in answers.items()} == {
        name: expected(route, name) for name in answers
    }
    for name, answer in answers.items():
        if name is None or name.endswith("-shop"):
            assert not any(word in answer.text for word in ("Playground", "school", ".invalid"))


@pytest.mark.parametrize("role", ROLES[:-1])
def test_listings_omit_hidden_entries(site: Site, role: str) -> None:
    for tag, count in (("", 1), ("school", 1), ("shop", 0)):
        name = f"{role}-{tag}"
        assert len(site.ask("GET /api/cameras", name).json()["cameras"]) == count
        assert len(site.ask("GET /api/matches", name).content) == 4 * count
        assert site.ask("GET /api/points", name).content[0] == count
        assert len(site.ask("GET /api/portal", name).json()["sources"]) == count
        assert bool(site.ask("GET /api/jobs", name).json()["jobs"]) == bool(count)


@pytest.mark.parametrize("authorization", [None, "Basic YTpi", "Digest a", "", "Bearer wrong"])
def test_no_write_is_taken_from_another_site(site: Site, authorization: str | None) -> None:
    headers = {"origin": "https://elsewhere.example"}
    if authorization is not None:
        headers["authorization"] = authorization
    for route in RULES:
        if not route.startswith("GET"):
            assert site.ask(route, "admin", **headers).status_code in (401, 403), route


@pytest.mark.slow
def test_a_write_that_names_nothing_to_own_is_for_admins(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    added = Route("POST", "/api/new", "viewer", lambda call: {})
    monkeypatch.setattr("edgesdk.fleet.portal.app.ROUTES", (*ROUTES, added))
    monkeypatch.setitem(RULES, "POST /api/new", Rule("admin"))
    with closing(HttpServer(make_portal_app(site.parts), "127.0.0.1:0")) as server:
        server.start()
        with httpx.Client(base_url=server.url) as client:
            extended = Site(site.parts, None, client)
            assert extended.ask("POST /api/new", "author-").status_code == 403
            assert extended.ask("POST /api/new", "admin").status_code == 200
