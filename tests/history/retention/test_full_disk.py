"""A node starts, analyses and applies retention on a disk without a free byte."""

import shutil
import sqlite3
import time
from contextlib import closing, suppress

import pytest

import edgesdk as edge
from edgesdk.config import parse_config
from edgesdk.graph.frames import FrameInfo
from edgesdk.history.store.ownership import read_mark, read_owner_id
from edgesdk.runtime.accounting.ledger import Journal
from tests.history.stored import DAY, HOUR, NOW, StoringNode, store_value, store_video
from tests.history.test_faults import small_disk  # noqa: F401
from tests.waiting import wait_for

CONFIG = """node.state = "disk/state"
    history = {{ path = "disk/past", free = "{free}" }}
    cameras.door = {{ uri = "synthetic:?width=64&height=64&fps=10", keep = "7d" }}
    apps.motion.app = "edgesdk.programs:motion_estimation"
"""


@pytest.fixture
def disk(small_disk):  # noqa: F811
    return small_disk


def fill(disk):
    with (disk / "filler").open("ab", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(4096))
    assert not shutil.disk_usage(disk).free


def store_killed_recording(camera, utc_ns):
    """Stores a video, and values whose write-ahead log was not checkpointed."""
    video = store_video(camera, utc_ns)
    video.write_bytes(bytes(1_200_000))
    values = store_value(camera, utc_ns)
    log = values.with_name("values.sqlite-wal")
    with closing(sqlite3.connect(values)) as database:
        with database:
            database.execute("DELETE FROM vals")
        content = log.read_bytes()
    log.write_bytes(content)
    return video


@pytest.mark.parametrize("age", [0, 3 * HOUR])
def test_a_starting_node_deletes_video_of_any_hour(disk, age):
    video = store_killed_recording(disk / "past" / "door", time.time_ns() - age)
    fill(disk)
    with edge.start_node(parse_config(CONFIG.format(free="5%"), directory=disk.parent)) as node:
        assert not video.exists()
        assert next(iter(node.results()))["camera"] == "door"
        wait_for(lambda: read_mark(disk / "past" / "door"), "the folder's mark")
    assert read_mark(disk / "past" / "door").owner == read_owner_id(disk / "state")


def test_a_node_with_nothing_to_delete_analyses_and_deletes_nothing(disk):
    video = store_killed_recording(disk / "past" / "door", time.time_ns() - 3 * HOUR)
    fill(disk)
    text = CONFIG.format(free="0%") + 'web.remote = "127.0.0.1:0"'
    with edge.start_node(parse_config(text, directory=disk.parent)) as node:
        assert next(iter(node.results()))["camera"] == "door"
    assert video.exists()


@pytest.mark.parametrize("age", [0, 3 * HOUR])
def test_a_running_node_deletes_video_that_is_no_longer_written(disk, age, monkeypatch):
    node = StoringNode(disk, disk.parent / "state", {"door": DAY}, free="5%")
    video = store_killed_recording(disk / "door", NOW - age)
    fill(disk)
    node.sweep(NOW)
    assert video.exists() == (age == 0)
    monkeypatch.setattr("edgesdk.history.retention.housekeeping._CLOSED_S", 0.0)
    node.sweep(NOW)
    assert not video.exists()


def test_the_journal_moves_to_the_disk_once_that_has_room(disk):
    fill(disk)
    journal = Journal(disk / "ledger", "node")
    journal.add([("people", "door")])
    journal.note_incarnation("door", 3)
    journal.opened(0, FrameInfo(7, 3, 0, 0, 0, 0))
    (disk / "filler").unlink()
    journal.retry()
    journal.close()
    with closing(Journal(disk / "ledger", "node")) as reopened:
        assert [entry.info.sequence for entry in reopened.unfinished] == [7]
        assert reopened.incarnations == {"door": 3}
