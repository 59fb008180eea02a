"""The README's first command, with its real detector and video, from the user's own cache.

The step ``demo`` of .ci/run runs this file.
"""

import os
import re
import signal
import subprocess
import sys

import av
import httpx
import pytest

from edgesdk.errors import NetworkUnavailable
from tests.waiting import PATIENCE, children_running, wait_for


@pytest.mark.timeout(900)
def test_the_tour_fails_over_offloads_and_leaves_only_its_video(tmp_path):
    (tmp_path / "tmp").mkdir()
    (tmp_path / "tour.mp4").write_text("an earlier tour")
    folders = {"XDG_STATE_HOME": str(tmp_path / "state"), "TMPDIR": str(tmp_path / "tmp")}
    command = [sys.executable, "-m", "edgesdk", "tour", "--duration", "2", "--keep-running"]
    command += ["--web", "127.0.0.1:0"]
    log = tmp_path / "log"
    with log.open("w") as out:
        tour = subprocess.Popen(command, cwd=tmp_path, env=os.environ | folders, stdout=out)

    def get(route):
        return httpx.get(url + route, timeout=PATIENCE, trust_env=False).json()

    def speeds():
        return get("/past/counts")["counters"][0]["total"].get("speeds", {})

    def paths():
        options = {"json": {"with_paths": True}, "timeout": PATIENCE, "trust_env": False}
        return httpx.post(f"{url}/cameras/campus/paths", **options).json()

    try:
        for stage in ("Setting up", "records the camera", "Open", "taken over", "Ctrl-C"):
            wait_for(lambda text=stage: text in log.read_text() or tour.poll(), stage, every=0.2)
        if tour.returncode == NetworkUnavailable.exit_code:
            pytest.skip("package registry out of reach")
        url = re.search(r"Open (\S+)", log.read_text())[1]
        assert get("/cameras")["cameras"]["campus"]["camera"]["owner"] == "second"
        wait_for(lambda: get("/past/counts")["counters"][0]["total"]["classes"], every=1)
        assert get("/past/events")["events"]
        wait_for(lambda: speeds().get("person", {}).get("count"), "a speed", every=1)
        wait_for(lambda: paths()["paths"], "the editor's paths", every=1)

        def flows():
            nodes = get("/cluster/activity")["nodes"]
            return [(node["node"], *node["offloaded"]) for node in nodes if node["offloaded"]]

        assert wait_for(flows, "the flow on the page Cluster", every=1) == [("first", "second")]

        agents = children_running(" agent ", tour.pid)
        sockets = [sock for agent in agents for sock in agent.net_connections("tcp")]
        assert {sock.laddr.ip for sock in sockets} == {"127.0.0.1"}
    finally:
        tour.send_signal(signal.SIGINT)
        exit_code = tour.wait(300)

    assert exit_code == 0
    counts = re.search(r"Counts of both nodes: in (\d+), out (\d+)", log.read_text())
    assert int(counts[1]) + int(counts[2]) > 0
    assert re.search(r"Counts of both nodes: .*median speed [\d.]+ km/h", log.read_text())
    assert int(re.search(r"Offloaded frames: (\d+)", log.read_text())[1]) > 0
    with av.open(str(tmp_path / "tour-2.mp4")) as clip:
        assert clip.streams.video[0].frames > 20
    assert {path.name for path in tmp_path.iterdir()} == {"log", "tmp", "tour.mp4", "tour-2.mp4"}
    assert not list((tmp_path / "tmp").glob("edgesdk-tour-*"))
    assert not any(agent.is_running() for agent in agents)
