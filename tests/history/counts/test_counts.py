"""Counts by hour and day, from stored results."""

import csv
import json
import os
import subprocess
import sys
import time
from datetime import datetime

import pytest

from edgesdk.capture.recording.files import hour_folder
from edgesdk.config import CameraConfig, Config
from edgesdk.errors import UsageError
from edgesdk.history import operations
from edgesdk.history.counts import days as day_caches
from edgesdk.history.counts.logs import CounterLog
from edgesdk.history.counts.periods import CountQuery, report_periods
from edgesdk.history.events import cache
from edgesdk.history.events.result_worker import CacheRefresher
from edgesdk.history.retention.deletion import forget_span
from edgesdk.history.sql.packing import pack_hour
from edgesdk.history.store.archive import Archive
from edgesdk.history.web_view import HistoryPage
from edgesdk.node.recount.report import CameraRecount
from edgesdk.node.recount.report import report_of as recount_report
from tests.history.stored import SECOND, StoringNode
from tests.waiting import wait_for

DAY = "2024-06-12"


def use_zone(name):
    os.environ["TZ"] = name  # site_time_zone restores it
    time.tzset()


@pytest.fixture(autouse=True)
def site_time_zone():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "<+0545>-5:45")
        time.tzset()
        yield
    time.tzset()


def at(clock, day=DAY):
    return round(datetime.fromisoformat(f"{day} {clock}").timestamp())


def store(camera, start_s, end_s, *, crossings=(), entries=(), unreliable=(), old=False):
    """Stores a result every 10 s, of a line and a zone. *crossings* has class and direction by
    time, and *entries* the class. *old* results are those of release 0.4."""
    totals = {"in": 0, "out": 0, "total": 0}
    for unix_s in range(start_s, end_s + 1, 10):
        crossed = (
            [{"track_id": unix_s, "label": crossings[unix_s][0], "direction": crossings[unix_s][1]}]
            if unix_s in crossings
            else []
        )
        entered = [{"track_id": unix_s, "label": entries[unix_s]}] if unix_s in entries else []
        for crossing in crossed:
            totals[crossing["direction"]] += 1
        totals["total"] += len(entered)

        items = [
            {
                "box": [0, 0, 9, 9],
                "score": 0.9,
                "label_id": 0,
                "label": one["label"],
                "track_id": unix_s,
            }
            for one in crossed + entered
        ]
        line = {
            "type": "line_count",
            "in": totals["in"],
            "out": totals["out"],
            "crossed": [unix_s] * len(crossed),
        }
        zone = {
            "type": "zone_count",
            "now": len(entered),
            "total": totals["total"],
            "inside": [unix_s] * len(entered),
        }
        if not old:
            line["crossings"] = crossed
            zone["entries"] = entered
        record = {
            "app": "door",
            "camera": camera.name,
            "incarnation": start_s,
            "sequence": unix_s,
            "state": "ok",
            "captured": {"utc_ns": unix_s * SECOND, "mono_ns": unix_s * SECOND},
            "width": 160,
            "height": 120,
            "outputs": {
                "tracks": {"type": "detections", "items": items},
                "gate": line,
                "till": zone,
            },
        }
        if unix_s in unreliable:
            record["counts_unreliable"] = True
        file = hour_folder(camera, unix_s * SECOND) / "door.jsonl"
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("a") as lines:
            print(json.dumps(record), file=lines)


def store_morning(root, *, old=False):
    crossings = {
        at("05:00"): ("person", "in"),
        at("05:44:50"): ("person", "out"),
        at("05:45"): ("car", "in"),  # the first result of a day of UTC
        at("06:59:50"): ("person", "in"),
    }
    entries = {at("06:10"): "person", at("06:20"): "dog"}
    unreliable = [at("07:30")]
    store(
        root / "door",
        at("04:59"),
        at("08:30"),
        crossings=crossings,
        entries=entries,
        unreliable=unreliable,
        old=old,
    )


def page_of(root):
    config = Config(cameras={"door": CameraConfig(uri="synthetic:", title="=Door")})
    return HistoryPage(root, lambda: None, config=config)


