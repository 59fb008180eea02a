"""What the website tells whom, over real sockets."""

from __future__ import annotations

import csv
import io
import json
import os
import re
import signal
import time
import zipfile
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import numpy as np
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from edgesdk.capture import parse_source
from edgesdk.capture.network import http_client
from edgesdk.capture.worker import open_reader
from edgesdk.errors import CaptureError, ProgramError
from edgesdk.fleet.portal.cameras.fetch import fetch_jpeg
from edgesdk.fleet.portal.jobs.process import Usage
from edgesdk.fleet.portal.jobs.results import image_bytes, results_csv
from edgesdk.fleet.portal.lists.reader import read_camera_list
from edgesdk.runtime.scripts.sandbox import check_sandbox
from edgesdk.support.listen import free_port
from edgesdk.support.web.server import HttpServer
from tests.fleet.portal.conftest import RunningPortal
from tests.models.tiny_detector import write_detector
from tests.waiting import wait_for

SECRET = "hunter2"
SCRIPT = """import os, edgesdk.camera as camera
video = camera.open()
while True:
    there, frame = video.read()
    if not there:
        break
    print("size", frame.shape)
    camera.save(bright=float(frame.mean()), home=os.path.exists("node.toml"))
"""
LIST = f"""name,url,snapshot_url,lat,lon,tags
<img src=x onerror=alert(1)>,rtsp://me:{SECRET}@one.invalid/1,http://one.invalid/i.jpg?pw={SECRET},10,179.5,traffic
Fiji,http://two.invalid/a.jpg?p={SECRET},,-17,-179.5,traffic
Nowhere,http://three.invalid/a.jpg,,,,snow
"""


def store(portal: RunningPortal) -> None:
    portal.parts.cameras.store("list", read_camera_list(LIST.encode()), trusted=False)


def test_an_unauthenticated_client_gets_no_data(portal: RunningPortal) -> None:
    nobody = portal.client()
    assert nobody.get("/").headers["location"] == "/login"
    assert nobody.get("/api/cameras").status_code == 401
    assert nobody.get("/api/points").status_code == 401


@pytest.mark.slow
def test_a_viewer_finds_no_password_anywhere_and_can_start_nothing(portal: RunningPortal) -> None:
    store(portal)
    viewer = portal.client("viewer")
    assert SECRET not in portal.client("admin").get("/api/cameras").text
    texts = [viewer.get(f"/api/{path}").text for path in ("cameras", "portal", "jobs")]
    assert "Fiji" in texts[0]
    assert not any(SECRET in text for text in texts)
    job = {"program": "image_archival", "cameras": [1], "fps": 1, "seconds": 10}
    assert viewer.post("/api/jobs", json=job).status_code == 403
    assert viewer.get("/api/users").status_code == 403
    assert viewer.post("/api/imports?source=x", content=LIST).status_code == 403


@pytest.mark.slow
def test_search_and_window_find_the_same_as_the_points(portal: RunningPortal) -> None:
    store(portal)
    viewer = portal.client("viewer")

    def names(query: str) -> list[str]:
        return [camera["name"] for camera in viewer.get(f"/api/cameras?{query}").json()["cameras"]]

    assert names("q=fij") == ["Fiji"]
    assert names("q=traf&source=list") == ["<img src=x onerror=alert(1)>", "Fiji"]
    assert names("bbox=179,-30,-179,30") == ["<img src=x onerror=alert(1)>", "Fiji"]
    assert names("tag=snow") == ["Nowhere"]
    assert names('q=") OR 1') == []
    points = viewer.get("/api/points").content
    assert np.frombuffer(points, "<u4", 1)[0] == 3
    assert np.isnan(np.frombuffer(points, "<f4", 3, 4)[2])
    matches = np.frombuffer(viewer.get("/api/matches?q=traffic").content, "<u4")
    assert matches.tolist() == [1, 2]


@pytest.mark.slow
def test_an_account_may_be_confined_to_cameras_and_to_a_sum(portal: RunningPortal) -> None:
    store(portal)
    admin, runner = portal.client("admin"), portal.client("runner")
    me = runner.get("/api/portal").json()["user"]["id"]
    job = {"program": "image_archival", "cameras": [1], "fps": 1, "seconds": 3600}
    kept = runner.post("/api/jobs", json={**job, "cameras": [3]}).json()["id"]
    change = {"role": "runner", "most_usd": 0.001, "tag": "traffic"}
    assert admin.post(f"/api/users/{me}", json=change).status_code == 200
    assert len(runner.get("/api/cameras").json()["cameras"]) == 2
    assert np.frombuffer(runner.get("/api/points").content, "<u4", 1)[0] == 2
    assert runner.get("/api/portal").json()["tags"] == ["traffic"]
    hidden = ["cameras/3/snapshot.jpg", f"jobs/{kept}", f"jobs/{kept}/results.csv"]
    assert {runner.get(f"/api/{path}").status_code for path in hidden} == {404}
    assert runner.get("/api/jobs").json()["jobs"] == []
    assert runner.post("/api/jobs", json={**job, "cameras": [3]}).status_code == 404
    assert "are left for this account" in runner.post("/api/jobs", json=job).json()["error"]


