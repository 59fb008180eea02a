"""What the portal's machine does not hold runs on a cluster's nodes, or rented: real agents."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from edgesdk.errors import ProgramError
from edgesdk.fleet.portal.jobs.on_cluster import ClusterJob, JobCluster
from edgesdk.fleet.portal.jobs.on_launched_machines import LaunchSettings
from edgesdk.fleet.portal.jobs.supervisor import Jobs
from edgesdk.fleet.portal.server import run_portal
from edgesdk.fleet.providers.local import LocalProcesses
from edgesdk.runtime.scripts.sandbox import check_sandbox
from tests.fleet.portal.conftest import RunningPortal, _no_film
from tests.waiting import wait_for

BOX = "[machines.box]\ncapacity = { cpu = 4, memory = 8 }\nusd_per_hour = 0.1\n"


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[LocalProcesses]:
    found = LocalProcesses(tmp_path / "nodes", {"box": 1}, results=False)
    try:
        found.start("box")
        wait_for(lambda: all(host.state == "ready" for host in found.hosts().values()))
        yield found
    finally:
        found.close()


@pytest.mark.slow
def test_a_job_on_rented_machines_outlives_its_manager_and_leaves_none_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("edgesdk.fleet.portal.server.ModelRegistry.asset", _no_film)
    monkeypatch.setattr("edgesdk.fleet.portal.jobs.estimate.cores", lambda: 0)
    rental = LaunchSettings(BOX, ["--provider", "local"], 0.3)
    with run_portal(tmp_path, "127.0.0.1:0", demo=True, launch_settings=rental) as (parts, url):
        guest = RunningPortal(parts, url, tmp_path).client()
        wanted = {"program": "image_archival", "cameras": [1, 2], "fps": 2, "seconds": 6}
        assert guest.post("/api/estimates", json=wanted).json()["place"] == "rented"
        job = guest.post("/api/jobs", json=wanted).json()["id"]
        refused = guest.post("/api/jobs", json=wanted)
        assert "$0.10 are left" in refused.json()["error"]
        process = parts.jobs.process(job)
        wait_for(process.result_bytes, "a result", every=0.1)
        os.kill(process.pids()[0], signal.SIGKILL)
        wait_for(lambda: parts.jobs.row(job)["state"] == "done", "the job's end", every=0.2)
        found = guest.get(f"/api/jobs/{job}").json()
        assert not process.pids()
    assert found["frames"]["ok"] > 4
    # An hour that was begun, and another one where the job's time was not over when it was killed.
    assert round(found["rented_usd"], 6) in (0.1, 0.2)


def test_a_camera_that_a_node_cannot_reach_is_reported(tmp_path: Path) -> None:
    cluster = Mock(states=lambda job: {"c1": "reconnecting", "c2": "streaming"})
    job = ClusterJob(tmp_path / "1", cluster, 0.1)
    job.cameras = {"c1": "rtsp://192.0.2.1/", "c2": "rtsp://192.0.2.2/"}
    job.poll(0.0)
    assert [bool(one["reason"]) for one in job.camera_states(running=True).values()] == [
        True,
        False,
    ]


def cluster_of(nodes: LocalProcesses) -> JobCluster:
    return JobCluster(nodes.operator, [host.address for host in nodes.hosts().values()])  # type: ignore[misc]


@pytest.mark.slow
def test_a_job_runs_on_the_nodes_while_the_portal_is_away_and_its_results_come_home(
    nodes: LocalProcesses, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("edgesdk.fleet.portal.server.ModelRegistry.asset", _no_film)
    monkeypatch.setattr("edgesdk.fleet.portal.jobs.estimate.cores", lambda: 0)  # a small machine
    folder = tmp_path / "portal"
    with run_portal(folder, "127.0.0.1:0", demo=True, cluster=cluster_of(nodes)) as (parts, url):
        guest = RunningPortal(parts, url, folder).client()
        wanted = {"program": "image_archival", "cameras": [1, 2], "fps": 2, "seconds": 4}

        def place() -> Any:
            return guest.post("/api/estimates", json=wanted).json()["place"]

        wait_for(lambda: place() == "nodes", "the nodes", every=0.2)
        job = guest.post("/api/jobs", json=wanted).json()["id"]
        wait_for(lambda: parts.jobs.process(job).result_bytes(), "a result", every=0.1)
        parts.jobs.close()
        later = Jobs(
            parts.jobs._database, parts.cameras, parts.programs, folder / "jobs", cluster_of(nodes)
        )
        later.start()
        try:
            wait_for(lambda: later.row(job)["state"] == "done", "the job's end", every=0.2)
        finally:
            later.close(end_jobs=True)
        counted = guest.get(f"/api/jobs/{job}").json()["frames"]["ok"]
        lines = guest.get(f"/api/jobs/{job}/results.jsonl").text.splitlines()
    records = [json.loads(line) for line in lines]
    assert {record["camera_id"] for record in records} == {1, 2}
    keys = [(record["camera_id"], record["captured"]["utc_ns"]) for record in records]
    assert len(set(keys)) == len(keys)
    assert len(records) == counted > 0


@pytest.mark.slow
@pytest.mark.parametrize("place", ["nodes", "rented"])
def test_a_script_that_fails_after_its_last_frame_on_another_machine_fails_its_job(
    place, request, tmp_path, monkeypatch
):
    try:
        check_sandbox()
    except ProgramError as refusal:
        pytest.skip(f"scripts need bubblewrap: {refusal}")
    monkeypatch.setattr("edgesdk.fleet.portal.server.ModelRegistry.asset", _no_film)
    monkeypatch.setattr("edgesdk.fleet.portal.jobs.estimate.cores", lambda: 0)
    machines = {"launch_settings": LaunchSettings(BOX, ["--provider", "local"], 0.3)}
    if place == "nodes":
        machines = {"cluster": cluster_of(request.getfixturevalue("nodes"))}
    script = (
        "import cv2\nvideo = cv2.VideoCapture(0)\nwhile (frame := video.read()[1]) is not None:\n"
        "    cv2.imshow('all', frame)\nraise ValueError('late')\n"
    )
    folder = tmp_path / "portal"
    with run_portal(folder, "127.0.0.1:0", demo=True, **machines) as (parts, url):
        author = RunningPortal(parts, url, folder).client("author")
        author.post("/api/programs?name=mine", content=script).raise_for_status()
        wanted = {"program": "mine", "cameras": [1], "fps": 1, "seconds": 4}
        wait_for(
            lambda: author.post("/api/estimates", json=wanted).json()["place"] == place, every=0.2
        )
        job = author.post("/api/jobs", json=wanted).json()["id"]
        wait_for(lambda: parts.jobs.row(job)["ended"], "the job's end", every=0.2)
        found = author.get(f"/api/jobs/{job}").json()
    assert found["state"] == "failed"
    assert "ValueError: late (this happened at the job's end" in found["reason"]
    assert found["frames"]["failed"] == 0
