"""A replay covers the recordings from before and after a reboot, which restarts CLOCK_MONOTONIC."""

from __future__ import annotations

import json

import numpy as np
import pytest

from edgesdk.capture.recording.files import FRAME_ROW, FRAMES_FILE
from edgesdk.history.replay.runner import replay_node, share_done
from edgesdk.history.store.archive import Archive
from edgesdk.support.time_units import DAY, HOUR, SECOND
from tests.history.conftest import NEVER
from tests.history.scenes import record
from tests.waiting import PATIENCE

pytestmark = pytest.mark.slow

START = 20_000 * DAY
APP = """
import edgesdk as edge

@edge.app(deadline="60s")
def objects(camera):
    return camera.detect({card!r})
"""


def record_boot(camera, start_ns, uptime_ns, incarnation):
    """Records two seconds on a machine that has been up for *uptime_ns*. Returns their rows."""
    index = record(camera, start_ns, 2).with_name(FRAMES_FILE)
    rows = np.fromfile(index, FRAME_ROW)
    rows["mono_ns"] = rows["utc_ns"] - start_ns + uptime_ns
    rows["incarnation"] = incarnation
    rows.tofile(index)
    return rows


@pytest.mark.parametrize("second_uptime_ns", [30 * SECOND, HOUR], ids=["earlier", "equal"])
def test_every_frame_is_replayed_when_the_clock_has_restarted(cards, tmp_path, second_uptime_ns):
    camera = tmp_path / "past" / "door"
    before = record_boot(camera, START, HOUR, incarnation=1)
    after = record_boot(camera, START + HOUR, second_uptime_ns, incarnation=2)
    file = tmp_path / "objects.py"
    file.write_text(APP.format(card=cards.cells))
    out = tmp_path / "results.jsonl"

    with replay_node(Archive(camera.parent), [f"{file}:objects"], [], 0, NEVER, out=out) as node:
        with node:
            assert node.wait(PATIENCE)
        records = [json.loads(line) for line in out.read_text().splitlines()]
        replayed = [(result["incarnation"], result["sequence"]) for result in records]
        assert replayed == [(row["incarnation"], row["sequence"]) for row in [*before, *after]]
        assert share_done(node) == 1
