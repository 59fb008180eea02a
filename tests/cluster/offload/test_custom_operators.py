"""Users' own operators run on peers that have the same, and on no other: against real agents."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from edgesdk import load_application
from edgesdk.cluster.transport.group_format import DEFAULT_CODEC
from edgesdk.runtime import Node
from tests.cluster.agents import Agent, Cluster, ledger_closes
from tests.waiting import PATIENCE, wait_for

# A node always has its own operators, so only overload makes it offload them.
pytestmark = [pytest.mark.slow, pytest.mark.realtime]

Record = dict[str, Any]

# At eight frames a second twice what one thread can do; to sleep leaves this machine to others.
FPS, PAUSE = 8, 0.25
SOURCE = """
import time
import zlib
from pathlib import Path

import numpy as np

import edgesdk as edge

@edge.operator(version={version})
def marks(pixels: np.ndarray, info: edge.FrameInfo, pause: float):
    if Path("broken").exists():
        raise RuntimeError("a library is missing")
    time.sleep(2 if Path("slow").exists() else pause)
    bits = zlib.crc32(np.ascontiguousarray(pixels))
    return {{"at": (info.sequence, info.width), "bits": bits, "rows": pixels.mean(axis=(1, 2))}}

@edge.operator(version=1)
def told(found):
    return {{"tuple": isinstance(found["at"], tuple), "rows": found["rows"].round(3).tolist(),
            "bits": found["bits"], "sequence": found["at"][0]}}

@edge.operator(version=1, state=dict)
def count(state: dict, found):
    state["n"] = state.get("n", 0) + 1
    return edge.Measurement("count", {{"n": state["n"]}})

@edge.app(deadline="900ms"{more})
def bright(camera: edge.Camera):
    found = camera.crop(box=(0.1, 0.1, 0.8, 0.9)).apply(marks, pause={pause})
    return {{"found": found.apply(told), "n": found.apply(count)}}
"""


def own(agent: Agent, *, version: int = 1, exact: bool = True, pause: float = PAUSE) -> Agent:
    """Gives *agent* the application with operators of its own."""
    source = SOURCE.format(version=version, more=", exact=True" if exact else "", pause=pause)
    (agent.folder / "bright.py").write_text(source)
    return agent


def without_camera(agent: Agent) -> Agent:
    """It has the application, and nothing to do."""
    file = agent.folder / "node.toml"
    text = re.sub(r"\[cameras\..*\]\nuri.*\nframes.*\n", "", file.read_text())
    file.write_text(text)
    return agent


def marks_of(records: list[Record]) -> list[Record]:
    """Who ran that operator."""
    return [p for r in records for p in r["provenance"] if p["operator"] == "marks"]


def away(agent: Agent) -> list[Record]:
    """Results whose marks another node made."""
    records = [r for r in agent.records() if r["state"] == "ok"]
    return [r for r in records if marks_of([r])[0]["offload"]]


@pytest.fixture(scope="module")
def cluster(cards: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three cameras that see far more than one thread can do, one node with time, and one that has
    time and another version of the operator."""
    with Cluster(tmp_path_factory.mktemp("own"), cards.cells) as made:
        own(made.add("cam", fps=FPS))
        own(made.add("loose", fps=FPS, cluster_keys="min_jpeg_quality = 95"), exact=False)
        own(made.add("private", fps=FPS, frames="node"), exact=False)
        without_camera(own(made.add("same")))
        own(made.add("newer", fps=1), version=2, pause=0.0)
        for agent in made.agents.values():
            agent.start()
        for agent in made.agents.values():
            others = made.agents.keys() - {agent.name}
            wait_for(lambda a=agent, o=others: a.peers() >= o, f"{agent.name} meets all")
        yield made


