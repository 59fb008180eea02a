"""Which states a machine gets before its assignment, and which after it."""

import pytest

from edgesdk.fleet.control.handovers import HandoverPlan

CAMERAS = {0: "door", 1: "door", 2: "yard"}


@pytest.mark.parametrize(
    ("sources", "running_cameras", "early"),
    [
        pytest.param({"a": {0, 1}, "b": {2}}, set(), set(), id="one origin for each camera"),
        pytest.param({"a": {0, 1, 2}}, {"yard"}, {2}, id="a running camera"),
        pytest.param({"a": {0, 2}, "b": {1}}, set(), {0, 1}, id="two machines"),
        pytest.param({"a": {0, 2}}, set(), {0, 1}, id="a machine and the journal"),
    ],
)
def test_a_state_is_early_only_if_its_camera_cannot_wait(sources, running_cameras, early):
    plan = HandoverPlan(CAMERAS, sources, running_cameras, drained={2}, is_retry=False)

    assert plan.early == early
    assert plan.late == CAMERAS.keys() - early
    assert plan.awaits_drained_state == (2 not in early)
