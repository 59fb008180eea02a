"""Reprocessing constructs and closes an operator once; inspection and peers do not run it."""

from __future__ import annotations

from pathlib import Path

import pytest

from edgesdk.config import ApplicationConfig, Config
from edgesdk.history.replay.evaluation import evaluate
from edgesdk.history.replay.runner import replay_node
from edgesdk.history.replay.segment_server import FillServer
from edgesdk.history.store.archive import Archive
from edgesdk.runtime import Node
from tests.conftest import Cards
from tests.history.conftest import NEVER
from tests.history.replay.test_segment_offload import copy as copy
from tests.history.replay.test_segment_offload import run
from tests.waiting import PATIENCE

pytestmark = pytest.mark.slow

APP = """
import edgesdk as edge

@edge.operator(version=1)
class Write:
    def __init__(self):
        self.log = open({log!r}, "a")
        self.log.write("open ")
    def step(self, detections):
        return len(detections)
    def close(self):
        self.log.write("close ")
        self.log.close()

@edge.app(deadline="60s")
def walkers(camera):
    return camera.sample(fps=5).detect({card!r}, score=0.3).apply(Write)
"""


def test_only_the_run_itself_has_an_instance(
    copy: Path, film: Path, cards: Cards, tmp_path: Path
) -> None:
    log, file = tmp_path / "log", tmp_path / "walkers.py"
    file.write_text(APP.format(log=str(log), card=cards.cells))
    app = f"{file}:walkers"
    config = Config(apps={"walkers": ApplicationConfig(app=app)})
    with Node((), {"own": f"{film}?pace=fast"}, config=config) as peer:
        assert peer.wait(PATIENCE)
        log.unlink()
        _, inferred, helped = run(copy, app, FillServer(lambda: peer))
    assert (inferred, helped > 0) == (0, True)
    assert log.read_text() == "open close "

    archive = Archive(copy.parent)
    with replay_node(archive, [app], [], 0, NEVER) as node:
        plan = node.spec.compile(node.registry.resolve, {})
    rows = archive.frame_rows("door", 0, NEVER)
    assert evaluate(plan, "door", copy, rows, int(rows["utc_ns"][-1])).detections
    assert log.read_text() == "open close "
