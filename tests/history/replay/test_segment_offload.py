"""Old video is worked off by other nodes, and by cameras' own copies that nobody looked at."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from edgesdk.capture import CaptureSupervisor, parse_source
from edgesdk.config import ApplicationConfig, Config
from edgesdk.history.replay.runner import replay_node
from edgesdk.history.replay.segment_messages import REQUEST_FILE, SegmentStep
from edgesdk.history.replay.segment_offload import Helpers
from edgesdk.history.replay.segment_server import FillServer
from edgesdk.history.store.archive import Archive
from edgesdk.runtime import Node
from edgesdk.runtime.shm_cleanup import shm_name
from tests.conftest import Cards
from tests.history.conftest import FRAMES, NEVER
from tests.leaks import assert_leaves_nothing
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

APP = """
import edgesdk as edge

@edge.app(deadline="60s")
def walkers(camera: edge.Camera):
    tracks = camera.sample(fps=5).gate().detect({card!r}, score=0.3).track()
    return {{"tracks": tracks, "all": tracks.count()}}
"""


@pytest.fixture
def copy(film: Path, tmp_path: Path) -> Path:
    """The folder of a camera whose stream was copied, and that no application saw."""
    with CaptureSupervisor() as supervisor:
        source = parse_source(f"{film}?pace=fast")
        folder = tmp_path / "past" / "door"
        supervisor.add("door", source, ring=shm_name(), record=str(folder), copy=True)
        wait_for(lambda: supervisor.status("door").state.value == "ended")
        assert supervisor.status("door").frames == FRAMES
    return folder


@pytest.fixture
def app(cards: Cards, tmp_path: Path) -> str:
    file = tmp_path / "walkers.py"
    file.write_text(APP.format(card=cards.cells))
    return f"{file}:walkers"


@pytest.fixture
def helper(film: Path, app: str) -> Iterator[FillServer]:
    """Another node, which has the application for a camera of its own."""
    config = Config(apps={"walkers": ApplicationConfig(app=app)})
    with Node((), {"own": f"{film}?pace=fast"}, config=config) as node:
        assert node.wait(PATIENCE)
        yield FillServer(lambda: node)


def process(helper: FillServer, request: dict[str, Any]) -> Any:
    """Uploads and runs a segment, as a peer would."""
    fields = request | {"files": {}, "apps": [{"address": request["app"]}]}
    files = {name: path.read_bytes() for name, path in request["files"].items()}
    segment = secrets.token_hex(16)
    for name, data in {REQUEST_FILE: msgspec.msgpack.encode(fields), **files}.items():
        helper.step(SegmentStep(segment, "append", name, data))
    answer = helper.step(SegmentStep(segment, "run"))
    return msgspec.msgpack.decode(msgspec.msgpack.encode(answer))


def run(
    folder: Path, app: str, helper: FillServer | None, send: Any = process
) -> tuple[list[Any], int, int]:
    """Runs *app* over all that is kept; returns outputs, own inferences, and pictures that *helper*
    did."""
    out = folder.parent.parent / f"{helper is None}.jsonl"
    helpers = None
    with replay_node(Archive(folder.parent), [app], [], 0, NEVER, out=out) as node:
        plan = node.spec.compile(node.registry.resolve, {})
        if helper is not None:
            helpers = Helpers(
                folder,
                Path(node.spec.sources["door"].location),
                "walkers.py:walkers",
                [p.id for p in plan.operators if p.role == "inference" or p.kind == "gate"],
                nodes=["helper"],
                ask=lambda _, body: send(helper, body),
                local_progress=lambda: -1,
            )
            wait_for(lambda: helpers is not None and helpers.frames_done > 0)
        with node:
            assert node.wait(PATIENCE)
        records = [json.loads(line) for line in out.read_text().splitlines()]
        inferred = sum(node.summary().inferences.values())
    return [r["outputs"] for r in records], inferred, helpers.frames_done if helpers else 0


def test_a_camera_that_no_application_saw_is_copied_and_can_be_asked_later(
    copy: Path, app: str
) -> None:
    outputs, inferred, _ = run(copy, app, None)
    assert len(outputs) == inferred > 10
    assert outputs[-1]["all"]["total"] > 0


def test_a_peer_frees_the_resources_of_each_segment(copy, app, helper):
    requests = []

    def record(server, request):
        requests.append(request)
        return process(server, request)

    def process_again():
        assert process(helper, requests[0])["done"]

    run(copy, app, helper, record)
    assert_leaves_nothing(process_again)


def test_values_computed_by_another_node_are_reused_and_equal(
    copy: Path, app: str, helper: FillServer
) -> None:
    outputs, inferred, helped = run(copy, app, helper)
    assert inferred == 0
    assert helped > 10
    for file in copy.glob("*/*/values.sqlite*"):
        file.unlink()
    assert outputs == run(copy, app, None)[0]
