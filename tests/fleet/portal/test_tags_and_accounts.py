"""Which cameras, scripts and jobs an account gets, also after a change."""

import json
import sqlite3
from contextlib import closing

import pytest

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.accounts import Accounts
from edgesdk.fleet.portal.cameras.doubtful_tags import confirm_tags, doubtful_tags
from edgesdk.fleet.portal.cameras.snapshots import Snapshots
from edgesdk.fleet.portal.cameras.store import Cameras
from edgesdk.fleet.portal.database import _SCHEMA, Database
from edgesdk.fleet.portal.jobs.supervisor import Jobs
from edgesdk.fleet.portal.lists.reader import read_camera_list
from tests.fleet.portal.test_access import id_of, sign_up

TAGS = ["Acme", "Acme Rivals", "north;south"]
ROWS = [
    {"id": number, "url": f"http://camera.invalid/{number}.jpg", "tags": tags}
    for number, tags in enumerate(TAGS, 1)
]


@pytest.fixture(autouse=True)
def _nothing_runs(monkeypatch):
    monkeypatch.setattr(Snapshots, "start", lambda self: None)
    monkeypatch.setattr(Jobs, "start", lambda self: None)
    monkeypatch.setattr("edgesdk.fleet.portal.programs.check_sandbox", lambda: None)


def store(cameras, rows=ROWS):
    cameras.store("list", read_camera_list(json.dumps(rows).encode()), trusted=False)


def seen_by_name(database):
    accounts, cameras = Accounts(database), Cameras(database)
    users = [accounts.of_id(user["id"]) for user in accounts.describe_all()]
    return {user.name: [one["id"] for one in cameras.tagged(user.tag).find({})] for user in users}


def add_job(portal, user, state="running", camera=1):
    return portal.parts.accounts.database.read.execute(
        "INSERT INTO job (user, program, fps, seconds, cameras, state, created, tag) "
        "SELECT id, 'image_archival', 1, 60, ?, ?, 0, tag FROM user WHERE id = ?",
        [f"[{camera}]", state, user],
    ).lastrowid


def test_a_tag_may_have_blanks(tmp_path):
    database = Database(tmp_path / "portal.sqlite")
    accounts, cameras = Accounts(database), Cameras(database)
    store(cameras, [*ROWS, {"id": 4, "url": "http://camera.invalid/4", "tags": ["Acme", "Rivals"]}])
    accounts.add("acme", "viewer", tag="Acme")
    accounts.add("rival", "viewer", tag=" Acme  Rivals")
    accounts.add("early", "viewer", tag="later")
    assert seen_by_name(database) == {"acme": [1, 4], "rival": [2], "early": []}
    assert cameras.find({"tag": "Acme Rivals", "q": "riv"})[0]["tags"] == ["Acme Rivals"]
    for tag, advice in (("acme", "'Acme'"), ("north, south", "one tag"), ("north south", "words")):
        with pytest.raises(PortalError, match=advice):
            accounts.add("wrong", "viewer", tag=tag)


def migrated(tmp_path, camera_tags, account_tags):
    """Returns a database that held these tags in version 6, split at blanks."""
    with closing(sqlite3.connect(tmp_path / "portal.sqlite")) as old, old:
        old.executescript(f"{''.join(_SCHEMA[:6])} PRAGMA user_version = 6;")
        for number, tags in enumerate(camera_tags, 1):
            old.execute(
                "INSERT INTO camera (name, source, source_key, tags) VALUES ('', 'list', ?, ?)",
                [number, tags.replace(";", " ")],
            )
            url = f"http://camera.invalid/{number}.jpg"
            old.execute("INSERT INTO address VALUES (?, ?, '')", [number, url])
        for number, tag in enumerate(account_tags):
            query = "INSERT INTO user (name, role, tag) VALUES (?, 'viewer', ?)"
            old.execute(query, [str(number), tag])
        old.execute("INSERT INTO camera_text (camera_text) VALUES ('rebuild')")
        old.execute("INSERT INTO owner VALUES ('script', 'for admins', NULL)")
    return Database(tmp_path / "portal.sqlite")


def test_the_migration_keeps_words_that_are_tags_by_themselves(tmp_path):
    cameras = ["north;outdoor", "south;outdoor", "north;south;outdoor", "south;gate"]
    accounts = ["north", "south", "north south", "south outdoor", 'a "quoted" tag']
    database = migrated(tmp_path, cameras, accounts)
    confirm_tags(database, None, are_separate=True)
    assert list(seen_by_name(database).values()) == [[1, 3], [2, 3, 4], [3], [2, 3], []]


