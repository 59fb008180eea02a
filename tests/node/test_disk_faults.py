"""A node on a real ext4 file system that fails, loses power or is read-only."""

import errno
import fcntl
import json
import os
import struct
import subprocess
import threading

import httpx
import pytest

import edgesdk
from edgesdk.errors import EdgeError
from edgesdk.graph.frames import FrameInfo
from edgesdk.history.results import HistorySink
from edgesdk.history.store import file_syncer
from edgesdk.integrations.notifications.notifier import Notifier
from edgesdk.node.diagnostics import disk_monitor
from edgesdk.runtime.accounting.ledger import End
from edgesdk.runtime.accounting.totals import TotalName, TotalsStore, saved_totals
from edgesdk.runtime.delivery.results import record
from edgesdk.sinks.outbox import DiskOutbox, OutboxLimits
from edgesdk.support.listen import free_port
from tests.waiting import PATIENCE, wait_for

pytestmark = pytest.mark.slow

# From linux/ext4.h: EXT4_IOC_SHUTDOWN and EXT4_GOING_FLAGS_NOLOGFLUSH.
SHUT_DOWN = 0x8004587D
WITHOUT_FLUSH = struct.pack("I", 2)


class Card:
    def __init__(self, folder):
        self.path = folder / "card"
        self.path.mkdir()
        self._image = folder / "card.img"
        subprocess.run(["/sbin/mkfs.ext4", "-q", "-b", "4096", self._image, "64M"], check=True)
        if self.mount("loop").returncode:
            pytest.skip("needs the right to mount a file system")

    def mount(self, options):
        return subprocess.run(["mount", "-o", options, self._image, self.path], check=False)

    def remount(self, mode):
        subprocess.run(["mount", "-o", f"remount,{mode}", self.path], check=True)

    def flush(self):
        """Cleans the mapped pages, so that the next store to them asks the file system."""
        subprocess.run(["sync", "--file-system", self.path], check=True)

    def fail(self):
        descriptor = os.open(self.path, os.O_RDONLY)
        assert os.fstat(descriptor).st_dev != self._image.stat().st_dev
        fcntl.ioctl(descriptor, SHUT_DOWN, WITHOUT_FLUSH)
        os.close(descriptor)

    def cut_power(self):
        """Boots from a copy, because another test's mount namespace may still hold the card."""
        self.fail()
        self.unmount()
        copy = self._image.with_suffix(".copy")
        subprocess.run(["cp", self._image, copy], check=True)
        self._image = copy
        self.mount("loop").check_returncode()

    def unmount(self):
        subprocess.run(["umount", "--lazy", self.path], check=True)


@pytest.fixture
def card(tmp_path):
    mounted = Card(tmp_path)
    yield mounted
    mounted.unmount()


@pytest.fixture
def notifications(monkeypatch):
    sent = []
    monkeypatch.setattr(Notifier, "send", lambda self, notification: sent.append(notification))
    return sent


@edgesdk.operator(version=1)
def mean_level(frame) -> edgesdk.Measurement:
    return edgesdk.Measurement("level", {"mean": float(frame.mean())})


@edgesdk.app(deadline="30s")
def brightness(camera):
    return {"mean": camera.apply(mean_level)}


def start(folder, state="state", history="history"):
    file = folder.parent / "node.toml"
    file.write_text(f"""
        node.state = "{folder / state}"
        history = {{ path = "{folder / history}", free = "0%" }}
        web.listen = "127.0.0.1:0"
        cameras.door.uri = "synthetic:?width=64&height=64&fps=10"
        notifications.faults = {{ url = "http://127.0.0.1:{free_port()}/", problems = true }}
    """)
    return edgesdk.start_node(file, [brightness], buffer_results=False)


def get(node, route):
    return httpx.get(node.url + route, timeout=PATIENCE, trust_env=False)


def await_results(node):
    def analysed():
        return node.node.ledger.channel("brightness", "door").counts.ok

    before = analysed()
    wait_for(lambda: analysed() >= before + 3, "more results")


