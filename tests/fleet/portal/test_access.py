"""Ownership, credentials, and camera addresses in the portal's answers."""

from __future__ import annotations

import errno
import json
import threading
import time
from collections.abc import Iterator
from typing import Any

import av
import httpx
import pytest

from edgesdk.capture import parse_source
from edgesdk.capture.readers.ffmpeg_open import capture_error
from edgesdk.errors import CaptureError, PortalError
from edgesdk.fleet.portal.cameras.errors import Reasons, camera_error
from edgesdk.fleet.portal.cameras.snapshots import Snapshots
from edgesdk.fleet.portal.lists.reader import read_camera_list
from edgesdk.support.web import passwords
from edgesdk.support.web.throttle import PER_ACCOUNT, PER_CLIENT, WINDOW_S, SignInThrottle
from tests.fleet.portal.conftest import RunningPortal
from tests.waiting import PATIENCE, wait_for

PASSWORD = "p" * 10
CODE = "opensesame"


@pytest.fixture(autouse=True)
def _no_health_checks_and_no_sandbox(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Snapshots, "start", lambda self: None)
    monkeypatch.setattr("edgesdk.fleet.portal.programs.check_sandbox", lambda: None)


def sign_up(portal: RunningPortal, name: str, role: str, tag: str = "") -> httpx.Client:
    client, secret = portal.client(), portal.parts.accounts.add(name, role, tag=tag)
    client.post("/api/invitation", json={"invitation": secret, "password": PASSWORD})
    return client


def id_of(client: httpx.Client) -> int:
    return int(client.get("/api/portal").json()["user"]["id"])


def store(client: httpx.Client, source: str, tags: str = "") -> int:
    rows = f"id,url,tags\n1,http://camera.invalid/1.jpg,{tags}\n"
    return client.post(f"/api/imports?store=1&source={source}", content=rows).status_code


def upload(client: httpx.Client, text: str = "pass") -> int:
    return client.post("/api/programs?name=count", content=text).status_code


def tags(client: httpx.Client) -> list[list[str]]:
    return [camera["tags"] for camera in client.get("/api/cameras").json()["cameras"]]


@pytest.mark.slow
def test_only_the_owner_and_admins_replace_a_list_or_a_script(portal: RunningPortal) -> None:
    first, second = sign_up(portal, "first", "author"), sign_up(portal, "second", "author")
    admin = portal.client("admin")
    assert (store(first, "my list", "a"), upload(first, "a = 1")) == (200, 200)
    assert (store(second, "%20my%20%20list", "b"), upload(second, "b = 1")) == (403, 403)
    assert tags(admin) == [["a"]]
    assert (portal.folder / "programs" / "count.py").read_text() == "a = 1"
    assert (upload(admin), upload(first), store(first, "my list")) == (200, 200, 200)
    assert (store(admin, "my list"), store(first, "my list")) == (200, 403)
    given = {"kind": "list", "name": "my list", "owner": id_of(first)}
    assert "private addresses" in admin.post("/api/owners", json=given).text


@pytest.mark.slow
def test_the_property_of_a_removed_account_waits_for_an_admin(portal: RunningPortal) -> None:
    admin, first = portal.client("admin"), sign_up(portal, "first", "author")
    assert (store(first, "list"), upload(first)) == (200, 200)
    number = id_of(first)
    admin.delete(f"/api/users/{number}")
    heir = sign_up(portal, "heir", "author")
    assert admin.delete(f"/api/users/{number}").status_code == 404, "the id is not reused"
    assert (store(heir, "list"), upload(heir)) == (403, 403)
    for one in admin.get("/api/owners").json()["owners"]:
        assert admin.post("/api/owners", json={**one, "owner": id_of(heir)}).is_success
    assert (store(heir, "list"), upload(heir)) == (200, 200)


@pytest.mark.slow
def test_a_rejected_upload_reserves_no_name(portal: RunningPortal) -> None:
    assert upload(sign_up(portal, "first", "author"), "= =") == 400
    assert upload(sign_up(portal, "second", "author")) == 200


@pytest.mark.slow
def test_a_confined_author_imports_within_the_tag(portal: RunningPortal) -> None:
    admin = portal.client("admin")
    shop, school = sign_up(portal, "a", "author", "shop"), sign_up(portal, "b", "viewer", "school")
    assert store(shop, "list", "school;outdoor") == 200
    assert (tags(shop), tags(school)) == ([["outdoor", "shop"]], [])
    assert shop.get("/api/points").content[0] == 1
    admin.post("/api/cameras/1", json={"tags": ["school"]})
    assert shop.get("/api/points").content[0] == 0
    assert store(shop, "list", "shop") == 403
    assert tags(shop) == []


