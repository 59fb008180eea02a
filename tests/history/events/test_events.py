"""Events are one row per track or crossing, whatever files, hours and restarts lie between."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from edgesdk.history.events import cache as event_cache
from edgesdk.history.events import index as event_index
from edgesdk.history.events.result_worker import refresh_hour
from edgesdk.history.retention.deletion import forget_span
from edgesdk.history.sql.query import ResultTables, pack_hour
from edgesdk.history.store.archive import Archive
from edgesdk.history.web_view import HistoryPage
from tests.history.scenes import record, seen, store_tracks
from tests.history.stored import DAY, HOUR, NOW, SECOND, StoringNode

TOP = NOW + HOUR // 2  # the beginning of an hour


def events(root: Path | HistoryPage, **query: Any) -> list[tuple[Any, ...]]:
    """Returns class, track, and start and end in seconds from TOP; the oldest first."""
    page = root if isinstance(root, HistoryPage) else HistoryPage(root, lambda: None)
    return [
        (one.label, one.track, *((us * 1000 - TOP) // SECOND for us in (one.start_us, one.end_us)))
        for one in reversed(page.events(query)["events"])
    ]


def pack(root: Path) -> None:
    for hour in Archive(root).hours():
        pack_hour(hour.folder)
        refresh_hour(str(hour.folder))


@pytest.mark.slow
@pytest.mark.parametrize("stored", ["lines", "small chunks", "packed"])
def test_tracks_are_joined_across_hours_and_split_at_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stored: str
) -> None:
    door = tmp_path / "door"
    store_tracks(door, seen(TOP - 5 * SECOND, 3, {1: "person"}))
    store_tracks(door, seen(TOP - 2 * SECOND, 9, {}))  # hidden while the hour changes
    store_tracks(door, seen(TOP + 7 * SECOND, 3, {1: "person", 2: "car"}))
    # A restart without recordings keeps the incarnation, and a reload the sequence too.
    store_tracks(door, seen(TOP + 12 * SECOND, 2, {1: "dog"}), first=1)
    store_tracks(door, seen(TOP + 14 * SECOND, 50, {}), first=3)
    store_tracks(door, seen(TOP + 64 * SECOND, 2, {1: "cat"}), first=53)
    store_tracks(door, seen(TOP + HOUR - SECOND, 1, {7: "bus"}), first=99)
    store_tracks(door, seen(TOP + HOUR, 2, {7: "bus"}), incarnation=2)
    parked = [(TOP + minutes * 60 * SECOND, {3: "car"}) for minutes in range(-10, 140, 10)]
    store_tracks(tmp_path / "yard", parked)
    if stored == "packed":
        pack(tmp_path)
    elif stored == "small chunks":
        monkeypatch.setattr(event_cache, "_CHUNK_BYTES", 400)
    assert events(tmp_path) == [
        ("car", 3, -600, 7800),
        ("person", 1, -5, 9),
        ("car", 2, 7, 9),
        ("dog", 1, 12, 13),
        ("cat", 1, 64, 65),
        ("bus", 7, 3599, 3599),
        ("bus", 7, 3600, 3601),
    ]
    assert events(tmp_path, label="Car", camera="door") == [("car", 2, 7, 9)]
    span = {"start_us": (TOP + 8 * SECOND) // 1000, "end_us": (TOP + 60 * SECOND) // 1000}
    assert events(tmp_path, **span) == [("dog", 1, 12, 13)]


@pytest.mark.parametrize("packed", [False, True])
def test_crossings_have_class_and_direction_and_shared_tracks_one_row(
    tmp_path: Path, packed: bool
) -> None:
    frames = seen(TOP, 4, {1: "person"})
    lines = [(0, 0, []), (1, 0, [1]), (1, 0, []), (1, 1, [1])]
    extra = {
        at: {
            "gate": {"type": "line_count", "in": came, "out": went, "crossed": crossed},
            "count": {"type": "count", "now": 1, "total": 2, "new": [1, 9] * (at == TOP)},
            "custom": {"items": "not a list"},
        }
        for (at, _), (came, went, crossed) in zip(frames, lines, strict=True)
    }
    store_tracks(tmp_path / "door", frames, extra=extra)
    store_tracks(tmp_path / "door", frames, app="second")
    if packed:
        pack(tmp_path)
    found = HistoryPage(tmp_path, lambda: None).events({})["events"]
    assert sorted((one.kind, one.label, one.track, one.direction) for one in found) == [
        ("crossing", "person", 1, "in"),
        ("crossing", "person", 1, "out"),
        ("track", "", 9, ""),
        ("track", "person", 1, ""),
    ]
    assert len(events(tmp_path, kind="crossing")) == 2


@pytest.mark.parametrize("packed", [False, True])
@pytest.mark.parametrize("earlier_release_at", [None, TOP - HOUR, TOP])
def test_events_and_sql_list_the_recorded_crossings(
    tmp_path: Path, packed: bool, earlier_release_at: int | None
) -> None:
    def store(at: int, fields: dict[str, Any]) -> None:
        outputs = {"gate's": {"type": "line_count", **fields}}
        store_tracks(tmp_path / "door", [(at, {1: "person"})], extra={at: outputs})

    expected = [(1, "person", "in"), (2, "dog", "out")]
    if earlier_release_at is not None:
        store(earlier_release_at, {"in": 1, "out": 0, "crossed": [7]})
    keys = "track_id", "label", "direction"
    crossings = [dict(zip(keys, crossing, strict=True)) for crossing in expected]
    store(TOP + SECOND, {"in": 41, "out": 9, "crossed": [1, 2], "crossings": crossings})
    store(TOP + 2 * SECOND, {"in": 41, "out": 9, "crossed": [], "crossings": []})
    if packed:
        pack(tmp_path)

    has_earlier = earlier_release_at is not None
    listed = HistoryPage(tmp_path, lambda: None).events({"kind": "crossing"})["events"]
    listed = sorted((event.track, event.label, event.direction) for event in listed)
    assert listed == expected + [(7, "", "in")] * has_earlier
    sql = "SELECT track_id, label, direction FROM crossings WHERE line = 'gate''s' ORDER BY 1"
    assert ResultTables(tmp_path).query(sql).rows == expected + [(7, None, None)] * has_earlier


def test_a_crossing_keeps_its_class_and_box_if_its_frame_has_another_class(tmp_path: Path) -> None:
    crossings = [{"track_id": 1, "label": "person", "direction": "in"}]
    line = {"type": "line_count", "in": 1, "out": 0, "crossed": [1], "crossings": crossings}
    frames = [(TOP, {1: "person"}), (TOP + SECOND, {1: "dog"})]
    store_tracks(tmp_path / "door", frames, extra={TOP + SECOND: {"gate": line}})
    (crossing,) = HistoryPage(tmp_path, lambda: None).events({"kind": "crossing"})["events"]
    assert crossing.label == "person"
    assert crossing.box is not None


@pytest.mark.parametrize("seconds", [60.0, -1.0])
def test_pages_list_each_event_once_also_if_the_search_runs_out_of_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seconds: float
) -> None:
    monkeypatch.setattr(event_index, "_SEARCH_SECONDS", seconds)
    for hour in range(3):
        for camera in ("a", "b"):
            tracks = {10 * hour + track: "person" for track in range(3)}
            store_tracks(tmp_path / camera, seen(TOP + hour * HOUR, 1, tracks))
    page, found, query = HistoryPage(tmp_path, lambda: None), [], {"limit": 4}
    while (answer := page.events(query))["next"]:
        found += answer["events"]
        query = {"limit": 4, "before": answer["next"].split(":", 1)}
    positions = [one.position for one in found + answer["events"]]
    assert positions == sorted(set(positions), reverse=True)
    assert len(positions) == 18


@pytest.mark.slow
def test_new_results_appear_and_deleted_ones_leave_no_cache(tmp_path: Path) -> None:
    root = tmp_path / "history"
    node = StoringNode(root, tmp_path / "state", {"door": DAY}, results_ns=DAY)
    door, page = node.folders.claim("door"), HistoryPage(root, lambda: None)
    store_tracks(door, seen(TOP, 2, {1: "person"}))
    assert events(page) == [("person", 1, 0, 1)]
    store_tracks(
        door, seen(TOP + 2 * SECOND, 2, {1: "person"}) + seen(TOP + 9 * SECOND, 1, {2: "car"})
    )
    assert events(page) == [("person", 1, 0, 3), ("car", 2, 9, 9)]
    pack(root)
    (cache,) = root.rglob("*.events")
    cache.write_bytes(cache.read_bytes()[:-9])
    assert events(page) == [("person", 1, 0, 3), ("car", 2, 9, 9)], "a damaged cache is rebuilt"

    erased = forget_span(Archive(root), ["door"], TOP, TOP + 5 * SECOND)
    assert (erased.results, erased.kept, cache.exists()) == (4, [], False)
    refresh_hour(str(cache.parent))
    assert events(page) == [("car", 2, 9, 9)]
    node.run_until(TOP + DAY, TOP + 3 * DAY)
    assert not cache.parent.exists()


@pytest.mark.slow
def test_results_that_arrive_during_a_search_lose_no_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_and_append(folder: str, **_: bool) -> Any:
        found = event_cache.result_files(folder)
        store_tracks(tmp_path / "door", seen(TOP + SECOND, 1, {1: "person"}))
        return found

    store_tracks(tmp_path / "door", seen(TOP, 1, {1: "person"}))
    monkeypatch.setattr(event_index, "result_files", list_and_append)
    monkeypatch.setattr(event_index, "_INLINE_BYTES", 0)  # as for a long hour: in a subprocess
    assert events(tmp_path) == [("person", 1, 0, 1)]


def test_a_damaged_file_is_named_and_the_other_events_are_listed(tmp_path: Path) -> None:
    store_tracks(tmp_path / "door", seen(TOP, 1, {1: "person"}))
    record(tmp_path / "door", TOP, 1)
    store_tracks(tmp_path / "yard", seen(TOP + SECOND, 1, {1: "car"}))
    (lines,) = (tmp_path / "yard").rglob("*.jsonl")
    lines.write_bytes(b'\0\xff{"torn\n' + lines.read_bytes() + b'{"app": "peo')
    lines.with_name("other.0123abcd.parquet").write_bytes(b"PAR1 damaged")
    refresh_hour(str(lines.parent))
    answer = HistoryPage(tmp_path, lambda: None).events({})
    assert [(e.label, e.video) for e in answer["events"]] == [
        ("car", "none"),
        ("person", "recorded"),
    ]
    assert "other.0123abcd.parquet cannot be read" in answer["notes"][0]


def test_long_and_short_timelines_show_the_same_periods(tmp_path: Path) -> None:
    for second in (-3, 0, 2, 300):
        record(tmp_path / "door", TOP + second * SECOND, 2, "mjpeg")
    expected = [(TOP - 3 * SECOND, TOP + 39 * 10**8), (TOP + 300 * SECOND, TOP + 3019 * 10**8)]
    for reach in (HOUR // 2, DAY):
        assert Archive(tmp_path).recorded("door", TOP - reach, TOP + reach) == expected


def test_a_long_timeline_lists_an_hour_again_only_after_a_change(tmp_path, monkeypatch):
    for second in (0, 300):
        record(tmp_path / "door", TOP + second * SECOND, 2, "mjpeg")
    first, second = sorted((tmp_path / "door").rglob("*.mp4"))
    os.utime(first.parent, (1, 1))
    periods = Archive(tmp_path).recorded("door", TOP - DAY, TOP + DAY)
    with monkeypatch.context() as patch:
        patch.setattr("edgesdk.history.store.archive.names_in", None)
        assert Archive(tmp_path).recorded("door", TOP - DAY, TOP + DAY) == periods
    second.unlink()
    assert Archive(tmp_path).recorded("door", TOP - DAY, TOP + DAY) == periods[:1] != periods


@pytest.mark.parametrize("slow", [False, True])
def test_a_first_page_from_the_last_minutes_equals_that_of_whole_hours(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow: bool
) -> None:
    for second in range(-200, 20):
        tracks = {1: "car", 100 + second // 7: "person"} | ({2: "dog"} if second % 30 == 0 else {})
        store_tracks(tmp_path / "door", seen(TOP + second * SECOND, 1, tracks))
    # A motion gate leaves long pauses, and this camera's results end in the previous hour.
    store_tracks(tmp_path / "yard", [(TOP - s * SECOND, {1: "cat"}) for s in (900, 9)])
    store_tracks(tmp_path / "yard", seen(TOP - 4 * SECOND, 2, {2: "Fox"}))
    expected = events(tmp_path)
    monkeypatch.setattr(event_index, "_BACKLOG_BYTES", 0)
    monkeypatch.setattr(event_index, "_INLINE_BYTES", 0 if slow else 1 << 20)
    monkeypatch.setattr("edgesdk.history.events.recent_results._BLOCK_BYTES", 500)
    with monkeypatch.context() as patch:
        patch.delattr(event_index.EventIndex, "_cached_events")
        assert events(tmp_path, limit=50 if slow else 5) == expected[-7 if slow else -5 :]
        assert not slow or events(tmp_path, label="zebra") == []
    monkeypatch.setattr(event_index, "_INLINE_BYTES", 1 << 16)
    assert events(tmp_path, label="fox") == [("Fox", 2, -4, -3)]
    assert events(tmp_path, label="dog") == [("dog", 2, -180, 0)]


@pytest.mark.slow
def test_an_hour_that_is_packed_during_a_search_keeps_its_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_then_pack(folder: str, **_: bool) -> list[event_cache.ResultFiles]:
        listed = event_cache.result_files(folder)
        pack_hour(Path(folder))
        return listed

    store_tracks(tmp_path / "door", seen(TOP + 600 * SECOND, 2, {1: "person"}))
    monkeypatch.setattr(event_index, "result_files", list_then_pack)
    monkeypatch.setattr(event_index.EventIndex, "_recent_page", lambda *_: None)
    assert events(tmp_path) == [("person", 1, 600, 601)]
