"""After a crash, each frame that was open has exactly one record in every durable sink."""

import json

import pytest

import edgesdk as edge
from edgesdk.config import parse_config
from edgesdk.graph.frames import FrameInfo
from edgesdk.history.node_history import open_history
from edgesdk.runtime import Node
from edgesdk.runtime.accounting.ledger import End, Journal
from edgesdk.runtime.delivery.results import record
from edgesdk.sinks import RecordWriter
from edgesdk.sinks.base import SinkSet
from edgesdk.sinks.outbox import DiskOutbox, OutboxLimits
from edgesdk.support.records import encode_line
from tests.history.stored import NOW, hour_folder
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

APP = """
import edgesdk as edge
from tests.history.test_crash_recovery import Receiver

@edge.operator(version=1)
def number(frame):
    return 0

@edge.app(deadline="30s")
def numbers(camera):
    stream = camera.apply(number)
    stream.to_sink(Receiver())
    return {"n": stream}
"""
CONFIG = """node.state = "state"
    history = { path = "past", free = "0%", results = "100y" }
    results.out = "out.jsonl"
    cameras.door.uri = "synthetic:?width=64&height=64&fps=1"
"""
DELIVERED = []


class Receiver(RecordWriter):
    kind, target = "test", "receiver"

    def deliver(self, entries):
        DELIVERED.extend(entry.record for entry in entries)


def frame(sequence):
    return FrameInfo(sequence, 1, 0, NOW + sequence, 64, 64)


def result(sequence):
    return record("numbers", "door", frame(sequence), End("ok"), {"n": sequence})


def outcomes(records):
    old = (one for one in records if one["incarnation"] == 1)
    return sorted((one["sequence"], one["state"], str(one["outputs"])) for one in old)


@pytest.mark.parametrize("starts_later", [False, True])
def test_each_sink_gets_its_missing_records(tmp_path, starts_later):
    """Frame 1 is everywhere, 2 only in the file, 3 only in the history, and 4 nowhere."""
    DELIVERED.clear()
    (tmp_path / "app.py").write_text(APP)
    journal = Journal(tmp_path / "state" / "ledger", "node")
    journal.add([("numbers", "door")])
    journal.note_incarnation("door", 1)
    for sequence in range(1, 5):
        journal.opened(0, frame(sequence))
    journal.close()
    out, stored = tmp_path / "out.jsonl", hour_folder(tmp_path / "past/door", NOW) / "numbers.jsonl"
    stored.parent.mkdir(parents=True)
    out.write_bytes(encode_line(result(1)) + encode_line(result(2)) + b'{"schema":1,"id')
    stored.write_bytes(encode_line(result(1)) + encode_line(result(3)) + bytes(50))
    path = SinkSet(tmp_path / "state")._outbox("sink", "receiver", "test")
    outbox = DiskOutbox(path, OutboxLimits())
    outbox.put(f"{result(1).id}/n", "", b"{}")
    wait_for(lambda: outbox.remove([one.sequence for one in outbox.peek(1, 100)]), "its delivery")
    outbox.close(1)

    whole = parse_config(CONFIG + 'apps.numbers.app = "app.py:numbers"', directory=tmp_path)
    first = parse_config(CONFIG, directory=tmp_path) if starts_later else whole
    history = open_history(first)
    history._packer.close()  # the lines are compared below
    with Node(config=first, standing=True, history=history) as node:
        node.apply(whole)
        wait_for(lambda: any(one["incarnation"] == 2 for one in DELIVERED), "a new record")

    expected = [*((n, "ok", str({"n": n})) for n in (1, 2, 3)), (4, "failed", "None")]
    for file in out, stored:
        assert outcomes(map(json.loads, file.read_text().splitlines())) == expected
    assert outcomes(DELIVERED) == expected[1:]


def test_a_frame_stays_in_the_journal_until_the_history_has_it(tmp_path):
    config = parse_config(
        CONFIG + 'apps.m.app = "edgesdk.programs:motion_estimation"', directory=tmp_path
    )
    history = open_history(config)
    history.sink._files.deliver = lambda entries: 1 / 0
    with Node(config=config, standing=True, history=history):
        wait_for(lambda: (tmp_path / "out.jsonl").stat().st_size)
    written = (tmp_path / "out.jsonl").read_text().splitlines()
    with edge.start_node(config):
        pass
    stored = [line for file in tmp_path.glob("past/door/*/*/m.jsonl") for line in file.open()]
    assert {json.loads(line)["id"] for line in written} <= {json.loads(s)["id"] for s in stored}
