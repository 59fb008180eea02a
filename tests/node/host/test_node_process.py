"""A node subprocess is known by its identity, never by its working directory alone."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from edgesdk.config import Config, ListenAddress, NodeConfig, WebConfig, format_config, parse_config
from edgesdk.fleet.portal.jobs.process import JobProcess
from edgesdk.node.host.process import NodeProcess, stop_all
from tests.waiting import PATIENCE, wait_for

IDLE = Config(node=NodeConfig(state="state"), web=WebConfig(listen=ListenAddress("127.0.0.1:0")))


@pytest.fixture
def bystander(tmp_path: Path):
    with subprocess.Popen(["sleep", "600"], cwd=tmp_path, start_new_session=True) as process:
        yield process
        process.kill()


def test_a_bystander_in_the_folder_is_not_the_job(tmp_path: Path, bystander) -> None:
    for identity in ("", "{", json.dumps({"pid": bystander.pid, "started": 1, "boot": ""})):
        if identity:  # damaged, or of an earlier process with this pid
            (tmp_path / "process.json").write_text(identity)
        job = JobProcess(tmp_path)
        assert not job.running()
        job.stop()
        job.stop(force=True)
    assert bystander.poll() is None


def test_the_stored_start_time_is_in_the_kernels_ticks(tmp_path: Path, bystander) -> None:
    started = int(Path(f"/proc/{bystander.pid}/stat").read_text().split()[21])
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    identity = {"pid": bystander.pid, "started": started, "boot": boot}
    (tmp_path / "process.json").write_text(json.dumps(identity))
    assert NodeProcess(tmp_path).pids() == [bystander.pid]


@pytest.mark.slow
def test_a_node_is_adopted_with_its_address_and_stopped(tmp_path: Path, bystander) -> None:
    first = NodeProcess(tmp_path)
    first.configure(IDLE)
    first.start(["agent", "--config", "node.toml"], outlives=True)
    try:
        later = NodeProcess(tmp_path)
        wait_for(lambda: later.url)
        assert httpx.get(f"{later.url}/healthz", trust_env=False).status_code == 200
        assert later.pid == first.pid
        assert bystander.pid not in later.pids()
        stop_all([later], PATIENCE)
        wait_for(lambda: first.exit_code is not None)
        assert (first.exit_code, later.url, bystander.poll()) == (0, None, None)
    finally:
        stop_all([first], 0)


@pytest.mark.slow
def test_a_job_that_its_parent_did_not_record_is_adopted(tmp_path: Path, bystander) -> None:
    (tmp_path / "node.toml").write_text(
        'node.state = "s"\nweb.listen = "127.0.0.1:0"\nserve.frigate = []\n'
    )
    command = [sys.executable, "-m", "edgesdk", "run", "--config", "node.toml"]
    with (tmp_path / "log.txt").open("wb") as log:
        old = subprocess.Popen(command, cwd=tmp_path, stderr=log, start_new_session=True)
    try:
        job = JobProcess(tmp_path)
        wait_for(lambda: b"previews: " in (tmp_path / "log.txt").read_bytes())
        assert job.pids()[0] == old.pid
        job.stop()
        assert (old.wait(PATIENCE), job.running(), bystander.poll()) == (0, False, None)
    finally:
        old.kill()


def test_a_configuration_survives_being_written() -> None:
    config = parse_config(r"""
        cameras."a.b" = {uri = "rtsp://u:p\"\\😀@host/x", keep = "7d"}
        apps.x = {app = "x.py:x", cameras = [], deadline = "1500ms", fps = 0.5, exact = false}
        history.path = "h\u007f\n"
        serve = {}
        emulated = {name = "e", models = {"m.1" = {base = "5ms"}}}
    """)
    assert parse_config(format_config(config)) == config