def await_message(notifications, event):
    def messages():
        return [sent.message for sent in notifications if sent.event == event and not sent.camera]

    return wait_for(messages, f"the notification {event!r}", skip_s=5)[0]


def test_a_failed_disk_is_reported_without_keep_and_analysis_continues(card, notifications):
    with start(card.path) as node:
        await_results(node)
        assert not node.node.snapshot().disk_problems
        assert node.node.dispatcher.call(lambda: (card.flush(), card.fail()), PATIENCE)

        await_results(node)
        assert "Input/output error" in await_message(notifications, "problem")
        problem = f"the history in {card.path}/history cannot be written"
        assert problem in str(get(node, "/readyz").raise_for_status().json()["degraded"])
        assert problem in str(get(node, "/cameras").json()["warnings"])
        assert get(node, "/past/counts").status_code == 503


def test_a_node_starts_on_a_read_only_card_and_stores_its_results_later(card, notifications):
    start(card.path).close()
    card.flush()
    card.cut_power()
    card.remount("ro")
    with start(card.path) as node:
        await_results(node)
        assert "Read-only file system" in await_message(notifications, "problem")

        card.remount("rw")
        await_message(notifications, "resolved")
        wait_for(lambda: node.node.snapshot().sinks["history"].delivered >= 3)
        assert node.node.snapshot().sinks["history"].discarded == 0


@pytest.mark.parametrize("setting", ["state", "history"])
def test_a_mistyped_path_on_a_read_only_card_is_an_error(card, setting):
    (card.path / "state").mkdir()
    card.remount("ro")
    with pytest.raises(EdgeError, match=rf"{setting}.*: /.*typo.*Read-only"):
        start(card.path, **{setting: "typo"})


def test_an_unmounted_disk_is_reported_and_gets_its_results_later_also_after_a_restart(
    card, notifications, in_process
):
    state = card.path.parent / "state"
    with start(card.path, state=state) as node:
        await_results(node)
        assert get(node, "/past/events").json()["notes"] == []
        card.unmount()
        assert "is not mounted" in await_message(notifications, "problem")
        assert "is not mounted" in get(node, "/past/events").json()["notes"][0]
        assert "is not mounted" in get(node, "/past/events.csv").text
        await_results(node)
        analysed = node.node.ledger.channel("brightness", "door").counts.ok

    code, _, error = in_process("counts", "--config", str(card.path.parent / "node.toml"))
    assert (code, "is not mounted" in error) == (2, True)

    with start(card.path, state=state) as node:
        await_results(node)
        assert "is not mounted" in wait_for(lambda: node.node.snapshot().disk_problems)[0]
        assert not list(card.path.iterdir())
        card.mount("loop").check_returncode()
        await_message(notifications, "resolved")

    lines = [line for file in card.path.rglob("*.jsonl") for line in file.read_text().splitlines()]
    records = [json.loads(line) for line in lines]
    assert len({record["id"] for record in records}) == len(records)
    assert sum(record["incarnation"] == 1 for record in records) >= analysed


def test_forget_reaches_the_results_that_wait_for_the_disk(card, in_process):
    state = card.path.parent / "state"
    with start(card.path, state=state) as node:
        await_results(node)
        card.unmount()
        await_results(node)
        wait_for(node.node.inference.history.sink.fault, "a failed write")
    (backlog,) = state.glob("history-backlog-*.json")
    assert json.loads(backlog.read_text())["records"]

    card.mount("loop").check_returncode()
    config = str(card.path.parent / "node.toml")
    assert in_process("forget", "door", "1h", "now", "--yes", "--config", config)[0] == 0
    assert json.loads(backlog.read_text())["records"] == []


def test_a_disk_that_hangs_is_reported(tmp_path, monkeypatch):
    responds = threading.Event()
    monkeypatch.setattr(disk_monitor, "_HANG_S", 0.1)
    monkeypatch.setattr(disk_monitor, "check_writable", lambda file: responds.wait())
    with start(tmp_path / "disk") as node:
        (problem,) = wait_for(lambda: node.node.snapshot().disk_problems)
        responds.set()
    assert "does not respond" in problem


