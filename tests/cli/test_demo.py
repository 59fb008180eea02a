"""``edgesdk demo``, with its real detector and video, from the user's own cache."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest

from edgesdk.cli.demo import demo_lines
from edgesdk.node.demo.report import fresh_results
from edgesdk.node.demo.scenes import SCENES
from edgesdk.node.demo.summary import DemoSummary
from tests.waiting import children_running, wait_for

NO_NETWORK = 6
PATIENCE_S = 300.0
"""Seconds: the first demo on a machine compiles its detector."""

pytestmark = [pytest.mark.timeout(900), pytest.mark.slow, pytest.mark.realtime]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("demo")


def start_demo(folder: Path, seconds: int) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "edgesdk.cli.entry", "demo", "--duration", str(seconds), "--json"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "XDG_STATE_HOME": str(folder / "state")},
        cwd=folder,
    )


def summary_of(process: subprocess.Popen[str]) -> dict[str, Any]:
    """Waits for the demo's summary. Skips if neither the cache nor the registry has its files."""
    out, errors = process.communicate(timeout=PATIENCE_S)
    if process.returncode == NO_NETWORK:
        pytest.skip("package registry out of reach")
    assert process.returncode == 0, errors
    document: dict[str, Any] = json.loads(out)
    return document


@pytest.fixture(scope="module")
def ended(folder: Path) -> dict[str, Any]:
    """The summary of a demo in which a node is killed, and which Ctrl-C ends in its second half."""
    process = start_demo(folder, 12)

    def hall() -> psutil.Process | None:
        return next(iter(children_running("/hall/", process.pid)), None)

    def has_played(half: int) -> bool:
        """Whether the crossing has a result in half 1 or 2. Incarnation 1 is the warm-up."""
        results = folder / "results.jsonl"
        lines = results.read_bytes().split(b"\n")[:-1] if results.exists() else []
        return process.poll() is not None or any(
            one["camera"] == "crossing" and one["incarnation"] > half
            for one in map(json.loads, lines)
        )

    wait_for(lambda: has_played(1), "the first half", every=0.2)
    if (victim := hall()) is not None:
        victim.kill()
        wait_for(lambda: (again := hall()) and again.pid != victim.pid, "its restart", every=0.2)
        wait_for(lambda: has_played(2), "the second half", every=0.2)
        process.send_signal(signal.SIGINT)
    return summary_of(process)


def test_both_halves_replay_the_same_frames(tmp_path: Path, records: Any) -> None:
    summary = summary_of(start_demo(tmp_path, 6))
    offered = {scene.name: len(scene.offered_frames(3)) for scene in SCENES}
    assert min(offered.values()) > 1
    results = records(tmp_path / summary["results"])
    for incarnation, name in enumerate(("with_cluster", "without_cluster"), 2):
        half = summary[name]
        assert half["passed_by_camera"] == offered
        played = [result for result in results if result["incarnation"] == incarnation]
        assert {result["camera"]: result["sequence"] for result in played} == offered
        assert half["ok"] == sum(result["state"] == "ok" for result in played)
    # The nodes' own counters cover both halves and the warm-up frame.
    for camera, counted in summary["applications"]["people"]["cameras"].items():
        assert counted["frames"]["passed"] == 2 * offered[camera] + 1


def test_demo_leaves_a_summary_results_and_an_image(
    ended: dict[str, Any], folder: Path, records: Any
) -> None:
    assert ended["command"] == "demo"
    cameras = ended["applications"]["people"]["cameras"]
    assert cameras.keys() >= {"street", "crossing", "garden"}  # the other may still have started
    for one in cameras.values():
        frames = one["frames"]
        assert frames["captured"] == frames["skipped_sample"] + frames["held"] + frames["passed"]
        assert frames["passed"] == sum(frames[s] for s in ("ok", "late", "dropped", "failed"))
    found = records(folder / ended["results"])
    assert len({record["id"] for record in found}) == len(found) > 0
    assert (folder / ended["picture"]).read_bytes().startswith(b"\xff\xd8")
    assert ended["people"] >= 1


def test_demo_shows_its_halves_side_by_side(ended: dict[str, Any]) -> None:
    together, alone = ended["with_cluster"], ended["without_cluster"]
    for half in (together, alone):
        assert half["passed"] == sum(half[s] for s in ("ok", "late", "dropped", "failed")) > 0
        assert half["goodput"] == pytest.approx(half["ok"] / half["passed"])
    assert together["elsewhere"] > 0
    assert alone["elsewhere"] == 0  # from there on no frame left its node
    nodes = ended["nodes"].values()
    assert sum(node["offloaded"] for node in nodes) > 0
    assert sum(node["received"] for node in nodes) > 0
    told = "\n".join(demo_lines(msgspec.convert(ended, DemoSummary)))
    assert "with the cluster" in told
    assert "emulated accelerators" in told
    assert "every one is accounted for" in told


def test_a_node_killed_from_elsewhere_is_survived_and_comes_back(ended: dict[str, Any]) -> None:
    deaths = {name: node["deaths"] for name, node in ended["nodes"].items()}
    assert deaths == {"street": [], "crossing": [], "hall": ["killed by SIGKILL"], "garden": []}
    assert ended["accounted"] is True
    offered = {scene.name: len(scene.offered_frames(6)) for scene in SCENES}
    assert ended["with_cluster"]["passed_by_camera"] == offered


def test_demo_writes_beside_results_that_are_there(tmp_path: Path) -> None:
    # The first is as a demo's own line: so are those of the tutorial's application.
    there = {"results.jsonl": '{"app":"people","camera":"street"}\n', "results-2.jsonl": "mine"}
    for name, text in there.items():
        (tmp_path / name).write_text(text)
    assert fresh_results(tmp_path) == tmp_path / "results-3.jsonl"
    assert {name: (tmp_path / name).read_text() for name in there} == there
