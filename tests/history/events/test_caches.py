"""A damaged or outdated cache is rebuilt, and old hours do not stay in memory."""

import gc
import os
from pathlib import Path

import pytest

from edgesdk.history.counts import days
from edgesdk.history.counts.node_counts import CountReader
from edgesdk.history.events import cache, index
from edgesdk.history.events.index import EventIndex
from edgesdk.history.events.listing import EventQuery
from edgesdk.history.events.memory import Memory
from edgesdk.history.events.result_worker import CacheRefresher, refresh_hour
from edgesdk.history.events.summary import StoredEvent
from edgesdk.history.sql.packing import pack_hour
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.hour_files import COUNTS_TAG, EVENTS_TAG, is_cache_file
from edgesdk.history.store.line_types import line_types
from edgesdk.history.web_view import HistoryPage
from tests.history.scenes import seen, store_tracks
from tests.history.stored import DAY, HOUR, NOW, SECOND
from tests.waiting import wait_for

START = NOW // DAY * DAY - 3 * DAY
TRACK = 7_152_000


def store_hour(root, hour=0):
    """Stores a track that crosses a line, and returns the hour's files."""
    start = START + hour * HOUR
    crossing = {"track_id": TRACK, "label": "car", "direction": "in", "speed": 9.5}
    line = {"type": "line_count", "in": 1, "out": 0, "crossed": [TRACK], "crossings": [crossing]}
    store_tracks(root / "door", seen(start, 2, {TRACK: "car"}), extra={start + SECOND: {"a": line}})
    newest = max(Archive(root).hours(), key=lambda one: one.begins_ns)
    (files,) = cache.result_files(str(newest.folder))
    return files


def damaged(data):
    """Yields *data* with a bit flipped in each byte, cut to each length, and as zeros."""
    for at in range(len(data)):
        yield data[:at]
        yield data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :]
    yield bytes(len(data))


def save_day(files):
    day = str(Path(files.folder).parent)
    counts = cache.updated(files, None).header.counts
    assert days.save_day(day, days.count_day(day, lambda _: (counts, ""), lambda _: {}))
    return Path(day, "counts.cache")


def search(events, **query):
    return events.search(EventQuery(limit=100, **query), ["door"], "node").events


def events_in_memory():
    gc.collect()
    return sum(type(one) is StoredEvent and one.track == TRACK for one in gc.get_objects())


@pytest.mark.slow
def test_a_flipped_bit_or_a_cut_anywhere_in_an_event_cache_is_noticed(tmp_path):
    files = store_hour(tmp_path)
    cached = cache.updated(files, None)
    cache.save_cache(files, cached)
    file = Path(files.path(".events"))
    assert cache.read_cache(files) == cached

    for data in damaged(file.read_bytes()):
        file.unlink()  # overwriting waits for the disk
        file.write_bytes(data)
        assert cache.read_cache(files) is None
        assert cache.read_header(files) in (None, cached.header)
        heat = cache.read_cache(files, only_heat=True)
        assert heat is None or heat.heat == cached.heat
        assert is_cache_file(file, EVENTS_TAG), "so it can be replaced, and deleted"


@pytest.mark.slow
def test_a_flipped_bit_or_a_cut_anywhere_in_a_days_counts_is_noticed(tmp_path):
    file = save_day(store_hour(tmp_path))
    day = str(file.parent)
    assert days.read_days([day])[day].counters

    for data in damaged(file.read_bytes()):
        file.unlink()
        file.write_bytes(data)
        assert days.read_days([day]) == {day: None}
        assert is_cache_file(file, COUNTS_TAG), "so it can be replaced, and deleted"


def test_damage_to_the_remembered_output_types_changes_no_type(tmp_path):
    file = store_hour(tmp_path).path(".jsonl")
    types = line_types(file, remember=True)
    if not (names := [name for name in os.listxattr(file) if "edgesdk" in name]):
        pytest.skip("the file system has no extended attributes")
    for data in damaged(os.getxattr(file, names[0])):
        os.setxattr(file, names[0], data)
        assert line_types(file, remember=True) == types


@pytest.mark.parametrize("at", [3, 40, -3])
def test_a_search_replaces_a_damaged_cache(tmp_path, at):
    files = store_hour(tmp_path)
    cache.save_cache(files, cache.updated(files, None))
    file = Path(files.path(".events"))
    intact = file.read_bytes()
    data = bytearray(intact)
    data[at] ^= 1
    file.write_bytes(data)

    assert len(search(EventIndex(Archive(tmp_path)))) == 2
    assert file.read_bytes() == data, "a history of another node stays as it is"
    assert len(search(EventIndex(Archive(tmp_path), lambda *_: True))) == 2
    assert file.read_bytes() == intact