@pytest.mark.slow
def test_a_list_that_comes_again_changes_its_cameras_and_deletes_none(
    portal: RunningPortal,
) -> None:
    admin = portal.client("admin")
    first = admin.post("/api/imports?source=roads", content=LIST).json()
    assert first["would"] == {"new": 3, "known": 0, "gone": 0}
    assert admin.get("/api/cameras").json()["cameras"] == []
    stored = admin.post("/api/imports?source=roads&store=1", content=LIST).json()["stored"]
    assert stored["new"] == 3
    shorter = LIST.replace("Fiji", "Suva").rpartition("Nowhere")[0]
    stored = admin.post("/api/imports?source=roads&store=1", content=shorter).json()["stored"]
    assert stored == {"new": 0, "changed": 1, "unchanged": 1, "gone": 1}
    states = {c["name"]: c["state"] for c in admin.get("/api/cameras").json()["cameras"]}
    assert states["Nowhere"] == "gone"
    assert "Suva" in states
    sent = portal.client("author").post("/api/imports?source=roads&store=1", content=LIST)
    assert (sent.status_code, "belongs to an admin" in sent.text) == (403, True)


@pytest.mark.slow
def test_another_sites_page_can_do_nothing_in_its_visitors_name(portal: RunningPortal) -> None:
    admin = portal.client("admin")
    elsewhere = {"origin": "https://elsewhere.example"}
    assert admin.post("/api/token", headers=elsewhere).status_code == 403
    assert admin.get("/", headers={"host": "elsewhere.example"}).status_code == 421


@pytest.mark.slow
def test_the_eleventh_wrong_password_is_not_looked_at(portal: RunningPortal) -> None:
    portal.client("viewer")
    nobody = portal.client()
    wrong = {"name": "viewer", "password": "wrong"}
    answers = [nobody.post("/api/login", json=wrong).status_code for _ in range(11)]
    assert answers == [403] * 10 + [429]
    forged = {"x-forwarded-for": "198.51.100.7"}
    assert nobody.post("/api/login", json=wrong, headers=forged).status_code == 429
    portal.client("runner")
    assert nobody.post("/api/login", json={"name": "runner", "password": "p" * 10}).is_success
    assert portal.parts.accounts.sign_in("viewer", "p" * 10, "another client")


@pytest.mark.slow
def test_a_link_is_used_once_and_the_last_admin_stays(portal: RunningPortal) -> None:
    secret = portal.parts.accounts.invite_first()
    given = {"invitation": secret, "password": "a long password"}
    client = portal.client()
    assert client.post("/api/invitation", json=given).status_code == 200
    assert portal.client().post("/api/invitation", json=given).status_code == 403
    assert portal.parts.accounts.invite_first() == ""
    assert client.get("/api/points").content == bytes(4)  # no cameras yet
    me = client.get("/api/portal").json()["user"]["id"]
    assert client.delete(f"/api/users/{me}").status_code == 400
    token = client.post("/api/token").json()["token"]
    bearer = {"authorization": f"Bearer {token}"}
    assert portal.client().get("/api/users", headers=bearer).status_code == 200


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "[::1]", "[::ffff:127.0.0.1]"])
def test_strangers_cannot_reach_into_the_portals_network(host: str) -> None:
    # A broken guard would connect, so test_private_network.py only classifies other addresses.
    address = f"{host}:{free_port()}"
    with pytest.raises(CaptureError, match="private network"):
        fetch_jpeg(f"http://{address}/a.jpg", trusted=False)
    for scheme in ("http", "rtsp"):
        source = parse_source(f"{scheme}://{address}/a?edge.private=0")
        with pytest.raises(CaptureError, match="private network"):
            open_reader(source, time.sleep)


def test_nor_can_they_by_a_redirect(monkeypatch: pytest.MonkeyPatch) -> None:
    # A stand-in for a public host: this machine's second address.
    real = http_client.refuse_private
    monkeypatch.setattr(
        http_client, "refuse_private", lambda host: None if host == "127.0.0.2" else real(host)
    )

    async def redirect(request: Request) -> Response:
        return RedirectResponse(f"http://127.0.0.1:{free_port()}/inside.jpg")

    server = HttpServer(Starlette(routes=[Route("/a.jpg", redirect)]), "127.0.0.2:0")
    server.start()
    with closing(server), pytest.raises(CaptureError, match="private network"):
        fetch_jpeg(f"{server.url}/a.jpg", trusted=False)


