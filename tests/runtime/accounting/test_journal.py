from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from edgesdk.config import Config
from edgesdk.errors import SinkError
from edgesdk.graph.frames import FrameInfo
from edgesdk.runtime.accounting.ledger import End, Journal, UnfinishedEntry
from edgesdk.runtime.delivery.result_store import ResultStore
from edgesdk.runtime.delivery.results import FrameResult, record
from edgesdk.sinks.base import DeliveryReport, RecordWriter, Sink
from edgesdk.sinks.outbox import Outbox, OutboxEntry, OutboxLimits
from tests.waiting import wait_for

CHANNELS = [("people", "door"), ("cars", "gate")]


@contextmanager
def opened(folder: Path, channels: Sequence[tuple[str, str]] = CHANNELS) -> Iterator[Journal]:
    journal = Journal(folder, "run")
    journal.add(channels)
    yield journal
    journal.close()


def frame(sequence: int, incarnation: int = 1, *more: int) -> FrameInfo:
    return FrameInfo(sequence, incarnation, *(more or (0, 0, 0, 0)))


def test_entries_that_were_open_are_orphans_of_the_next_run(tmp_path: Path) -> None:
    with opened(tmp_path) as journal:
        first = journal.opened(0, frame(10, 1, 222, 111, 640, 480))
        journal.opened(1, frame(11, 2, 223, 112, 320, 240))
        journal.closed(first)
    with opened(tmp_path, [("other", "door")]) as journal:
        assert journal.unfinished == (
            UnfinishedEntry("cars", "gate", frame(11, 2, 223, 112, 320, 240)),
        )
    with opened(tmp_path) as journal:
        assert journal.unfinished == ()


def test_incarnations_go_on_where_the_last_run_was(tmp_path: Path) -> None:
    with opened(tmp_path) as journal:
        journal.note_incarnation("door", 3)
    with opened(tmp_path) as journal:
        assert journal.incarnations == {"door": 3}


@pytest.mark.slow
def test_kill_9_leaves_exactly_the_open_entries(tmp_path: Path) -> None:
    child = (
        "import sys, pathlib\n"
        "from edgesdk.graph.frames import FrameInfo\n"
        "from edgesdk.runtime.accounting.ledger import Journal\n"
        "j = Journal(pathlib.Path(sys.argv[1]), 'run')\n"
        "j.add([('a', 'c')])\n"
        "for i in range(100):\n"
        "    t = j.opened(0, FrameInfo(i, 1, 0, 0, 0, 0))\n"
        "    if i % 10: j.closed(t)\n"
        "print('ready', flush=True)\n"
        "sys.stdin.read()\n"
    )
    process = subprocess.Popen(
        [sys.executable, "-c", child, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert process.stdout is not None
    assert process.stdout.readline() == b"ready\n"
    os.kill(process.pid, signal.SIGKILL)
    process.communicate()
    with opened(tmp_path, [("a", "c")]) as journal:
        assert [o.info.sequence for o in journal.unfinished] == list(range(0, 100, 10))


def test_torn_and_foreign_bytes_are_not_entries(tmp_path: Path) -> None:
    with opened(tmp_path) as journal:
        journal.opened(0, frame(1))
        journal.opened(0, frame(2))
    path = tmp_path / "run.open"
    data = bytearray(path.read_bytes())
    data[4096 + 8] ^= 0xFF
    path.write_bytes(data)
    with opened(tmp_path) as journal:
        assert [o.info.sequence for o in journal.unfinished] == [2]
    path.write_bytes(os.urandom(70_000))
    (tmp_path / "run.names.json").write_bytes(b"{ garbage")
    with opened(tmp_path) as journal:
        assert journal.unfinished == ()


def test_two_processes_never_share_a_journal(tmp_path: Path) -> None:
    with opened(tmp_path), pytest.raises(SinkError, match='state = "DIR" under'):
        Journal(tmp_path, "run")


def test_more_open_entries_than_slots_are_forgotten_not_fatal(tmp_path: Path) -> None:
    with opened(tmp_path) as journal:
        tokens = [journal.opened(0, frame(i)) for i in range(8193)]
        assert tokens[-1] == -1
        journal.closed(tokens[0])
        assert journal.opened(0, frame(9000)) >= 0


class SlowFile(RecordWriter):
    kind = "slow"
    target = "results.csv"
    writes_file = True

    def __init__(self) -> None:
        self.ready = threading.Event()

    def deliver(self, entries: Sequence[OutboxEntry]) -> DeliveryReport:
        self.ready.wait()
        return DeliveryReport(done=[entry.sequence for entry in entries])


def test_a_frame_is_remembered_until_a_file_of_any_kind_has_its_record() -> None:
    store = ResultStore(Config())
    writer = SlowFile()
    sink = Sink("slow", writer, Outbox(OutboxLimits()))
    store.sinks.add(sink)
    store.shared_sinks.append(sink)
    forgotten: list[bool] = []
    result = FrameResult(record("people", "door", frame(1), End("ok")), None, ())
    store.deliver(result, lambda: forgotten.append(True))
    store.acknowledge()
    assert not forgotten
    writer.ready.set()
    wait_for(lambda: store.acknowledge() or forgotten, "the record's arrival")
    store.close(1)