def test_a_file_of_the_user_is_no_damaged_cache(tmp_path):
    files = store_hour(tmp_path)
    file = Path(files.path(".events"))
    for text in ("x", "edgesdk notes of mine"):
        file.write_text(text)
        assert not cache.save_cache(files, cache.updated(files, None))
        assert file.read_text() == text


@pytest.mark.slow
def test_caches_of_another_version_are_replaced_in_the_background(tmp_path):
    files = store_hour(tmp_path)
    day = str(Path(files.folder).parent)
    Path(files.path(".events")).write_text("edgesdk events 3\n{}\n{}\n{}")
    Path(day, "counts.cache").write_text("edgesdk counts 2\n{}")

    CacheRefresher().start([files.folder], [day])
    wait_for(lambda: days.read_days([day])[day], "the day's cache")
    assert cache.read_cache(files).header.crossings == 1


@pytest.mark.slow
@pytest.mark.parametrize("caches", ["own", "foreign", "none"])
def test_a_command_renews_only_the_caches_of_its_user(tmp_path, monkeypatch, caches):
    files = store_hour(tmp_path)
    day = str(Path(files.folder).parent)
    if caches != "none":
        Path(files.path(".events")).write_text("edgesdk events 3\n{}\n{}\n{}")
        Path(day, "counts.cache").write_text("edgesdk counts 2\n{}")
    if caches == "foreign":
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)

    period = dict.fromkeys(("from", "to"), Path(day).name)
    for _ in range(2):  # renewing an hour's cache outdates the day's
        HistoryPage(tmp_path, lambda: None).counts(period)
    assert bool(cache.read_cache(files)) == days.is_day_cached(day) == (caches == "own")


@pytest.mark.slow
@pytest.mark.parametrize("state", ["cached", "uncached", "read-only"])
def test_a_long_search_keeps_few_events_in_memory(tmp_path, monkeypatch, state):
    monkeypatch.setattr(index, "_MAX_HEADERS", 2)
    monkeypatch.setattr(index, "_SEARCH_SECONDS", 60)
    for hour in range(8):
        folder = store_hour(tmp_path, 2 * hour).folder
        pack_hour(Path(folder))
        if state == "cached":
            refresh_hour(folder)

    before = events_in_memory()
    events = EventIndex(Archive(tmp_path), lambda *_: state != "read-only")
    assert len(search(events)) == 16
    assert events_in_memory() - before <= 2

    monkeypatch.delattr(index, "summarise_apart")
    assert len(search(events)) == 16, "no results are read again"
    monkeypatch.delattr(EventIndex, "header")
    assert search(events, faster_than=10) == [], "nor are the caches of hours that cannot match"


def test_an_open_page_keeps_only_the_events_of_the_current_hour(tmp_path):
    before = events_in_memory()
    events = EventIndex(Archive(tmp_path), lambda *_: True)
    kept = []
    for hour in range(4):
        store_hour(tmp_path, hour)
        assert search(events, kind="crossing")
        kept.append(events_in_memory() - before)
    assert kept == kept[:1] * 4


def test_a_day_is_dropped_from_memory_once_it_has_a_cache(tmp_path, monkeypatch):
    files = store_hour(tmp_path)
    page = HistoryPage(tmp_path, lambda: None)
    period = dict.fromkeys(("from", "to"), Path(files.folder).parent.name)
    with monkeypatch.context() as patch:
        patch.setattr("edgesdk.history.counts.node_counts.save_day", lambda *_: False)
        page.counts(period)
    day = str(save_day(files).parent)

    def is_remembered():
        readers = [one for one in gc.get_objects() if type(one) is CountReader]
        return any(reader._unsaved.get(day) for reader in readers)

    assert is_remembered()
    page.counts(period)
    assert not is_remembered()


def test_memory_forgets_the_oldest_values_beyond_its_limit():
    memory = Memory(5, len)
    for key, value in [(1, "aa"), (2, "bb"), (1, "c"), (3, "ddd")]:
        memory.put(key, value)
    assert [memory.get(key) for key in (1, 2, 3)] == ["c", None, "ddd"]