def run_job(portal: RunningPortal, **fields: Any) -> tuple[httpx.Client, int]:
    guest = portal.client()
    wanted = {"program": "image_archival", "cameras": [1, 2], "fps": 2, "seconds": 4, **fields}
    assert guest.post("/api/estimates", json=wanted).json()["usd"] > 0
    answer = guest.post("/api/jobs", json=wanted)
    assert answer.status_code == 200, answer.text
    return guest, answer.json()["id"]


def test_a_job_survives_a_kill_and_ends_with_results_to_take_home(
    demo_portal: RunningPortal,
) -> None:
    guest, job = run_job(demo_portal)
    process = demo_portal.parts.jobs.process(job)

    def state() -> str:
        return str(guest.get(f"/api/jobs/{job}").json()["state"])

    wait_for(lambda: state() == "running", "a result", every=0.1)
    for pid in process.pids():
        os.kill(pid, signal.SIGKILL)
    wait_for(lambda: state() == "done", "the job's end", every=0.2)
    table = guest.get(f"/api/jobs/{job}/results.csv").text.splitlines()
    frames = guest.get(f"/api/jobs/{job}").json()["frames"]
    assert sum(frames.values()) >= len(table) - 1, "those before the kill count too"
    assert table[0] == "\ufeffcamera_id,camera,latitude,longitude,time,state,reason,bytes"
    assert {line.split(",")[1] for line in table[1:]} == {"State Street", "Alexanderplatz"}
    lines = guest.get(f"/api/jobs/{job}/results.jsonl").text.splitlines()
    assert len(lines) == len(table) - 1
    assert json.loads(lines[0])["camera_id"] in (1, 2)
    archive = zipfile.ZipFile(io.BytesIO(guest.get(f"/api/jobs/{job}/pictures.zip").content))
    assert archive.testzip() is None
    assert len(archive.namelist()) == sum(json.loads(line)["state"] != "failed" for line in lines)
    assert archive.namelist() == re.findall(r'"file":"([^"]+)"', "".join(lines))
    assert archive.read(archive.namelist()[0])[:2] == b"\xff\xd8"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("params", "status", "message"),
    [
        ({"clases": ["car"]}, 400, 'unknown parameter; did you mean "classes"?'),
        ({"score": 2}, 400, "expected a score above 0 and up to 1"),
        ({"model": None}, 400, "leave it out to use its default"),
        ({"classes": ["car"] * 9000}, 400, "more than 32 kB"),
        ({"model": "/etc/site.onnx"}, 403, "only an admin may give a path or an address"),
        ({"model": " site.onnx@64x64"}, 403, "only an admin"),
        ({"model": "http://127.0.0.1:1/site"}, 403, "only an admin"),
    ],
)
def test_a_jobs_parameters_are_checked(demo_portal, params, status, message) -> None:
    job = {"program": "watch", "cameras": [1], "fps": 1, "seconds": 4, "params": params}
    runner = demo_portal.client("runner")
    for route in ("estimates", "jobs"):
        answer = runner.post(f"/api/{route}", json=job)
        assert (answer.status_code, message in str(answer.json())) == (status, True), answer.text


@pytest.mark.slow
def test_a_job_runs_with_its_parameters(demo_portal, tmp_path) -> None:
    model = write_detector(tmp_path / "models" / "site.onnx", "helmet")
    params = {"model": str(model), "classes": "helmet", "regions": "frame"}
    job = {"program": "watch", "cameras": [1], "fps": 5, "seconds": 600, "params": params}
    admin = demo_portal.client("admin")

    path = f"/api/jobs/{admin.post('/api/jobs', json=job).json()['id']}"

    wait_for(lambda: '"helmet"' in admin.get(f"{path}/results.jsonl").text, "a helmet", every=0.2)
    assert admin.get(path).json()["params"] == params
    admin.post(f"{path}/stop")
    wait_for(lambda: admin.get(path).json()["state"] == "stopped", "the job's end", every=0.2)