def report_of(root, **query):
    page = page_of(root)
    query = {"from": DAY, "to": DAY} | query
    return wait_for(lambda: (report := page.counts(query)).complete and report)


def hours(counter, first=3, end=10):
    return [(one.came_in, one.went_out, *one.marks) for one in counter.periods[first:end]]


MORNING = [
    (None, None, "not analysed"),
    (0, 0),  # the camera was set up in this hour
    (2, 1),
    (1, 0),
    (0, 0, "unreliable"),
    (0, 0, "partly analysed"),
    (None, None, "not analysed"),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "form", ["lines", "chunks", pytest.param("packed", marks=pytest.mark.slow)]
)
def test_hours_follow_the_local_clock_and_gaps_are_marked(tmp_path, form, monkeypatch):
    store_morning(tmp_path)
    if form == "chunks":
        monkeypatch.setattr(cache, "_CHUNK_BYTES", 1)
    for hour in Archive(tmp_path).hours() if form == "packed" else ():
        assert pack_hour(hour.folder) == 1

    report = report_of(tmp_path)
    gate, till = report.counters
    assert report.periods[5] == (f"{DAY}T05:00:00+05:45", f"{DAY}T06:00:00+05:45")
    assert hours(gate) == MORNING
    assert gate.total.classes == {"car": (1, 0), "person": (2, 1)}
    assert gate.periods[8].missing_seconds == 1800
    assert hours(till, 5, 7) == [(0, None), (2, None)]
    assert till.total.classes == {"dog": (1, 0), "person": (1, 0)}


@pytest.mark.slow
@pytest.mark.parametrize("form", ["lines", "chunks", "packed"])
@pytest.mark.parametrize("kinds", [("till", "gate"), ("gate", "till")])
@pytest.mark.parametrize("change", ["06:10", "06:45"], ids=["within an hour", "between two"])
def test_a_zone_and_a_line_that_share_a_name_keep_their_counts(
    tmp_path, monkeypatch, form, kinds, change
):
    times = [at("06:05"), at("06:50")]
    crossings = dict.fromkeys(times, ("person", "out"))
    entries = dict.fromkeys(times, "dog")
    store(tmp_path / "door", at("06:00"), at("07:00"), crossings=crossings, entries=entries)
    for file in tmp_path.rglob("door.jsonl"):
        records = [json.loads(line) for line in file.read_text().splitlines()]
        for record in records:
            outputs = record["outputs"]
            kept = outputs[kinds[record["sequence"] >= at(change)]]
            record["outputs"] = {"tracks": outputs["tracks"], "entrance": kept}
        file.write_text("".join(f"{json.dumps(record)}\n" for record in records))
    if form == "chunks":
        monkeypatch.setattr(cache, "_CHUNK_BYTES", 1)
    for hour in Archive(tmp_path).hours() if form == "packed" else ():
        assert pack_hour(hour.folder) == 1

    assert {counter.name: counter.total.classes for counter in report_of(tmp_path).counters} == {
        "entrance (line)": {"person": (0, 1)},
        "entrance (zone)": {"dog": (1, 0)},
    }


