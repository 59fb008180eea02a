"""``to_sink`` gives a custom writer the outbox on disk."""

import threading

import pytest

import edgesdk as edge
from edgesdk.config import Config, NodeConfig
from edgesdk.errors import GraphError, SinkError
from edgesdk.sinks import RecordWriter
from edgesdk.sinks.base import Sink
from edgesdk.sinks.outbox import Outbox, OutboxLimits
from tests.waiting import PATIENCE, wait_for

SOURCE = "synthetic:?fps=25&pace=fast"  # a live one would drop frames on a busy machine
CAMERAS = {"a": SOURCE, "b": SOURCE}


@edge.operator(version=1)
def one(frame) -> edge.Measurement:
    return edge.Measurement("one", {"n": 1})


class Mock(RecordWriter):
    kind, target = "mock", "db://bob:hunter2@host/table"

    def __init__(self, receive):
        self.receive = receive

    def deliver(self, entries):
        return self.receive([entry.record["id"] for entry in entries])


def start(folder, make_writer, cameras=CAMERAS):
    @edge.app(deadline="30s")
    def ones(camera):
        return camera.apply(one).to_sink(make_writer())

    return edge.start_node(Config(node=NodeConfig(state=str(folder))), [ones], cameras, frames=3)


@pytest.mark.slow
@pytest.mark.parametrize("broken", [lambda ids: 1 / 0, lambda ids: False])
def test_undelivered_records_arrive_after_a_restart(tmp_path, broken):
    with start(tmp_path, lambda: Mock(broken)) as node:
        assert node.wait(PATIENCE)
        (stats,) = node.summary().sinks.values()  # one sink for both cameras
        assert (stats.pending, stats.discarded) == (6, 0)
        assert "hunter2" not in repr(stats)
    received = []
    with start(tmp_path, lambda: Mock(received.extend), {"c": SOURCE}) as node:
        wait_for(lambda: len(received) == 9)
        assert not node.reload()  # a new writer object is not a change
    assert len(set(received)) == 9


def test_a_wrong_writer_is_explained(tmp_path):
    class Nameless(Mock):
        target = ""

    class Locked(Mock):
        def open(self):
            raise OSError("locked")

    for writer, kind, text in (
        (print, GraphError, "RecordWriter"),
        (Mock, GraphError, "an instance"),
        (Nameless(print), GraphError, "kind and target"),
        (Locked(print), SinkError, "cannot be opened: OSError: locked"),
    ):
        with pytest.raises(kind, match=text):
            start(tmp_path, lambda writer=writer: writer)


def test_a_record_is_pending_until_it_is_counted_as_delivered(record):
    removed, proceed = threading.Event(), threading.Event()

    class Interrupted(Outbox):
        def remove(self, sequences):
            count = super().remove(sequences)
            removed.set()
            assert proceed.wait(PATIENCE)
            return count

    sink = Sink("mock", Mock(lambda ids: None), Interrupted(OutboxLimits()))
    sink.start()
    sink.put(record(1))
    assert removed.wait(PATIENCE)
    flushed, between = sink.flush(0), sink.stats()
    proceed.set()
    assert sink.flush(PATIENCE)
    after = sink.stats()
    sink.close()
    assert (flushed, between.pending, between.delivered) == (False, 1, 0)
    assert (after.pending, after.delivered) == (0, 1)