def test_a_programs_needs_are_not_measured_from_the_end_of_a_job(
    portal: RunningPortal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("edgesdk.fleet.portal.jobs.needs._MEASURE_S", 0.0)
    used = [Usage(1, 1, 1, 1, 2, 10), Usage(2, 1, 2, 1, 2, 20), Usage(99, 1, 0, 0, 0, 21)]
    process = Mock(usage=Mock(side_effect=used))
    row: Any = {"id": 1, "program": "image_archival", "cameras": "[1, 2]", "params": "{}"}
    needs = []
    for _ in used:
        portal.parts.jobs._needs.measure(row, process)
        needs.append(portal.parts.jobs._needs.measured("image_archival"))
    assert needs[0] is None
    assert needs[2] == needs[1] is not None
    assert needs[1].frame_cpu == pytest.approx(0.1)


@pytest.mark.slow
def test_machines_that_see_no_camera_are_not_paid_for_until_the_jobs_end(
    portal: RunningPortal, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs = portal.parts.jobs
    process = Mock(running=lambda: True, result_bytes=lambda: 0, folder=portal.folder)
    monkeypatch.setattr(jobs, "process", lambda job: process)
    jobs._database.read.execute(
        "INSERT INTO job (program, fps, seconds, cameras, state, created, rented_usd) "
        "VALUES ('image_archival', 1, 86400, '[1]', 'starting', 0, 9)"
    )
    wait_for(lambda: jobs.row(1)["state"] == "stopping", "its end", every=0.05)
    assert "machines can reach" in jobs.row(1)["reason"]


def test_a_script_reads_no_password_by_passing_its_file_as_an_image(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text(SECRET)
    (tmp_path / "results.pictures").mkdir()
    (tmp_path / "results.pictures" / "a.jpg").write_bytes(b"picture")
    found = [
        image_bytes(tmp_path / "results.jsonl", {"file": name})
        for name in ("results.pictures/a.jpg", "node.toml", "results.pictures/../node.toml")
    ]
    assert found == [b"picture", None, None]
    assert image_bytes(tmp_path / "results.jsonl", {"jpeg": 5}) is None


def test_a_table_has_so_many_columns_only_and_no_formula(tmp_path: Path) -> None:
    """A script may call its numbers anything, and each frame's otherwise."""
    record = {"camera": "c1", "captured": {"utc_ns": 0}, "state": "ok", "reason": None}
    some = [
        {**record, "outputs": {"output": {f"={frame}.{i}": "\t=1" for i in range(700)}}}
        for frame in range(3)
    ]
    file = tmp_path / "results.jsonl"
    file.write_text("".join(json.dumps(one) + "\n" for one in some))
    table = list(csv.reader(io.StringIO(b"".join(results_csv(file, {})).decode(), newline="")))
    assert [len(row) for row in table] == [1007] * 4
    assert {table[0][7], table[1][7]} == {"'=0.0", "'\t=1"}


@pytest.mark.slow
def test_a_new_portal_adopts_running_jobs_and_stops_them(demo_portal: RunningPortal) -> None:
    from edgesdk.fleet.portal.jobs.supervisor import Jobs

    guest, job = run_job(demo_portal, seconds=600)
    parts = demo_portal.parts
    wait_for(lambda: parts.jobs.process(job).result_bytes(), "a result", every=0.1)
    parts.jobs.close()
    before = parts.jobs.process(job).pids()
    later = Jobs(parts.jobs._database, parts.cameras, parts.programs, demo_portal.folder / "jobs")
    later.start()
    try:
        assert later.process(job).pids() == before
        assert guest.post(f"/api/jobs/{job}/stop").status_code == 200
        wait_for(lambda: later.row(job)["state"] == "stopped", "the job's end")
        assert not later.process(job).running()
    finally:
        later.close(end_jobs=True)


@pytest.mark.slow
def test_a_script_is_uploaded_by_authors_and_runs_in_its_sandbox(
    demo_portal: RunningPortal,
) -> None:
    try:
        check_sandbox()
    except ProgramError as error:
        pytest.skip(f"scripts need bubblewrap: {error}")
    author = demo_portal.client("author")
    assert demo_portal.client().post("/api/programs?name=bright", content=SCRIPT).status_code == 403
    answer = author.post("/api/programs?name=bright", content="video = = 1")
    assert "line 1" in answer.json()["error"]
    answer = author.post("/api/programs?name=bright (1).py", content=SCRIPT)
    assert answer.json() == {"name": "bright_1"}
    _, job = run_job(demo_portal, program="bright_1", trial=True)
    wait_for(lambda: author.get(f"/api/jobs/{job}").json()["bytes"], "a result", every=0.2)
    table = author.get(f"/api/jobs/{job}/results.csv").text.splitlines()
    assert table[0].endswith("bright,home")
    assert table[1].endswith("False")
    assert "[State Street] size (360, 640, 3)\n" in author.get(f"/api/jobs/{job}").json()["log"]
    assert demo_portal.client().delete(f"/api/jobs/{job}").status_code == 200  # while it runs
    wait_for(lambda: not (demo_portal.folder / "jobs" / str(job)).exists(), "its removal")
    assert not demo_portal.parts.jobs.process(job).running()
