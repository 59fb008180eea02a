"""A report says from when a line's figures mean something else."""

from contextlib import closing

import httpx
import pytest

from edgesdk import start_node
from edgesdk.history.counts.line_versions import LineVersion, changes_of, placed_at
from tests.integrations.home_assistant.mock_camera import MockCamera
from tests.node.shop import write_shop
from tests.waiting import PATIENCE, wait_for

DOWN, MOVED, UP = [[0.5, 0], [0.5, 1]], [[0.6, 0], [0.4, 1]], [[0.5, 1], [0.5, 0]]


def test_only_a_reversal_and_another_ground_change_the_meaning():
    versions = [
        LineVersion(0, DOWN),
        LineVersion(1, MOVED, [[40]]),
        LineVersion(2),
        LineVersion(3, UP, [[40]]),
        LineVersion(4, UP, [[80]]),
    ]
    assert changes_of(versions) == [(3, "reversed"), (4, "ground")]
    assert (placed_at(versions), placed_at(versions[:1]), placed_at([])) == (3, 0, 0)


@pytest.mark.slow
def test_a_reversed_door_is_named_by_the_save_and_by_the_report_after_a_restart(tmp_path):
    with closing(MockCamera()) as camera:
        place = '[places.shop]\ndoors = [{ camera = "door", line = "gate" }]\n'
        file = write_shop(tmp_path, camera, f", lines = {{ gate = {DOWN} }}", place)
        versions = tmp_path / "state/line-versions.json"
        with start_node(file) as node, httpx.Client(base_url=node.url, timeout=PATIENCE) as client:
            wait_for(versions.exists, "the first versions")
            before = versions.read_text()
            revision = client.get("/cameras/door/watch").json()["revision"]
            edit = {"revision": revision, "params": {"lines": {"gate": UP}}}
            (warning,) = client.put("/cameras/door/watch", json=edit).json()["warnings"]
            assert "entries and exits are now swapped" in warning
            wait_for(lambda: versions.read_text() != before, "the new version")

        with start_node(file) as node:
            report = httpx.get(f"{node.url}/past/counts?from=yesterday", timeout=PATIENCE).json()
            (note,) = report["notes"]
            assert "the line gate was reversed at" in note
