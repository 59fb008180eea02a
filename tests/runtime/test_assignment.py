"""What a planner gives an agent to do, on top of the agent's own file."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from edgesdk.config import load_config, parse_config
from edgesdk.errors import CaptureError, ConfigError, EdgeError
from edgesdk.runtime.agent import Agent
from edgesdk.runtime.management.assignment import assigned, read_assignments

LIVE = "synthetic:?width=128&height=96&fps=40&seed={}"
SECRET = "s3cret-word"
APPLICATION = """
import edgesdk as edge

@edge.app(deadline="60s")
def finder(camera: edge.Camera):
    return camera.detect({cells!r}, score=0.3)
"""


def given(
    cameras: dict[str, str], apps: dict[str, list[str]], address: str = "apps.py:finder"
) -> dict[str, Any]:
    return {
        "schema": 1,
        "cameras": {name: {"uri": uri} for name, uri in cameras.items()},
        "apps": {name: {"app": address, "cameras": wanted} for name, wanted in apps.items()},
    }


OWN = parse_config(
    '[cameras.a]\nuri = "synthetic:"\n[cameras.b]\nuri = "synthetic:?seed=2"\n'
    '[apps.people]\napp = "x.py:people"\ncameras = ["a"]\n'
)


def test_an_assignment_adds_to_the_file_and_takes_nothing_away() -> None:
    document = given({"c": "synthetic:?seed=3"}, {"cars": ["b", "c"]}, "y.py:cars")
    found = assigned(OWN, read_assignments(document))
    assert set(found.cameras) == {"a", "b", "c"}
    assert found.apps["people"] == OWN.apps["people"]
    assert found.apps["cars"].cameras == ("b", "c")
    assert assigned(OWN, read_assignments({})) == OWN


def test_an_application_of_both_runs_on_the_cameras_of_both() -> None:
    document = given({}, {"people": ["b"]}, "x.py:people")
    assert assigned(OWN, read_assignments(document)).apps["people"].cameras == ("a", "b")


@pytest.mark.parametrize(
    ("document", "said"),
    [
        (given({"a": "synthetic:?seed=9"}, {}), "a different source"),
        (given({}, {"people": ["a"]}, "other.py:people"), "x.py:people"),
        (given({}, {"cars": ["nowhere"]}), "nowhere"),
        (given({"c": f"rtsp://me:{SECRET}@h/x?edge.timeout=never"}, {}), "camera c"),
        ({"cameras": {"c": {}}}, "uri"),
        ({"cameras": {"../c": {"uri": "synthetic:"}}}, "assignment"),
        ({"apps": {"x": {"app": "no address"}}}, "assignment"),
        ({"apps": {"x": {"app": "x.py:x", "deadline": "soon"}}}, "assignment"),
        ({"extra": 1}, "extra"),
        ([], "assignment"),
        (given({f"c{n}": "synthetic:" for n in range(5000)}, {}), "more than"),
    ],
)
def test_a_conflicting_or_invalid_assignment_is_refused_by_name(document: Any, said: str) -> None:
    with pytest.raises(ConfigError, match=said) as caught:
        assigned(OWN, read_assignments(document))
    assert SECRET not in str(caught.value)


@pytest.fixture
def start(tmp_path: Path, cards: Any) -> Iterator[Callable[[], Agent]]:
    (tmp_path / "apps.py").write_text(APPLICATION.format(cells=cards.cells))
    file = tmp_path / "node.toml"
    file.write_text(
        '[node]\nname = "n"\nstate = "state"\n[results]\nout = "out.jsonl"\n'
        f'[cameras.a]\nuri = "{LIVE.format(1)}"\n[apps.mine]\napp = "apps.py:finder"\n'
        'cameras = ["a"]\n'
    )
    started: list[Agent] = []

    def begin() -> Agent:
        agent = Agent(lambda: load_config(file), folder=tmp_path)
        started.append(agent)
        agent.start()
        return agent

    yield begin
    for agent in started:
        agent.stop()


def pairs(agent: Agent) -> set[tuple[str, str]]:
    assert agent.node.plan is not None
    return set(agent.node.plan.outputs)


@pytest.mark.slow
def test_an_assignment_runs_and_holds_over_a_restart_until_it_is_taken_back(
    start: Callable[[], Agent], tmp_path: Path, wait_for: Any, records: Any
) -> None:
    agent = start()
    found = agent.assign(given({"c": LIVE.format(3)}, {"theirs": ["a", "c"]}))
    assert (found.cameras_added, found.apps_added) == (["c"], ["theirs"])
    result_streams = agent.node.result_streams
    wait_for(
        lambda: result_streams["theirs", "c"].channel.counts.ok > 5, "results of what was assigned"
    )
    agent.stop()
    kept = tmp_path / "state" / "assignment.json"
    assert kept.stat().st_mode & 0o777 == 0o600
    agent = start()
    assert pairs(agent) == {("mine", "a"), ("theirs", "a"), ("theirs", "c")}
    agent.reload()
    assert pairs(agent) == {("mine", "a"), ("theirs", "a"), ("theirs", "c")}
    found = agent.assign(None)
    assert (found.cameras_removed, found.apps_removed) == (["c"], ["theirs"])
    assert not kept.exists()
    agent.stop()
    keys = [
        (r["app"], r["camera"], r["incarnation"], r["sequence"])
        for r in records(tmp_path / "out.jsonl")
    ]
    assert len(keys) == len(set(keys))


@pytest.mark.slow
def test_an_assignment_that_cannot_run_changes_nothing_and_is_not_kept(
    start: Callable[[], Agent], tmp_path: Path
) -> None:
    agent = start()
    with pytest.raises(CaptureError, match=r"gone\.mp4"):
        agent.assign(given({"c": "gone.mp4"}, {"theirs": ["c"]}))
    assert pairs(agent) == {("mine", "a")}
    assert agent.assignments.cameras == {}
    assert not (tmp_path / "state" / "assignment.json").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    "text", ["no json", json.dumps(given({}, {"theirs": ["a"]}, "gone.py:finder"))]
)
def test_an_agent_starts_although_its_assignment_can_no_longer_run(
    start: Callable[[], Agent], tmp_path: Path, caplog: pytest.LogCaptureFixture, text: str
) -> None:
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / "assignment.json").write_text(text)
    agent = start()
    assert pairs(agent) == {("mine", "a")}
    assert "assigned" in caplog.text


@pytest.mark.slow
def test_a_job_stores_results_until_an_assignment_has_removed_it(start, tmp_path, wait_for):
    # Its outbox is empty while the file is missing, as it is when a reader keeps up.
    release = tmp_path / "release"
    (tmp_path / "held.py").write_text(
        "import os, time\nimport edgesdk as edge\n"
        "@edge.operator(version=1)\ndef hold(frame: edge.FrameView) -> int:\n"
        f"    while not os.path.exists({str(release)!r}):\n        time.sleep(0.01)\n    return 0\n"
        "@edge.app(deadline='60s')\ndef held(camera):\n"
        "    return camera.sample(fps=1).apply(hold)\n"
    )
    agent = start()
    agent.assign(given({}, {"job": ["a"]}, "held.py:held") | {"results": True})
    with pytest.raises(EdgeError, match=r"missing\.py"):
        agent.assign(given({}, {"refused": ["a"]}, "missing.py:app") | {"results": True})
    release.touch()
    wait_for(lambda: agent.read_results({"job": "job"}).records, "a result of the running job")
    with pytest.raises(EdgeError, match="no results for job 'refused'"):
        agent.read_results({"job": "refused"})