def test_no_account_of_an_earlier_release_gains_a_camera(tmp_path):
    tags = ["Acme", "Acme Rivals", "Acme_Rivals", "Rivals", "acme", "north, south", "north"]
    database = migrated(tmp_path, TAGS, tags)
    assert list(seen_by_name(database).values()) == [[1], [2], [], [], [], [], []]
    assert [one["id"] for one in Cameras(database).find({"q": "rivals"})] == [2]
    assert not database.read.execute("SELECT * FROM owner").fetchall()
    store(Cameras(database))
    assert list(seen_by_name(database).values()) == [[1], [2], [], [], [], [], [3]]


@pytest.mark.slow
def test_a_confined_account_gets_no_script_of_another_customer(portal):
    store(portal.parts.cameras)
    acme, rival = sign_up(portal, "a", "author", "Acme"), sign_up(portal, "b", "author", "north")
    colleague, admin = sign_up(portal, "c", "runner", "Acme"), portal.client("admin")
    for client, name in ((acme, "ours"), (rival, "theirs"), (admin, "common")):
        client.post(f"/api/programs?name={name}", content="pass").raise_for_status()

    def scripts(client):
        programs = client.get("/api/portal").json()["programs"]
        return {one["name"]: one["may_delete"] for one in programs if "uploaded" in one["words"]}

    assert scripts(acme) == {"ours": True, "common": False}
    assert scripts(colleague) == {"ours": False, "common": False}
    job = {"program": "theirs", "cameras": [1], "fps": 1, "seconds": 5}
    assert acme.post("/api/jobs", json=job).status_code == 404
    assert "theirs" not in acme.post("/api/jobs", json={**job, "program": "typo"}).text
    assert rival.delete("/api/programs?name=theirs").is_success
    assert admin.delete("/api/programs?name=watch").status_code == 404
    assert scripts(admin) == {"ours": True, "common": True}

    admin.delete(f"/api/users/{id_of(acme)}").raise_for_status()
    assert "ours" not in scripts(rival)
    assignment = {"kind": "script", "name": "ours", "owner": None}
    admin.post("/api/owners", json=assignment).raise_for_status()
    assert "ours" in scripts(rival)


@pytest.mark.slow
def test_no_job_runs_out_of_its_owners_reach(portal):
    store(portal.parts.cameras)
    admin, jobs = portal.client("admin"), portal.parts.jobs
    acme, leaver = sign_up(portal, "a", "runner", "Acme"), sign_up(portal, "b", "runner")
    own, left = add_job(portal, id_of(acme)), add_job(portal, id_of(leaver), camera=2)
    old, admins = add_job(portal, id_of(leaver), "done", 2), add_job(portal, 1, camera=2)
    for _ in range(200):
        add_job(portal, 1, "done", 2)
    assert [job["id"] for job in acme.get("/api/jobs").json()["jobs"]] == [own]
    assert old in [job["id"] for job in leaver.get("/api/jobs").json()["jobs"]]

    assert admin.delete("/api/users/1").status_code == 400  # the last admin
    admin.delete(f"/api/users/{id_of(leaver)}")
    admin.post("/api/cameras/1", json={"tags": ["Acme Rivals"]})
    jobs._advance(jobs.row(own))
    states = [jobs.row(job)["state"] for job in (own, left, admins)]
    assert states == ["stopping", "stopping", "running"]

    assert [job["id"] for job in acme.get("/api/jobs").json()["jobs"]] == [own]
    shown = acme.get(f"/api/jobs/{own}").json()
    assert (shown["state"], shown["withheld"], "shown" in shown) == ("stopping", True, False)
    assert acme.get(f"/api/jobs/{own}/results.jsonl").status_code == 404
    assert acme.delete(f"/api/jobs/{own}").is_success


@pytest.mark.slow
def test_the_preview_names_a_tag_that_a_blank_would_swallow(portal):
    store(portal.parts.cameras)
    sign_up(portal, "a", "viewer", "north")
    admin = portal.client("admin")

    def notes(tags):
        rows = json.dumps([*ROWS[:2], {**ROWS[2], "tags": tags}])
        preview = admin.post("/api/imports?source=list", content=rows)
        return " ".join(preview.json()["notes"])

    assert "'north' will lose 1 camera " in notes("north south")
    assert "will lose" not in notes("south, north")


