"""Manual edits across imports, deletion of cameras and jobs, and the map's tile setting."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from edgesdk.errors import PortalError
from edgesdk.fleet.portal.accounts import Accounts
from edgesdk.fleet.portal.cameras.store import Cameras
from edgesdk.fleet.portal.database import _SCHEMA, Database
from edgesdk.fleet.portal.jobs.quotas import recent_cost
from edgesdk.fleet.portal.jobs.supervisor import Jobs, NewJob
from edgesdk.fleet.portal.jobs.view import names_of
from edgesdk.fleet.portal.lists.reader import read_camera_list
from edgesdk.fleet.portal.programs import Programs, script_name
from tests.fleet.portal.conftest import RunningPortal

LIST = "id,name,url,lat,lon,city,tags\n7,Gate,http://cameras.invalid/7,1,2,Oslo,public\n"


def store(cameras: Cameras, text: str = LIST, **options: Any) -> dict[str, int]:
    return cameras.store("town", read_camera_list(text.encode()), trusted=False, **options)


def first(cameras: Cameras) -> list[Any]:
    camera = cameras.find({})[0]
    return [camera[key] for key in ("id", "name", "lat", "place", "tags")]


@pytest.fixture
def database(tmp_path: Path) -> Database:
    return Database(tmp_path / "portal.sqlite")


def test_an_import_updates_only_unedited_fields(database: Database) -> None:
    cameras = Cameras(database)
    store(cameras)
    cameras.edit(1, {"name": "School", "place": "Oslo", "lat": 5.0, "tags": ""})
    assert store(cameras)["unchanged"] == 1
    renumbered = LIST.replace("7,Gate", "8,Port").replace("Oslo", "Bergen")
    assert store(cameras, renumbered) == {"new": 0, "changed": 1, "unchanged": 0, "gone": 0}
    assert first(cameras) == [1, "School", 5, "Bergen", []]
    store(cameras, overwrite=True)
    assert first(cameras) == [1, "Gate", 1, "Oslo", ["public"]]


@pytest.mark.parametrize(
    "again",
    [
        "1,New,{0}/n.jpg\n2,Gate,{0}/g.jpg?v=1\n3,Yard,{0}/y.jpg?v=1",  # a row is inserted
        "1,Yard,{0}/y.jpg?v=1\n2,Gate,{0}/g.jpg?v=1",  # sorted
        "1,Gate,{0}/y.jpg?v=1\n2,Yard,{0}/g.jpg?v=1",  # two cameras exchange their addresses
        ",Yard,{0}/y.jpg?v=2\n,Gate,{0}/g.jpg?v=2",  # no ids, and a new timestamp
        "2,Gate,{0}/g.jpg?v=1",  # it takes the id of a camera that is gone
    ],
)
def test_tags_stay_with_their_camera(database: Database, again: str) -> None:
    cameras, host = Cameras(database), "http://cameras.invalid"
    store(cameras, f"id,name,url\n1,Gate,{host}/g.jpg?v=1\n2,Yard,{host}/y.jpg?v=1")
    cameras.edit(1, {"tags": "school"})
    for _ in range(2):
        store(cameras, f"id,name,url\n{again.format(host)}")
        found = [(one["id"], one["name"], one["tags"]) for one in cameras.find({})]
        assert [one for one in found if one[1] == "Gate" or one[2]] == [(1, "Gate", ["school"])]


def test_edits_in_a_database_of_version_4_survive(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "portal.sqlite")) as old:
        old.executescript(
            "".join(_SCHEMA[:4])
            + """INSERT INTO camera (name, place, tags, source, source_key)
            VALUES ('School', 'Oslo', 'school', 'town', '7');
            INSERT INTO address VALUES (1, 'http://cameras.invalid/7', '');
            PRAGMA user_version = 4"""
        )
    cameras = Cameras(Database(tmp_path / "portal.sqlite"))
    store(cameras)
    store(cameras, LIST.replace("Oslo", "Bergen"))
    assert first(cameras) == [1, "School", 1, "Bergen", ["school"]]


def test_deletion_keeps_ids_costs_and_the_access_to_old_jobs(
    database: Database, tmp_path: Path
) -> None:
    cameras, accounts = Cameras(database), Accounts(database)
    store(cameras)
    user = accounts.of_session(accounts.accept(accounts.add("ida", "runner"), "p" * 10))
    assert user is not None
    jobs = Jobs(database, cameras, Programs(tmp_path / "programs"), tmp_path / "jobs")
    job = jobs.add(NewJob(program="image_archival", cameras=[1], fps=0.01, seconds=3600), user)
    with pytest.raises(PortalError, match="job 1 is using camera 1"):
        cameras.delete([1])
    database.read.execute("UPDATE job SET state = 'done', ended = created + 1800")
    assert cameras.delete([1, 2]) == 1
    assert database.read.execute("SELECT * FROM address").fetchall() == []
    assert names_of(cameras, jobs.row(job))["c1"]["name"] == "Gate"
    assert [len(jobs.describe_all(cameras.tagged(tag))) for tag in ("public", "other")] == [1, 0]
    store(cameras)
    assert first(cameras)[0] == 2

    (tmp_path / "jobs" / "1").mkdir(parents=True)
    cost = recent_cost(jobs._database, "user = ?", user.id)
    jobs.delete(job)
    assert (jobs.describe_all(cameras), [*(tmp_path / "jobs").iterdir()]) == ([], [])
    assert recent_cost(jobs._database, "user = ?", user.id) == cost > 0
    assert jobs.add(NewJob(program="image_archival", cameras=[2], fps=0.01, seconds=1), user) == 2


@pytest.mark.slow
def test_an_author_gets_the_image_in_place_of_a_playlist(portal: RunningPortal) -> None:
    text = "video,image\nhttp://cameras.invalid/a.m3u8,http://cameras.invalid/a.jpg"
    found = portal.client("author").post("/api/imports?source=a", content=text).json()
    assert found["preview"][0]["address"].endswith(".jpg")
    assert "playlists" in found["warnings"][0]


@pytest.mark.slow
def test_only_the_map_may_load_from_the_tile_server(portal: RunningPortal) -> None:
    admin = portal.client("admin")

    def allowed(path: str) -> bool:
        return "img-src https://tiles.invalid 'self'" in str(admin.get(path).headers.items())

    tiles = {"url": "https://tiles.invalid/{z}/{x}/{y}.png", "attribution": "Tiles"}
    for wrong in ({"attribution": ""}, {"url": "https://a;script-src */{z}/{x}/{y}"}):
        assert admin.post("/api/tiles", json=tiles | wrong).status_code == 400
    assert not allowed("/")
    admin.post("/api/tiles", json=tiles).raise_for_status()
    assert (allowed("/"), allowed("/settings")) == (True, False)


def test_script_names() -> None:
    files = ["edges", "edges (1).py", "Kanten grün.PY", "3d.py", "../a.py"]
    assert [*map(script_name, files)] == ["edges", "edges_1", "Kanten_grun", "script_3d", "../a"]
    assert script_name("края.py") != script_name("люди.py")