def alone(folder: Path, frames: int) -> dict[int, Record]:
    """What one node makes of the same frames, by their number."""
    found: dict[int, Record] = {}
    uri = f"synthetic:?width=320&height=240&fps={FPS}&frames={frames}&pace=fast"
    (folder / "bright.py").write_text(SOURCE.format(version=1, more=", exact=True", pause=0.0))
    app: Any = load_application(f"{folder}/bright.py:bright")
    results: Callable[[Record], None] = lambda r: found.__setitem__(r["sequence"], r)  # noqa: E731
    with Node([app], {"cam": uri}, on_result=results) as node:
        assert node.wait(PATIENCE)
    return found


def test_an_operator_runs_on_peers_that_have_the_same_and_on_no_others(
    cluster: Cluster, tmp_path: Path
) -> None:
    cam = cluster.agents["cam"]
    wait_for(lambda: len(away(cam)) >= 5, "frames were done by a peer")
    same = cluster.agents["same"]
    wait_for(lambda: same.status()["groups"]["returned"], "the peer has counted them")
    status = {name: agent.status() for name, agent in cluster.agents.items()}
    assert status["newer"]["groups"]["received"] == 0
    assert status["same"]["operators"] == status["newer"]["operators"] == ["marks", "told"]

    records = away(cam)
    mine = alone(tmp_path, frames=max(record["sequence"] for record in records) + 1)
    for record in records:
        assert record["outputs"]["found"] == mine[record["sequence"]]["outputs"]["found"]
        assert record["outputs"]["found"]["tuple"]
        (elsewhere,) = marks_of([record])
        assert elsewhere["executed_on"] != "newer/python:CPU", "it has another version"
        assert (elsewhere["offload"]["origin"], elsewhere["offload"]["codec"]) == ("cam", None)
        assert elsewhere["offload"]["differs"] == []
        assert 0 < elsewhere["offload"]["wire_ns"] <= record["timings_ns"]["wire"]
    here = [p for p in marks_of(cam.records()) if not p["offload"]]
    assert {p["executed_on"] for p in here} == {"cam/python:CPU"}
    # The node that has the camera runs it too, and to the same execution id.
    assert {p["execution_id"] for p in marks_of(records)} == {p["execution_id"] for p in here}
    # State lives with its stream: what needs it saw every frame that has a result, in order.
    counts = [r["outputs"]["n"]["n"] for r in cam.records() if r["state"] == "ok"]
    assert counts == sorted(set(counts))


def test_frames_travel_compressed_and_those_of_a_camera_that_is_private_do_not(
    cluster: Cluster,
) -> None:
    loose, private = cluster.agents["loose"], cluster.agents["private"]
    wait_for(lambda: away(loose), "frames were done by a peer")
    for made in marks_of(away(loose)):
        assert made["offload"]["codec"].startswith(DEFAULT_CODEC)
        assert made["offload"]["differs"] == ["wire codec"]
    wait_for(lambda: len(private.records()) > 8, "the private camera's results")
    assert [p for r in private.records() for p in r["provenance"] if p["offload"]] == []
    assert private.status()["groups"]["offloaded"] == 0


def test_an_operator_error_on_a_peer_names_the_peer(cluster: Cluster) -> None:
    cam = cluster.agents["cam"]
    wait_for(lambda: len(away(cam)) >= 5, "frames were done by a peer")
    # Being slow, it has no time for a second try, however few frames come.
    faults = cluster.agents["same"].folder / "broken", cam.folder / "slow"
    for fault in faults:
        fault.touch()

    def failed() -> list[Record]:
        return [r for r in cam.records() if r["state"] == "failed"]

    try:
        failures = wait_for(failed, "a frame that only the peer had time for")
    finally:
        for fault in faults:
            fault.unlink()
        summary = cam.restart()

    for record in failures:
        assert re.match(
            r"same: marks \(bright\.py:\d+\): .*bright\.py:\d+: marks: "
            r"RuntimeError: a library is missing$",
            record["reason"],
        )
        assert record["outputs"] is None
    assert list(ledger_closes(summary)) == []
    assert summary["inferences"] == {}
    assert summary["placed"]["offloaded"] >= 5
