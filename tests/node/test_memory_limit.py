"""With little memory, a node warns before its start, and refuses what would get it killed."""

import json
from pathlib import Path

import duckdb
import pytest

import edgesdk as edge
from edgesdk.capture.demand import ring_slots
from edgesdk.core import limits
from edgesdk.errors import HistoryError, OutOfMemory, UsageError
from edgesdk.history.events import packed_results
from edgesdk.history.sql import result_sql
from edgesdk.history.sql.packing import pack_hour
from edgesdk.history.sql.query import ResultTables
from edgesdk.history.video import clip_encoder
from edgesdk.node.diagnostics import memory
from edgesdk.runtime import Node
from edgesdk.support.child import Child
from tests.history.scenes import record
from tests.history.sql.test_packing import store
from tests.history.video.test_export import START, export
from tests.waiting import PATIENCE, wait_for, worker_pid

MB = 1_000_000


def write_config(folder, card, camera_count):
    text = '[node]\nstate = "state"\n[apps.watch]\napp = "edgesdk.programs:watch"\n'
    text += f'params = {{ model = "{card}", classes = ["bright"] }}\n'
    for number in range(camera_count):
        text += f'[cameras.camera{number}]\nuri = "synthetic:"\n'
    (folder / "node.toml").write_text(text)
    return folder / "node.toml"


@pytest.mark.parametrize(
    ("camera_count", "limit_mb", "fits"), [(1, 400, True), (4, 500, False), (4, 600, True)]
)
def test_the_check_warns_of_a_configuration_that_does_not_fit(
    cards, tmp_path, monkeypatch, camera_count, limit_mb, fits
):
    monkeypatch.setattr(memory, "memory_bytes", lambda: limit_mb * MB)
    report = edge.check_node(write_config(tmp_path, cards.cells, camera_count))
    assert bool(report.warnings) != fits
    for warning in report.warnings:
        assert f"needs about {report.memory // MB} MB" in warning
        assert f"may use {limit_mb} MB" in warning


@pytest.mark.parametrize(
    ("limit_mb", "buffer_mb", "slots"), [(400, 10, 3), (600, 15, 4), (1000, 25, 6), (8000, 33, 6)]
)
def test_rings_and_packet_queues_follow_the_limit(monkeypatch, limit_mb, buffer_mb, slots):
    monkeypatch.setattr(limits, "memory_limit", lambda root: limit_mb * MB)
    monkeypatch.setattr(limits.os, "sysconf", lambda name: 1 << 20)
    pixels = 1920 * 1080
    assert limits.buffer_bytes() // MB == buffer_mb
    assert ring_slots(12, 0, pixels * 3 // 2, pixels) == slots
    assert ring_slots(12, 8, pixels * 3 // 2, pixels) == 8  # the camera's own setting


@pytest.mark.slow
def test_doctor_checks_a_configuration(cards, tmp_path, monkeypatch, in_process):
    monkeypatch.setattr(memory, "memory_bytes", lambda: 400 * MB)
    config = write_config(tmp_path, cards.cells, 4)
    _, out, _ = in_process("doctor", "--json", "--config", str(config))
    (finding,) = [check for check in json.loads(out)["findings"] if check["name"] == "memory"]
    assert finding["state"] == "limited"


@pytest.mark.slow
def test_results_are_packed_and_queried_but_a_heavy_query_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(result_sql, "available_bytes", lambda: 0)
    hour = store(tmp_path, [{"n": number} for number in range(3000)])
    assert ResultTables(tmp_path).query("SELECT count(n) FROM gate").rows == [(3000,)]
    assert pack_hour(hour) == 1
    with pytest.raises(UsageError, match="needs more memory than the 80"):
        ResultTables(tmp_path).query("SELECT count(DISTINCT (n, x)) FROM gate, range(9999) r(x)")


@pytest.mark.slow
def test_a_lack_of_memory_is_not_taken_for_a_damaged_file(tmp_path, monkeypatch):
    def mock_read(database, file):
        raise duckdb.OutOfMemoryException

    monkeypatch.setattr(packed_results, "read_metadata", mock_read)
    with pytest.raises(OutOfMemory, match="try again later"):
        packed_results.PackedResults(tmp_path / "gate.parquet")


def test_a_clip_is_copied_but_not_encoded(tmp_path, monkeypatch):
    monkeypatch.setattr(clip_encoder, "available_bytes", lambda: 1000)
    record(tmp_path / "door", START, 1)
    with pytest.raises(HistoryError, match="export it without boxes"):
        export(tmp_path, 0, 1, boxes=True)
    export(tmp_path, 0, 1)
    assert (tmp_path / "clip.mp4").stat().st_size


@pytest.mark.slow
def test_the_kernel_kills_a_child_before_the_node(tmp_path):
    (tmp_path / "score.py").write_text("def read(path):\n    return open(path, 'rb').read()\n")
    child = Child("score:read", {"PYTHONPATH": str(tmp_path)})
    assert int(child.call(b"/proc/self/oom_score_adj", PATIENCE)) == 1000


@pytest.mark.slow
def test_the_kernel_kills_a_capture_worker_before_the_node(cards):
    app = edge.app(name="cells")(lambda camera: camera.detect(cards.cells))
    with Node([app], {"door": "synthetic:?fps=5"}) as node:
        wait_for(lambda: node.snapshot().cameras["door"].frames)
        pid = worker_pid(node.supervisor, "door")
        assert int(Path(f"/proc/{pid}/oom_score_adj").read_text()) == 800