@pytest.mark.parametrize("is_packed", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_results_of_release_04_are_counted(tmp_path, is_packed):
    crossings = {at("06:10"): ("person", "in"), at("06:20"): ("car", "out")}
    store(
        tmp_path / "door",
        at("06:00"),
        at("06:30"),
        crossings=crossings,
        entries={at("06:15"): "dog"},
        old=True,
    )
    for hour in Archive(tmp_path).hours() if is_packed else ():
        pack_hour(hour.folder)

    gate, till = report_of(tmp_path).counters
    assert gate.total.classes == {"car": (0, 1), "person": (1, 0)}
    assert till.total.classes == {"dog": (1, 0)}


@pytest.mark.parametrize("node", ["", "attic"], ids=["shared", "own"])
def test_a_recount_has_its_counts_whether_the_camera_is_shared_or_not(tmp_path, node):
    start_us = at("08:00") * 10**6
    log = CounterLog("line", [(start_us + 10**6, "car", "in")], [(start_us, start_us + 10**9)], [])
    recount = CameraRecount(node, "door", "Door", {("watch", "gate"): "line"})
    recount.add("watch", "gate", start_us, log)
    now_s = at("12:00")
    periods = report_periods(CountQuery(first=DAY, last=DAY), now_s)
    (gate,) = recount_report([recount], periods, report_of(tmp_path), now_s).counters
    assert gate.total.came_in == 1


def test_a_short_outage_is_marked(tmp_path):
    store(tmp_path / "door", at("05:59"), at("06:10"))
    store(tmp_path / "door", at("06:10:40"), at("07:01"))
    figures = report_of(tmp_path).counters[0].periods[6]
    assert (figures.marks, figures.missing_seconds) == (["partly analysed"], 40)


def test_only_the_time_before_a_cameras_first_day_is_not_missing(tmp_path):
    store(tmp_path / "door", at("09:20"), at("00:00", "2024-06-13"))
    store(tmp_path / "door", at("09:20", "2024-06-14"), at("10:00", "2024-06-14"))

    gate = report_of(tmp_path).counters[0]
    assert (gate.total.marks, gate.total.missing_seconds) == ([], 0)
    assert gate.since == f"{DAY}T09:20:00+05:45"
    assert hours(gate, 8, 10) == [(None, None, "not analysed"), (0, 0)]

    later = report_of(tmp_path, **{"from": "2024-06-14", "to": "2024-06-14"}).counters[0]
    assert later.periods[9].missing_seconds == 20 * 60


def test_a_line_of_the_first_day_may_begin_on_the_next_day_of_utc(tmp_path):
    hour_folder(tmp_path / "door", at("05:30") * SECOND).mkdir(parents=True)
    store(tmp_path / "door", at("06:10"), at("06:20"))
    assert report_of(tmp_path).counters[0].since == f"{DAY}T06:10:00+05:45"


def test_the_oldest_results_that_retention_has_left_are_no_set_up(tmp_path):
    store(tmp_path / "door", at("09:20"), at("10:00"))
    mark = {"owner": "a", "camera": "door", "folder": "door"}
    (tmp_path / "door/.owner.json").write_text(json.dumps(mark))
    assert report_of(tmp_path).counters[0].periods[9].missing_seconds == 20 * 60


def test_the_command_begins_with_totals_and_lists_many_counters_only_on_request(
    tmp_path, in_process
):
    for number in range(3):
        store(tmp_path / f"door{number}", at("09:20"), at("09:21"))
    command = "counts", "--history", tmp_path, "--from", DAY, "--to", DAY

    heading, _, *rows, _, hint = in_process(*command)[1].splitlines()
    assert heading.startswith(f"Totals of {DAY}")
    assert len(rows) == 6
    assert f"since {DAY} 09:20" in rows[0]
    assert "--by hour" in hint

    for options in (["--by", "hour"], ["--camera", "door1"]):
        output = in_process(*command, *options)[1]
        assert f"{DAY} 09:00" in output
        assert f"{DAY} 08:00" not in output


def test_each_period_is_compared_with_the_week_before(tmp_path):
    store_morning(tmp_path)
    gate = report_of(tmp_path, **{"from": "2024-06-18", "to": "2024-06-20"}).counters[0]
    assert [one.came_in for one in gate.previous] == [None, 3, None]
    assert (gate.total.came_in, gate.previous_total.came_in) == (None, 3)


def test_the_csv_has_rows_of_zero_and_no_formula(tmp_path):
    store_morning(tmp_path)
    chunks = page_of(tmp_path).counts_csv({"from": DAY, "to": DAY, "name": "gate"})
    header, *rows = csv.reader(b"".join(chunks).decode("utf-8-sig").splitlines())
    assert header == ["start", "end", "camera", "name", "class", "in", "out", "status"]
    assert len(rows) == 24 * 2
    assert rows[0][5:] == ["", "", "not analysed"]
    six = f"{DAY}T06:00:00+05:45", f"{DAY}T07:00:00+05:45"
    assert rows[12] == [*six, "'=Door", "gate", "car", "0", "0", ""]


@pytest.mark.slow
def test_the_command_prints_the_same_figures(tmp_path):
    store_morning(tmp_path)
    command = [sys.executable, "-m", "edgesdk", "counts", "--history", tmp_path]
    command += ["--from", DAY, "--to", DAY]
    report = json.loads(subprocess.check_output([*command, "--json"]))
    assert (report["counters"][0]["total"]["in"], report["step"]) == (3, "hour")
    table = subprocess.check_output([*command, "--by", "day"], text=True)
    assert f"{DAY} 3 1 - partly analysed, unreliable" in " ".join(table.split())


@pytest.mark.slow
def test_a_long_report_reads_its_days_in_a_subprocess(tmp_path, monkeypatch):
    store_morning(tmp_path)
    for day in (tmp_path / "door").iterdir():
        counted = day_caches.count_day(
            str(day), lambda f: (cache.updated(f, None).header.counts, ""), lambda f: {}
        )
        assert day_caches.save_day(str(day), counted)

    monkeypatch.setattr(day_caches, "_MAX_DAYS_IN_PROCESS", 0)
    monkeypatch.setattr(operations, "_COUNTING_S", -1)  # only caches can answer
    assert hours(report_of(tmp_path).counters[0]) == MORNING


def test_unread_days_are_pending_and_never_zero(tmp_path, monkeypatch):
    store_morning(tmp_path)
    page = page_of(tmp_path)
    page.counts({"from": DAY, "to": DAY})
    store(tmp_path / "door", at("09:00"), at("09:10"))
    monkeypatch.setattr(operations, "_COUNTING_S", -1)
    report = page.counts({"from": DAY, "to": DAY})
    assert not report.complete
    assert hours(report.counters[0], 6, 7) == [(None, None, "pending")]


@pytest.mark.slow
def test_cached_days_follow_new_results_deletion_and_retention(tmp_path):
    root = tmp_path / "history"
    store_morning(root)
    days = [str(day) for day in sorted((root / "door").iterdir())]
    CacheRefresher().start([], days)
    wait_for(lambda: all(os.path.exists(f"{day}/counts.cache") for day in days), "the caches")
    assert hours(report_of(root).counters[0]) == MORNING

    store(root / "door", at("08:31"), at("08:32"), crossings={at("08:31"): ("person", "in")})
    assert report_of(root).counters[0].total.came_in == 4
    forget_span(Archive(root), ["door"], at("06:55") * SECOND, at("07:00") * SECOND)
    assert report_of(root).counters[0].total.came_in == 3
    assert not os.path.exists(f"{days[1]}/counts.cache")

    now_ns = time.time_ns()
    node = StoringNode(root, tmp_path / "state", {"door": None})
    node.run_until(now_ns, now_ns + 3 * 86_400 * SECOND)
    assert not any(map(os.path.exists, days))


@pytest.mark.parametrize(("day", "length"), [("2024-03-31", 23), ("2024-10-27", 25)])
def test_a_day_on_which_the_clock_changes_has_all_its_hours(monkeypatch, day, length):
    use_zone("CET-1CEST,M3.5.0,M10.5.0/3")
    query = CountQuery(first=day, last=day)
    periods = report_periods(query, time.time())
    assert [end - start for start, end in periods.steps] == [3600] * length
    assert datetime.fromtimestamp(periods.previous[-1][0]).hour == 23


def test_today_is_compared_up_to_the_same_time():
    periods = report_periods(CountQuery(), at("10:20"))
    assert len(periods.steps) == 11
    assert periods.requested()[2] == (at("00:00", "2024-06-05"), at("10:20", "2024-06-05"))


@pytest.mark.parametrize(
    "query",
    [{"from": "x"}, {"from": "9999-01-01"}, {"from": "0001-01-01"}, {"from": DAY, "step": "hour"}],
)
def test_an_invalid_period_is_refused(tmp_path, query):
    with pytest.raises(UsageError):
        page_of(tmp_path).counts(query)
