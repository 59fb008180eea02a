"""A plan carried out on real agents of this machine, one of which is killed."""

import json
import os
import signal

import pytest

from edgesdk.fleet.providers.local import LocalProcesses
from tests.fleet.control.site import managed, results, step_until

pytestmark = pytest.mark.slow

APPLICATION = """
import edgesdk as edge

@edge.operator(version=1)
def bright(frame):
    return float(frame.mean())

@edge.app(deadline="500ms")
def light(camera: edge.Camera):
    return camera.sample(fps=5).apply(bright)
"""
FLEET = """
[streams.light]
count = 4
fps = 5
app = "bright.py:light"
needs = { cpu = 0.2, memory = 0.1 }
[streams.light.cameras]
a = "synthetic:?width=320&height=180&fps=10"
b = "synthetic:?width=320&height=180&fps=10"
c = "synthetic:?width=320&height=180&fps=10"
d = "synthetic:?width=320&height=180&fps=10"
[machines.box]
existing = true
limit = 3
capacity = { cpu = 0.6, memory = 4 }
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    (folder / "bright.py").write_text(APPLICATION)
    (folder / "fleet.toml").write_text(FLEET)
    return folder


def test_without_apply_nothing_is_started(site, in_process):
    words = ("manage", site / "fleet.toml", "--folder", site / "none", "--json")
    document = json.loads(in_process(*words)[1])
    assert (document["applied"], document["machines"]) == (False, {"box": 2})
    assert not (site / "none").exists()


def test_rented_machines_want_a_budget(site, in_process):
    (site / "rented.toml").write_text(FLEET.replace("existing = true", "usd_per_hour = 0.1"))
    code, _, errors = in_process("manage", site / "rented.toml", "--apply")
    assert code == 2
    assert "--budget" in errors


def test_the_streams_of_a_killed_agent_move_and_no_other_does(site):
    provider = LocalProcesses(site / "agents", {"box": 3})
    told = []
    try:
        live = managed(site / "fleet.toml", provider, report=told.append)
        step_until(live, lambda: live.settled and len(live.rates) == 4)
        before = live.where()
        killed = min(before.values())
        os.kill(provider.pid(killed), signal.SIGKILL)
        step_until(live, lambda: live.settled and killed not in live.where().values())
        after = live.where()
        assert any(f"lost {killed}" in words for words in told)
        assert moved(before, after) == {c for c in before if before[c] == killed}
        for place, machine in after.items():
            camera = place.rpartition("/")[2]
            step_until(live, lambda at=site / "agents" / machine, c=camera: results(at, c))
    finally:
        provider.close()


def test_a_frozen_agent_is_lost_its_streams_run_as_guests_and_then_on_another(site):
    provider = LocalProcesses(site / "frozen", {"box": 3})
    told = []
    try:
        options = {"timeout": 5.0, "silent_s": 3.0}
        live = managed(site / "fleet.toml", provider, report=told.append, **options)
        step_until(live, lambda: live.settled)
        before = live.where()
        frozen = min(before.values())
        pid = provider.pid(frozen)
        os.kill(pid, signal.SIGSTOP)
        step_until(live, lambda: live.losses)
        assert live.losses[0].machine == frozen
        assert live.losses[0].degraded == 2, "until the new machine is there"
        step_until(live, lambda: live.settled)
        assert frozen not in live.where().values()
        assert moved(before, live.where()) == {c for c in before if before[c] == frozen}
        assert any("runs on" in words and "until then" in words for words in told)
        assert not live.state.temporary
        assert not os.path.exists(f"/proc/{pid}"), "another was started in its place"
    finally:
        print(*told, sep="\n")
        provider.close()


def test_a_stream_that_no_machine_was_found_for_reaches_nothing_of_its_rate(site):
    live = managed(site / "fleet.toml", LocalProcesses(site / "none-may-start", {"box": 0}))
    assert live.where() == {}
    assert {(rate.eta, rate.cause) for rate in live.rates.values()} == {(0.0, "machine")}


def moved(before, after):
    return {camera for camera in before if before[camera] != after[camera]}