@pytest.mark.slow
def test_an_account_keeps_the_settings_that_a_request_does_not_name(portal: RunningPortal) -> None:
    admin = portal.client("admin")
    limits = {"tag": "shop", "most_cameras": 2, "most_usd": 5.0}
    admin.post("/api/users", json={"name": "new", "role": "runner", **limits})

    def after(change: dict[str, Any]) -> dict[str, Any]:
        assert admin.post("/api/users/2", json=change).is_success
        found = admin.get("/api/users").json()["users"][1]
        return {name: found[name] for name in ("role", *limits)}

    assert after({}) == {"role": "runner", **limits}
    assert after({"role": "admin"})["tag"] == ""
    assert after({"role": "author"}) == {"role": "author", **limits}
    assert after({"most_usd": None}) == {"role": "author", **limits, "most_usd": None}
    assert after({"tag": ""})["tag"] == ""
    for wrong in ({"role": "admin", "tag": "shop"}, {"most_cameras": -1}):
        assert admin.post("/api/users", json={"name": "wrong", **wrong}).status_code == 400
    assert len(admin.get("/api/users").json()["users"]) == 2


@pytest.mark.slow
def test_a_new_password_ends_every_earlier_credential(portal: RunningPortal) -> None:
    old, known = sign_up(portal, "anna", "runner"), portal.parts.accounts
    bearer = {"authorization": f"Bearer {old.post('/api/token').json()['token']}"}
    assert known.describe_all()[0]["has_token"]
    earlier, link = known.invite(1), known.invite(1)
    known.accept(link, "another password")
    assert old.get("/api/portal").status_code == 401
    assert old.get("/api/portal", headers=bearer).status_code == 401
    assert old.post("/api/login", json={"name": "anna", "password": PASSWORD}).status_code == 403
    for used in (earlier, link):
        with pytest.raises(PortalError, match="link"):
            known.accept(used, PASSWORD)


@pytest.mark.slow
def test_a_link_is_checked_and_used_in_one_transaction(portal: RunningPortal) -> None:
    accounts = portal.parts.accounts
    link = accounts.add("anna", "viewer")
    statements: list[str] = []
    accounts._database.read.set_trace_callback(statements.append)
    accounts.accept(link, PASSWORD)

    begin, *transaction = statements[: statements.index("COMMIT")]
    assert begin == "BEGIN IMMEDIATE"
    assert any("invitation = NULL" in statement for statement in transaction)
    assert "RETURNING" not in "".join(statements)  # SQLite lacks it before 3.35


@pytest.mark.slow
def test_a_token_can_be_revoked_by_its_owner_and_by_an_admin(portal: RunningPortal) -> None:
    owner, admin = sign_up(portal, "anna", "viewer"), portal.client("admin")
    for client, path in ((owner, "/api/token"), (admin, "/api/users/1/token")):
        bearer = {"authorization": f"Bearer {owner.post('/api/token').json()['token']}"}
        assert client.delete(path).is_success
        assert owner.get("/api/portal", headers=bearer).status_code == 401