def test_a_share_that_refuses_the_locks_of_the_values_is_reported(tmp_path):
    with start(tmp_path) as node:
        node.node.inference.history.values.fault = "mount it with nobrl"
        (problem,) = wait_for(lambda: node.node.snapshot().disk_problems, skip_s=5)
        assert problem.endswith("stores no model outputs: mount it with nobrl")


def test_totals_continue_on_a_read_only_card(card):
    name = TotalName("door", "app", "line", "line_count")
    earlier = TotalsStore(card.path)
    earlier.open()
    earlier.add(name, {"in": 5}, 0)
    earlier.close(PATIENCE)
    card.remount("ro")

    totals = TotalsStore(card.path)
    totals.open()
    assert totals.add(name, {"in": 1}, 0) == {"in": 6}
    card.remount("rw")
    totals.close(PATIENCE)
    assert saved_totals(card.path)[0].counts == {"in": 6}


def test_an_outbox_delivers_from_memory_after_its_disk_has_failed(card):
    outbox = DiskOutbox(card.path / "outbox.sqlite", OutboxLimits())
    outbox.put("before", "", b"{}")
    wait_for(lambda: outbox.settled() == 1)
    card.flush()
    card.fail()

    outbox.put("after", "", b"{}")
    (entry,) = wait_for(lambda: outbox.peek(10, 1000))
    assert entry.id == "after"
    assert outbox.remove([entry.sequence]) == 1
    outbox.close(PATIENCE)


def test_an_outbox_delivers_its_backlog_from_a_disk_that_turned_read_only(tmp_path, monkeypatch):
    def refuse(file):
        raise OSError(errno.EROFS, "Read-only file system")

    outbox = DiskOutbox(tmp_path / "outbox.sqlite", OutboxLimits())
    outbox.put("before", "", b"{}")
    wait_for(lambda: outbox.settled() == 1)
    with monkeypatch.context() as patch:
        patch.setattr("edgesdk.sinks.outbox.check_writable", refuse)
        outbox.put("after", "", b"{}")
        entries = outbox.peek(10, 1000)
        assert [entry.id for entry in entries] == ["before", "after"]
        assert outbox.remove([entry.sequence for entry in entries]) == 2
        assert not outbox.peek(10, 1000)
        assert len(outbox._removed) == 1

    outbox.put("recovered", "", b"{}")
    wait_for(lambda: outbox.settled() == 3)
    outbox.close(PATIENCE)
    reopened = DiskOutbox(tmp_path / "outbox.sqlite", OutboxLimits())
    assert [entry.id for entry in reopened.peek(10, 1000)] == ["recovered"]
    reopened.close(PATIENCE)


def test_only_new_counts_are_synced_and_they_survive_a_power_cut(card, monkeypatch):
    synced = []
    sync_path = file_syncer._sync_path
    monkeypatch.setattr(
        file_syncer, "_sync_path", lambda path: synced.append(sync_path(path) or path)
    )
    outputs = {
        "quiet": {"crossed": [], "entries": []},
        "line": {"crossed": [7]},
        "zone": {"entries": [{"track_id": 7}]},
    }
    sink = HistorySink(card.path, card.path.joinpath)
    for camera, output in outputs.items():
        sink.put(record("app", camera, FrameInfo(1, 1, 0, 0, 64, 48), End("ok"), {"count": output}))
    sink.start()

    wait_for(lambda: {card.path / "line", card.path / "zone"} <= set(synced), skip_s=1)
    card.cut_power()
    sink.close()
    assert not any("quiet" in path.parts for path in synced)
    for camera in "line", "zone":
        (file,) = (card.path / camera).glob("*/*/app.jsonl")
        assert json.loads(file.read_text())["outputs"] == {"count": outputs[camera]}
