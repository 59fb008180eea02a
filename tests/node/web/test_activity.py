"""The time series and the camera test of the cluster view."""

import pytest
from msgspec.structs import replace

from edgesdk.node.diagnostics.activity import SAMPLES, STEP_S, ActivityLog, counters_of
from edgesdk.node.diagnostics.camera_process import CameraDiagnoses
from edgesdk.support.snapshot import HistogramView, PoolView
from tests.waiting import wait_for


def test_rates_follow_the_counters_across_a_restart_and_a_pause(scene):
    log = ActivityLog()
    for at, done, seconds, sent in [(0, 0, 0, 0), (5, 50, 2, 10), (10, 20, 1, 10), (25, 20, 1, 10)]:
        counters = {("done", "a"): done, ("timed", "a"): done, ("seconds", "a"): seconds}
        log.add(at, counters | {("sent", "b"): sent, ("sent", "idle"): 0})
    found = log.report(scene.snapshot())
    assert found.throughput == [10, 4, None, None, 0]
    assert found.latency_ms == [40, 50, None, None, None]
    assert found.offloaded == {"b": 0.67}


def test_only_the_last_hour_is_held(scene):
    log = ActivityLog()
    for n in range(SAMPLES + 50):
        log.add(n * STEP_S, {("dropped", "a"): 5 * n, ("sent", "b"): min(n, 10)})
    found = log.report(scene.snapshot())
    assert (found.dropped, found.offloaded) == ([1] * SAMPLES, {})


def test_requests_of_an_nvr_count_only_on_the_node_that_serves_them(scene):
    now = replace(scene.snapshot(), pool=PoolView(nothing={"busy": 3, "loading": 4}))
    answered = HistogramView(bounds=[1], counts=[8, 2], sum=0.5)
    found = counters_of(now, {}, answered)
    assert (found["done", "pool"], found["dropped", "pool"]) == (10, 7)
    door = "people", "door"
    assert (found["done", door], found["dropped", door]) == (1140, 59)
    assert ("dropped", "pool") not in counters_of(now, {}, None)


@pytest.mark.slow
def test_a_camera_test_ignores_modules_in_the_working_directory(tmp_path, monkeypatch):
    (tmp_path / "msgspec.py").write_text("raise SystemExit(1)")
    monkeypatch.chdir(tmp_path)
    diagnoses, uri = CameraDiagnoses(), f"file:{tmp_path}/missing.mp4"
    diagnoses.start("door", uri)
    wait_for(lambda: not diagnoses.state("door", uri).running, "the test ends")
    assert "missing.mp4" in str(diagnoses.state("door", uri))