@pytest.mark.slow
def test_a_request_under_way_does_not_outlive_a_password_reset(
    portal: RunningPortal, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, known = sign_up(portal, "anna", "runner"), portal.parts.accounts
    admitted, of_session = threading.Event(), known.of_session
    monkeypatch.setattr(known, "of_session", lambda secret: (of_session(secret), admitted.set())[0])

    def slow_body() -> Iterator[bytes]:
        yield b"{"
        assert admitted.wait(PATIENCE)
        known.accept(known.invite(1), "another password")
        yield b"}"

    assert old.post("/api/token", content=slow_body()).status_code == 401
    scrypt = passwords._scrypt

    def reset_meanwhile(password: str, salt: bytes) -> bytes:
        if password == "another password":
            known.accept(known.invite(1), "a third password")
        return scrypt(password, salt)

    monkeypatch.setattr(passwords, "_scrypt", reset_meanwhile)
    with pytest.raises(PortalError, match="wrong"):
        known.sign_in("anna", "another password", "")


@pytest.mark.slow
def test_guessing_is_limited_by_account_and_by_client() -> None:
    throttle = SignInThrottle()
    assert sum(throttle.admit(1, f"client {n}", 0) for n in range(200)) == PER_ACCOUNT
    assert sum(throttle.admit(f"name {n}", "sprayer", 0) for n in range(200)) == PER_CLIENT
    assert all(throttle.admit(f"invented {n}", "", 0) for n in range(11_000))
    assert not throttle.admit(1, "another", 0), "a flood of names does not reset it"
    assert throttle.admit(2, "", 0)
    assert throttle.admit(1, "another", WINDOW_S)


def test_signing_in_does_not_reset_guesses_at_another_account() -> None:
    throttle, guesses = SignInThrottle(), 0
    for _ in range(2 * PER_CLIENT):
        guesses += throttle.admit(1, "client", 0)
        assert throttle.admit(2, "client", 0)
        throttle.succeeded(2, "client")
    assert guesses == 10


ADDRESSES = [
    f"rtsp://camera.invalid/live;stream=1?code={CODE}",
    f"http://camera.invalid/image.jpg?size=640,480&hash={CODE}",
    f"http://camera.invalid/front door: {CODE}.jpg",
    f"http://camera.invalid?code={CODE}",
    f"http://camera.invalid/a@{CODE}/b.jpg",
    f"file:/videos/{CODE}.mp4",
    f"gst:souphttpsrc code={CODE} location=http://camera.invalid/ ! jpegdec",
]


@pytest.mark.slow
@pytest.mark.parametrize("columns", [["url"], ["url", "id"]])
def test_no_answer_shows_a_viewer_more_of_an_address_than_its_host(
    portal: RunningPortal, monkeypatch: pytest.MonkeyPatch, columns: list[str]
) -> None:
    parts = portal.parts
    parts.jobs.close()
    rows = json.dumps([dict.fromkeys(columns, address) for address in ADDRESSES])
    parts.cameras.store("list", read_camera_list(rows.encode(), local=True), trusted=True)
    errors = [f"{address.removeprefix('file:')}: it failed" for address in ADDRESSES]

    def fail(address: str, *, trusted: bool) -> bytes:
        raise CaptureError(f"{errors[ADDRESSES.index(address)]}: the server says: 500 {CODE}")

    monkeypatch.setattr(parts.snapshots, "_fetch", fail)
    ids = list(range(1, len(ADDRESSES) + 1))
    stored_by_9540f5f = f"the camera;stream=1?code={CODE}: the connection was refused"
    for reason in (*errors, stored_by_9540f5f):
        parts.jobs._database.read.execute(
            "INSERT INTO job (program, fps, seconds, cameras, state, reason, created) "
            "VALUES ('image_archival', 1, 1, ?, 'failed', ?, 0)",
            [json.dumps(ids), reason],
        )
    failed = {"captured": {"utc_ns": 0}, "state": "failed", "outputs": None}
    records = [{**failed, "camera": f"c{n}", "reason": text} for n, text in enumerate(errors, 1)]
    results = parts.jobs.process(1).results
    results.parent.mkdir(parents=True)
    results.write_text("".join(json.dumps(record) + "\n" for record in records))
    viewer = portal.client("viewer")
    for camera in ids:
        answer = viewer.get(f"/api/cameras/{camera}/snapshot.jpg")
        assert answer.json() == {"error": "the camera answers with status 500"}
    for path in (
        "cameras",
        "portal",
        "jobs",
        "jobs/1",
        "jobs/1/results.csv",
        "jobs/1/results.jsonl",
    ):
        assert CODE not in viewer.get(f"/api/{path}").raise_for_status().text, path
    assert viewer.get(f"/api/cameras?q={CODE}").json() == {"cameras": []}


@pytest.mark.parametrize(
    ("error", "phrase"),
    [
        (av.error.ConnectionRefusedError(errno.ECONNREFUSED, "-"), "was refused"),
        (av.error.OSError(errno.EHOSTUNREACH, "-"), "camera is unreachable"),
        (av.error.ExitError(0, "-"), "timed out"),
        (av.error.EOFError(0, "-"), "closed the connection"),
        (av.error.InvalidDataError(0, "-"), "no video that can be decoded"),
    ],
)
def test_the_present_wording_of_each_error_is_recognised(error, phrase) -> None:
    message = str(capture_error(parse_source("rtsp://host/a"), error, time.monotonic()))
    assert phrase in camera_error(message, admin=False)


def test_errors_stay_useful() -> None:
    refused = "rtsp://host/a;b: the connection was refused: nothing listens there; next try in 1 s"
    assert camera_error(refused, admin=False) == "the connection was refused: nothing listens there"
    assert camera_error(refused, admin=True) == refused.replace("rtsp://host/a;b", "the camera")
    assert "(401)" in camera_error(
        "http://host/: the login or password is wrong (401)", admin=False
    )
    of_a_script = "script.py, line 3: NameError: name 'image' is not defined"
    assert Reasons(ADDRESSES, admin=False)(of_a_script) == of_a_script


@pytest.mark.slow
def test_a_jobs_port_answers_the_portal_only(demo_portal: RunningPortal) -> None:
    guest = demo_portal.client()
    wanted = {"program": "image_archival", "cameras": [1], "fps": 2, "seconds": 600}
    job = guest.post("/api/jobs", json=wanted).json()["id"]

    def state() -> str:
        return str(guest.get(f"/api/jobs/{job}").json()["shown"][0]["state"])

    wait_for(lambda: state() == "streaming", "the camera's state, from the job's port", every=0.2)
    with httpx.Client(base_url=demo_portal.parts.jobs.process(job).page()) as stranger:
        for path in ("/", "/cameras", "/preview/c1.jpg", "/metrics", "/readyz"):
            assert stranger.get(path).status_code == 401
