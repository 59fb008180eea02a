"""The examples run as their first lines say, on the demo's video."""

import json
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from edgesdk.errors import NetworkUnavailable
from edgesdk.models import ModelRegistry, default_cache
from tests.waiting import PATIENCE

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[1] / "examples"
CACHE = default_cache()

Command = Callable[..., tuple[int, str, str]]


@pytest.fixture(scope="session")
def street_video() -> Path:
    """The demo's video; its detector is pulled too."""
    registry = ModelRegistry(default_cache())
    try:
        registry.pull([registry.resolve("person-ssdlite")])
        return registry.asset("bikes.mp4")
    except NetworkUnavailable as error:
        pytest.skip(f"the package registry is away: {error}")


@pytest.fixture
def edgesdk(in_process: Command, monkeypatch: pytest.MonkeyPatch) -> Callable[..., str]:
    """Runs a command with the user's own cache, and returns its output."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(CACHE.parent))

    def run(*arguments: object) -> str:
        code, out, errors = in_process(*arguments)
        assert code == 0, errors
        return out

    return run


@pytest.fixture
def run(edgesdk: Callable[..., str], street_video: Path, tmp_path: Path) -> Callable[..., Any]:
    """Runs an example on the street; returns the summary and the records."""

    def run_example(
        example: str, *more: object, frames: int = 30
    ) -> tuple[dict[str, Any], list[dict[str, Any]]]:
        out = edgesdk(
            *("run", EXAMPLES / example, *more),
            *("--camera", f"street=file:{street_video}?pace=fast"),
            *("--out", "results.jsonl", "--frames", frames, "--json"),
        )
        lines = (tmp_path / "results.jsonl").read_text().splitlines()
        return json.loads(out), [json.loads(line) for line in lines]

    return run_example


def test_count_people(run: Callable[..., Any]) -> None:
    summary, records = run("count_people.py:people")
    camera = summary["applications"]["people"]["cameras"]["street"]
    assert camera["frames"]["captured"] == 30
    assert camera["frames"]["ok"] > 0
    assert {"tracks", "people", "line"} == set(records[0]["outputs"])


def test_cascade_classifies_each_person(
    run: Callable[..., Any],
    edgesdk: Callable[..., str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # A cache of this test alone, with the detector in it, compiled as it is.
    mine = tmp_path / "cache" / "edgesdk"
    shutil.copytree(CACHE / "models" / "person-ssdlite", mine / "models/person-ssdlite")
    (mine / "artefacts").symlink_to(CACHE / "artefacts")
    monkeypatch.setenv("XDG_CACHE_HOME", str(mine.parent))
    edgesdk("models", "add", EXAMPLES / "models" / "colour.toml")
    summary, records = run("cascade.py:colours", frames=100)
    ended = [record["outputs"] for record in records if record["outputs"]]
    people = [person for outputs in ended for person in outputs["people"]["items"]]
    assert people
    assert all(p["colour"] for p in people)
    assert summary["inferences"]["colour"] >= len(people)


def test_own_operators(run: Callable[..., Any]) -> None:
    _, records = run("own_operator.py:crowd")
    last = records[-1]["outputs"]["record"]
    assert last["most"] == max(len(r["outputs"]["near"]["items"]) for r in records if r["outputs"])


def test_a_backend_of_ones_own(run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("edgesdk.inference.discovery._registered", {})  # not for the other tests
    summary, records = run("backend.py:colours")
    ended = [record["outputs"]["colour"] for record in records if record["outputs"]]
    assert ended
    assert all(found["items"][0]["label"] for found in ended)
    assert summary["inferences"] == {"colour-by-opencv": len(ended)}


def test_two_applications_share_one_detector(run: Callable[..., Any]) -> None:
    other = str(EXAMPLES / "two_applications.py:dwelling")
    summary, _ = run("two_applications.py:counting", other)
    wanted = summary["applications"]["counting"]["cameras"]["street"]["frames"]
    assert summary["inferences"] == {"person-ssdlite": wanted["passed"] - wanted["dropped"]}


def test_embedding_into_a_program(street_video: Path, tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, str(EXAMPLES / "embedding.py"), f"{street_video}?pace=fast"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=True,
    )
    assert "frames processed" in done.stdout
    assert "Traceback" not in done.stderr


def test_a_sink_of_ones_own(run: Callable[..., Any], tmp_path: Path) -> None:
    _, records = run("own_sink.py:people")
    with sqlite3.connect(tmp_path / "people.db") as database:
        (kept,) = database.execute("SELECT count(*) FROM people").fetchone()
    assert kept == len([record for record in records if record["outputs"]]) > 0


def test_a_program_that_ends_while_models_infer_and_load_is_not_aborted(street_video: Path) -> None:
    program = f"""
import threading
import edgesdk as edge
from edgesdk.models import ModelRegistry, default_cache
from edgesdk.runtime import Node, node

# As on a machine that is too busy to end in time.
node._FINISH_S = node._EXECUTORS_S = node._DISPATCHER_S = 0.0
begun = threading.Event()

@edge.app(deadline="60s")
def people(camera):
    return camera.detect("person-ssdlite")

cameras = {{name: "file:{street_video}?pace=fast" for name in "abcd"}}
with Node([people], cameras, on_result=lambda record: begun.set()) as running:
    begun.wait()
    card = ModelRegistry(default_cache()).resolve("objects-ssd")
    running.model_manager.load_soon(card)
"""
    done = subprocess.run([sys.executable, "-c", program], timeout=PATIENCE, capture_output=True)
    assert done.returncode == 0, done.stderr
