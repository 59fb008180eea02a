"""A manager that begins where another ended, with a plan that puts a stream elsewhere."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from edgesdk.fleet.providers.local import LocalProcesses
from tests.fleet.control.site import managed, results, step_until

APPLICATION = """
import edgesdk as edge

@edge.operator(version=1, state=dict)
def tally(state, frame, info: edge.FrameInfo) -> edge.Measurement:
    state["n"] = state.get("n", 0) + 1
    return edge.Measurement("tally", {"n": state["n"]})

@edge.app(deadline="1s")
def count(camera: edge.Camera):
    return {"tally": camera.sample(fps=5).apply(tally)}
"""
FLEET = """
[streams.count]
count = 2
fps = 5
app = "tally.py:count"
needs = { cpu = 0.3, memory = 0.1 }
cameras = { a = "synthetic:?width=96&height=64&fps=10", b = "synthetic:?width=96&height=64&fps=10" }
[machines.box]
existing = true
limit = 2
capacity = { cpu = 1.2, memory = 4 }
"""


@pytest.mark.slow
def test_a_stream_that_the_new_plan_moves_keeps_its_state(tmp_path: Path) -> None:
    (tmp_path / "tally.py").write_text(APPLICATION)
    (tmp_path / "first.toml").write_text(FLEET)
    (tmp_path / "second.toml").write_text(FLEET.replace("cpu = 1.2", "cpu = 0.6"))
    nodes = LocalProcesses(tmp_path / "nodes", {"box": 2})
    told: list[str] = []
    try:
        first = managed(tmp_path / "first.toml", nodes, report=told.append)
        step_until(first, lambda: first.settled)
        (old,) = set(first.where().values())
        step_until(first, lambda: len(results(tmp_path / "nodes" / old, "a")) > 10)
        second = managed(tmp_path / "second.toml", nodes, report=told.append)
        (moved,) = {c for c, at in second.where().items() if at != old}
        assert second.migrations == 1
        new, camera = second.where()[moved], moved.rpartition("/")[2]
        step_until(second, lambda: results(tmp_path / "nodes" / new, camera))
        assert any(f"{moved}: {old} -> {new}" in words for words in told)
        assert results(tmp_path / "nodes" / new, camera)[0]["outputs"]["tally"]["n"] > 10
        (tmp_path / "empty.toml").write_text(FLEET[FLEET.index("[machines") :])
        saved = [tmp_path / "nodes" / name for name in (old, new)]
        last = managed(tmp_path / "empty.toml", nodes, report=told.append)
        step_until(last, lambda: last.settled)
        for folder in saved:
            (file,) = folder.rglob("assignment.json")
            assert json.loads(file.read_text())["apps"] == {}
    finally:
        print(*told, sep="\n")
        nodes.close()
