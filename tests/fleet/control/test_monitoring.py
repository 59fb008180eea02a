"""What the manager does about streams that fall short, and what goes with those that move."""

import pytest

from edgesdk.fleet.providers.local import LocalProcesses
from tests.fleet.control.site import managed, results, step_until
from tests.waiting import wait_for

APPLICATION = """
import time
import edgesdk as edge

@edge.operator(version=1, state=dict)
def busy(state: dict, frame) -> edge.Measurement:
    end = time.thread_time() + 0.05
    while time.thread_time() < end:
        pass
    state["frames"] = state.get("frames", 0) + 1
    return edge.Measurement("busy", dict(state))

@edge.app(deadline="2s")
def busy_app(camera: edge.Camera):
    return {"busy": camera.sample(fps=5).apply(busy)}

@edge.operator(version=1)
def bright(frame):
    return float(frame.mean())

@edge.app(deadline="2s")
def light(camera: edge.Camera):
    return camera.sample(fps=5).apply(bright)
"""
FLEET = """
[streams.busy]
count = 2
fps = 5
app = "apps.py:busy_app"
needs = { cpu = 0.1, memory = 0.1 }
[streams.busy.cameras]
a = "synthetic:?width=96&height=64&fps=10"
b = "synthetic:?width=96&height=64&fps=10"
[streams.slow]
count = 1
fps = 5
app = "apps.py:light"
needs = { cpu = 0.01, memory = 0.1 }
[streams.slow.cameras]
c = "synthetic:?width=96&height=64&fps=2"
[machines.box]
existing = true
limit = 2
capacity = { cpu = 0.5, memory = 4 }
"""


@pytest.mark.slow
def test_an_overloaded_machines_streams_move_with_their_state_but_a_slow_cameras_do_not(tmp_path):
    (tmp_path / "apps.py").write_text(APPLICATION)
    (tmp_path / "fleet.toml").write_text(FLEET)
    provider = LocalProcesses(tmp_path / "agents", {"box": 2})
    told = []
    try:
        live = managed(tmp_path / "fleet.toml", provider, report=told.append, warm_s=4.0)
        assert [s.stateless for s in live.streams] == [False, False, True]
        assert len(live.machines) == 1
        step_until(live, lambda: live.settled and _apart(live.where()))
        step_until(live, lambda: 2 in live.rates)
        # The camera that gives 2 of the 5 frames a second that are wanted is nobody's fault here.
        slow = live.rates[2]
        assert slow.cause == "outside"
        assert slow.eta < 0.7
        where = live.where()
        # Of what fits beside neither, the stateless goes first, then one of the others.
        assert live.migrations <= 2
        (moved,) = [c for c in ("a", "b") if any(f"busy/{c}: n-1" in words for words in told)]
        assert any("migrated the state of busy" in words for words in told), told
        there = tmp_path / "agents" / where[f"busy/{moved}"]
        first, *_ = wait_for(lambda: results(there, moved), f"a result of {moved}")
        assert first["outputs"]["busy"]["frames"] > 5
    finally:
        print(*told, sep="\n")
        provider.close()


def _apart(where):
    """The operators that need three times what was planned are on a machine each."""
    return where["busy/a"] != where["busy/b"]


@pytest.mark.slow
def test_an_application_that_crashes_is_reported_and_stays_where_it_is(tmp_path):
    crashing = "import os\n" + APPLICATION.replace("end = time.thread_time() + 0.05", "os._exit(1)")
    (tmp_path / "apps.py").write_text(crashing)
    (tmp_path / "fleet.toml").write_text(FLEET)
    provider = LocalProcesses(tmp_path / "agents", {"box": 2})
    told = []
    try:
        live = managed(tmp_path / "fleet.toml", provider, report=told.append, warm_s=0.0)
        step_until(live, lambda: any("busy is quarantined" in words for words in told))
        step_until(live, lambda: 0 in live.rates)
        assert live.rates[0].cause == "outside"
        assert (live.observer.measured[:2] == live.observer.planned[:2]).all()
        assert (len(live.machines), live.migrations) == (1, 0)
    finally:
        print(*told, sep="\n")
        provider.close()
