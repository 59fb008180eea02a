"""A recorded frame has the id of its results, also after the camera's ring was lost."""

import http.server
import json
import os
import signal
import threading
import time
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.capture.recording.files import FRAME_ROW, FRAMES_FILE, hour_folder, video_name
from edgesdk.config import parse_config
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.values import KeptValue, write_values
from tests.history.conftest import NEVER
from tests.history.stored import HOUR, NOW, SECOND
from tests.history.test_faults import jpeg
from tests.waiting import wait_for, worker_pid


class MjpegCamera(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        image = jpeg(100)
        part = b"--b\r\nContent-Length: %d\r\n\r\n%s\r\n" % (len(image), image)
        with suppress(OSError):
            self.wfile.write(b"HTTP/1.0 200 OK\r\n")
            self.wfile.write(b"Content-Type: multipart/x-mixed-replace; boundary=b\r\n\r\n")
            while True:
                self.wfile.write(part)
                time.sleep(0.05)  # its frame rate


@pytest.mark.slow
def test_the_index_follows_the_results_across_restarts_of_the_worker(tmp_path):
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), MjpegCamera)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    text = f"""history = {{ path = "past", free = "0%" }}
        results.out = "out.jsonl"
        cameras.door = {{ uri = "http://127.0.0.1:{server.server_port}/", keep = "7d" }}
        apps.motion.app = "edgesdk.programs:motion_estimation"
    """

    def results():
        records = map(json.loads, (tmp_path / "out.jsonl").read_text().split("\n")[:-1])
        return {r["captured"]["utc_ns"]: (r["incarnation"], r["sequence"]) for r in records}

    with edge.start_node(parse_config(text, directory=tmp_path)) as running:
        supervisor = running.node.supervisor
        for number, fault in enumerate(["terminate", "kill", "lose the ring", ""], 1):
            wait_for(lambda n=number: [one for one, _ in results().values()].count(n) > 3)
            if fault == "lose the ring":
                for segment in Path("/dev/shm").glob(f"*{supervisor.reader_ring('door')[0][1:]}*"):
                    segment.unlink()
            if fault:
                ending = signal.SIGTERM if fault == "terminate" else signal.SIGKILL
                os.kill(worker_pid(supervisor, "door"), ending)
    server.shutdown()
    indexes = [np.fromfile(file, FRAME_ROW) for file in tmp_path.glob("past/door/*/*/frames")]
    rows, live = np.concatenate(indexes), results()
    indexed = {int(r["utc_ns"]): (int(r["incarnation"]), int(r["sequence"])) for r in rows}
    assert len(set(indexed.values())) == len(rows)
    assert {indexed[at][0] for at in indexed.keys() & live.keys()} == {1, 2, 3, 4}
    assert all(indexed[at] == live[at] for at in indexed.keys() & live.keys())


def index(camera, start_ns, incarnation, sequences):
    rows = np.zeros(len(sequences), FRAME_ROW)
    rows["utc_ns"] = start_ns + np.arange(len(rows)) * SECOND
    rows["mono_ns"], rows["file_ms"] = rows["utc_ns"] - NOW + HOUR, start_ns % HOUR // 10**6
    rows["incarnation"], rows["sequence"] = incarnation, sequences
    folder = hour_folder(camera, start_ns)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / video_name(int(rows["file_ms"][0]))).touch()
    with (folder / FRAMES_FILE).open("ab") as file:
        file.write(rows.tobytes())


def ids(root, start_ns=0):
    rows = Archive(root).frame_rows("door", start_ns, NEVER)
    return list(zip(rows["incarnation"].tolist(), rows["sequence"].tolist(), strict=True))


@pytest.mark.parametrize("pause_ns", [10 * SECOND, HOUR])
def test_an_index_with_reused_ids_gets_the_live_ones(tmp_path, pause_ns):
    # The worker was terminated, then reconnected; then the agent was restarted.
    runs = [(1, [1, 2]), (1, [1, 2]), (2, [3]), (4, [1])]
    for number, run in enumerate(runs):
        index(tmp_path / "door", NOW + number * pause_ns, *run)
    assert ids(tmp_path) == [(1, 1), (1, 2), (2, 1), (2, 2), (3, 3), (4, 1)]


def test_a_later_period_takes_its_ids_from_the_stored_values(tmp_path):
    index(tmp_path / "door", NOW, 1, [1, 2])
    index(tmp_path / "door", later := NOW + 5 * HOUR, 1, [1, 2])
    value = KeptValue("door", later + SECOND, 2, 2, "model", True)
    write_values(hour_folder(tmp_path / "door", later), [value])
    assert ids(tmp_path, later) == [(2, 1), (2, 2)]


def test_the_rows_of_two_recorders_may_alternate_after_a_reload(tmp_path):
    # The second one begins with frames that have waited in the ring, so they are older.
    for offset_s, *run in [(0, 2, [1]), (1, 3, [66]), (2, 2, [6]), (3, 3, [78, 90])]:
        index(tmp_path / "door", NOW + offset_s * SECOND, *run)
    assert ids(tmp_path) == [(2, 1), (2, 6), (3, 66), (3, 78), (3, 90)]


def test_ids_that_begin_again_after_a_reconnection_get_the_next_incarnation(tmp_path):
    for number, run in enumerate([(1, [1, 2]), (2, [3]), (1, [1, 2])]):
        index(tmp_path / "door", NOW + number * 10 * SECOND, *run)
    assert ids(tmp_path) == [(1, 1), (1, 2), (2, 3), (3, 1), (3, 2)]


def test_a_frame_that_two_incarnations_have_recorded_keeps_both_ids(tmp_path):
    index(tmp_path / "door", NOW, 1, [1, 2])
    index(tmp_path / "door", NOW + SECOND, 2, [2, 3])
    value = KeptValue("door", NOW + SECOND, 2, 2, "model", True)
    write_values(hour_folder(tmp_path / "door", NOW), [value])
    assert ids(tmp_path) == [(1, 1), (1, 2), (2, 2), (2, 3)]