def test_a_corrected_address_is_checked_again(tmp_path):
    cameras = Cameras(Database(tmp_path / "portal.sqlite"))
    store(cameras)
    for camera in (1, 2, 3):
        cameras.record_check(camera, "404")
    store(cameras, [{**ROWS[0], "url": "http://camera.invalid/new.jpg"}, *ROWS[1:]])
    assert cameras.due(9) == [1]
    assert [(one["state"], bool(one["cause"])) for one in cameras.find({})[:2]] == [
        ("new", False),
        ("failed", True),
    ]


def test_columns_with_credentials_complete_the_addresses():
    text = (
        "name,url,snapshot,User name,Password\n"
        "a,rtsp://one.invalid/1,http://other.invalid/1.jpg,ann,p@ss:1\n"
        "b,rtsp://own:pw@two.invalid/1,,ann,p@ss:1\nc,rtsp://three.invalid/1,,,\n"
    )
    listed = read_camera_list(text.encode())
    assert [(camera.uri, camera.snapshot) for camera in listed.cameras] == [
        ("rtsp://ann:p%40ss%3A1@one.invalid/1", "http://other.invalid/1.jpg"),
        ("rtsp://own:pw@two.invalid/1", ""),
        ("rtsp://three.invalid/1", ""),
    ]
    assert "p@ss" not in f"{listed.notes}{listed.examples}"


def test_words_that_may_be_one_tag_hide_their_camera_until_an_admin_decides(tmp_path):
    database = migrated(tmp_path, ["Acme", "Acme Rivals", "Acme gate", "Acme yard"], ["Acme"])
    assert seen_by_name(database) == {"0": [1]}
    assert len(doubtful_tags(database, {"Acme"})) == 3

    confirm_tags(database, ["Acme", "Rivals"], are_separate=False)
    confirm_tags(database, ["Acme", "gate"], are_separate=True)
    Cameras(database).edit(4, {"tags": "Acme yard"})
    assert seen_by_name(database) == {"0": [1, 3, 4]}
    assert Cameras(database).find({"tag": "Acme Rivals"})[0]["id"] == 2
    assert doubtful_tags(database, {"Acme"}) == []


def test_a_filter_by_a_tag_with_a_blank_finds_no_two_tags(tmp_path):
    cameras = Cameras(Database(tmp_path / "portal.sqlite"))
    store(cameras, [ROWS[1], {**ROWS[0], "tags": "Acme, Rivals"}])
    assert [one["tags"] for one in cameras.find({"tag": "Acme Rivals"})] == [["Acme Rivals"]]


@pytest.mark.slow
def test_no_import_erases_tags_unasked(portal):
    admin = portal.client("admin")

    def tags_after(rows, options=""):
        admin.post(f"/api/imports?source=list&store=1{options}", content=rows).raise_for_status()
        return admin.get("/api/cameras").json()["cameras"][0]["tags"]

    url = "http://camera.invalid/1.jpg"
    assert tags_after(f"url,Customer\n{url},Acme\n", "&column.tags=Customer") == ["Acme"]
    assert tags_after(f"url,Customer\n{url},Globex\n") == ["Globex"]
    assert tags_after(f"url,name\n{url},Gate\n") == ["Globex"]
    assert tags_after(f"url,Customer\n{url},Initech\n") == ["Initech"]
    assert tags_after(f"url,name\n{url},Gate\n", "&unset=tags") == []


@pytest.mark.slow
def test_a_customer_sees_no_job_of_another_on_a_camera_of_both(portal):
    store(portal.parts.cameras)
    admin = portal.client("admin")
    north, south = sign_up(portal, "n", "runner", "north"), sign_up(portal, "s", "runner", "south")
    colleague = sign_up(portal, "c", "viewer", "north")
    theirs, common = (add_job(portal, id_of(one), "done", 3) for one in (north, admin))

    def seen_by(client):
        return [job["id"] for job in client.get("/api/jobs").json()["jobs"]]

    assert (seen_by(south), seen_by(colleague)) == ([common], [common, theirs])
    for path in ("", "/results.csv"):
        assert south.get(f"/api/jobs/{theirs}{path}").status_code == 404


@pytest.mark.slow
def test_an_admins_own_link_ends_the_password_only_when_it_is_used(portal):
    admin = portal.client("admin")
    secret = admin.post(f"/api/users/{id_of(admin)}/invitation").json()["invitation"]
    assert admin.get("/api/users").is_success
    login = {"name": "admin", "password": "p" * 10}
    assert portal.client().post("/api/login", json=login).is_success
    admin.post("/api/invitation", json={"invitation": secret, "password": "q" * 10})
    assert portal.client().post("/api/login", json=login).status_code == 403
