"""Origins, speeds and stays in counts, events and SQL, from stored results."""

import csv
import json

import msgspec
import numpy as np
import pytest
import typer
from typer.testing import CliRunner

from edgesdk.capture.recording.files import hour_folder
from edgesdk.cli.counts import counts
from edgesdk.config import Config, NodeConfig
from edgesdk.errors import UsageError
from edgesdk.history.counts.distributions import step_values
from edgesdk.history.counts.histograms import Histograms, bin_of, histograms_of, summed_cells
from edgesdk.history.counts.node_counts import CountRequest
from edgesdk.history.counts.periods import CountQuery, report_periods, with_offset
from edgesdk.history.counts.report import merge_counts
from edgesdk.history.events import cache
from edgesdk.history.sql.packing import pack_hour
from edgesdk.history.sql.query import ResultTables
from edgesdk.history.store.archive import Archive
from edgesdk.history.view_requests import COUNTS
from edgesdk.history.web_view import HistoryPage
from tests.history.counts.test_copies import START_NS, CountingNode
from tests.history.counts.test_counts import DAY, at, site_time_zone, use_zone  # noqa: F401
from tests.history.stored import SECOND

# By the second: the origin and the speed of a car that crosses the line east.
CARS = {20: ("<west>", 10.0), 40: ("<west>", 15.0), 60: (None, None), 80: ("<west>", 5.0)}
CARS[100] = "<west>", 20.0
STAYS = {7: (10, 20), 8: (30, 160)}  # by track: its first and last second in the zone


def store_road(camera, start_s, *, has_values=True):
    """Stores three minutes of two lines and a zone. Release 0.10 has stored no values."""
    came_in = 0
    for second in range(0, 190, 10):
        crossings = []
        if second in CARS:
            came_in += 1
            values = dict(zip(("origin", "speed"), CARS[second], strict=True)) if has_values else {}
            crossings.append({"track_id": second, "label": "car", "direction": "in", **values})
        line = {"type": "line_count", "in": 0, "out": 0, "crossed": [], "crossings": []}
        east = line | {"in": came_in, "crossed": [second] * len(crossings), "crossings": crossings}

        inside = [track for track, (first, last) in STAYS.items() if first <= second <= last]
        entries = [{"track_id": one, "label": "van"} for one in inside if STAYS[one][0] == second]
        total = sum(first <= second for first, _ in STAYS.values())
        bay = {"type": "zone_count", "now": len(inside), "total": total, "inside": inside}
        bay["entries"] = entries
        if has_values:
            bay["stays"] = [float(second - STAYS[track][0]) for track in inside]
            bay["exits"] = [
                {"track_id": track, "label": "van", "seconds": float(last - first)}
                for track, (first, last) in STAYS.items()
                if second == last + 10
            ]
            bay["unmeasured"] = [{"track_id": 1, "label": "bus"}] * (second == 180)

        utc_ns = (start_s + second) * SECOND
        record = {
            "app": "traffic",
            "camera": camera.name,
            "incarnation": start_s,
            "sequence": second,
            "state": "ok",
            "captured": {"utc_ns": utc_ns, "mono_ns": utc_ns},
            "width": 160,
            "height": 120,
            "outputs": {"<west>": line, "east": east, "bay": bay},
            "trackers": [{"outputs": ["<west>", "east", "bay"], "zones": ["bay"]}],
        }
        file = hour_folder(camera, utc_ns) / "traffic.jsonl"
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("a") as lines:
            print(json.dumps(record), file=lines)


@pytest.fixture
def road(tmp_path):
    """Has old results, and new ones from 75 s before an hour of UTC and a quarter of an hour."""
    store_road(tmp_path / "road", at("05:00"), has_values=False)
    store_road(tmp_path / "road", at("06:43:45"))
    return tmp_path


def page_of(root, unit="km/h"):
    return HistoryPage(root, lambda: None, config=Config(node=NodeConfig(speed_unit=unit)))


def counters(root, unit="km/h", **query):
    page = page_of(root, unit)
    while not (report := page.counts({"from": DAY, "to": DAY} | query)).complete:
        pass
    return {counter.name: counter for counter in report.counters}


def figures(distribution):
    return distribution.count, distribution.without_value, distribution.median, distribution.p85


@pytest.mark.parametrize(
    "form", ["lines", "chunks", pytest.param("packed", marks=pytest.mark.slow)]
)
def test_counts_and_events_have_the_same_values(road, form, monkeypatch):
    if form == "chunks":
        monkeypatch.setattr(cache, "_CHUNK_BYTES", 1)
    for hour in Archive(road).hours() if form == "packed" else ():
        assert pack_hour(hour.folder) == 1

    found = counters(road, step="quarter")
    east, bay = found["east"], found["bay"]
    assert east.total.origins == {"car": {"<west>": (4, 0), "": (6, 0)}}
    assert figures(east.total.speeds["car"]) == (4, 6, 45.0, 63.9)
    assert [pair for pair in east.total.speeds["car"].histogram if pair[1]] == [
        (15, 1), (35, 1), (50, 1), (70, 1)
    ]  # fmt: skip
    assert figures(bay.total.stays["van"]) == (2, 2, 70.0, 112.0)

    # A van that enters in one quarter and leaves in the next lacks a value in neither.
    stays = [bay.periods[index].stays for index in (20, 26, 27)]
    assert [figures(one["van"])[:2] for one in stays] == [(0, 2), (1, 0), (1, 0)]
    assert figures(stays[2]["bus"]) == (0, 1, None, None)

    old, first, second = (east.periods[index] for index in (20, 26, 27))
    assert figures(old.speeds["car"]) == (0, 5, None, None)
    assert old.origins == ({"car": {"": (5, 0)}} if form == "packed" else msgspec.UNSET)
    assert figures(first.speeds["car"]) == (2, 1, 45.0, 51.3)
    assert second.origins == {"car": {"<west>": (2, 0), "": (0, 0)}}

    def events(**filters):
        page = page_of(road).events(filters)
        return [event.stays or (event.origin, event.speed) for event in page["events"]]

    assert events(faster_than="50 km/h") == [("<west>", 20.0), ("<west>", 15.0)]
    assert events(faster_than="55") == events(faster_than="34mph") == [("<west>", 20.0)]
    assert events(longer_than="2m") == [{"bay": 130.0}]
    assert events(longer_than="5", zone="bay") == [{"bay": 130.0}, {"bay": 10.0}]


@pytest.mark.slow
@pytest.mark.parametrize("is_packed", [False, True])
def test_sql_has_the_same_values(road, is_packed):
    for hour in Archive(road).hours() if is_packed else ():
        pack_hour(hour.folder)

    def rows(sql):
        return list(map(tuple, ResultTables(road).query(sql).rows))

    speeds = "count(*), count(origin), median(speed) * 3.6, quantile_cont(speed, 0.85) * 3.6"
    assert rows(f"SELECT {speeds} FROM crossings") == [(10, 4, 45.0, pytest.approx(63.9))]
    stays = rows("SELECT zone, label, seconds FROM stays ORDER BY time")
    assert stays == [("bay", "van", 10.0), ("bay", "van", 130.0)]


def test_a_limit_that_is_no_speed_or_duration_is_refused(road):
    for key, text in (("faster_than", "fast"), ("faster_than", "-3"), ("longer_than", "2 km")):
        with pytest.raises(UsageError, match=f"{key.replace('_', ' ')} '{text}': expected a"):
            page_of(road).events({key: text})


def test_the_command_and_its_csv_use_the_chosen_unit(road, tmp_path_factory):
    config = tmp_path_factory.mktemp("config") / "node.toml"
    config.write_text('node.speed_unit = "mph"')
    command = typer.Typer()
    command.command()(counts)
    words = ["--config", str(config), "--history", str(road), "--from", DAY, "--to", DAY]

    text = " ".join(CliRunner().invoke(command, words).stdout.split())
    assert "road <west> east car 4 0 road (no origin) east car 6 0" in text
    assert "Speeds in mph" in text
    assert "road: east car 4 6 28.0 39.7" in text

    output = CliRunner().invoke(command, [*words, "--by", "day", "--csv"]).stdout_bytes
    table = csv.DictReader(output.decode("utf-8-sig").splitlines())
    rows = {row["name"]: row for row in table if row["class"] != "bus"}
    columns = "in", "in from <west>", "in without origin", "speed median (mph)", "speed from 40 mph"
    assert [rows["east"][column] for column in columns] == ["10", "4", "6", "28.0", "1"]
    assert (rows["bay"]["stay median (s)"], rows["bay"]["speed measured"]) == ("70.0", "")


def test_days_are_right_after_the_time_zone_has_changed(road, monkeypatch):
    def measured():
        east = counters(road, step="day", **{"from": "2024-06-11"})["east"]
        return [one.speeds["car"].count if one.speeds else None for one in east.periods]

    monkeypatch.setattr(
        "edgesdk.history.camera_access.CameraAccess.may_save_cache", lambda *_: True
    )
    assert measured() == [None, 4]
    assert list(road.rglob("counts.cache"))
    use_zone("<-01>1")  # where the road's hour of UTC ends at midnight
    assert measured() == [2, 2]


def test_custom_fields_of_the_same_names_lose_no_count(tmp_path):
    node = CountingNode(tmp_path, "a", is_shared=False)
    node.analyse(START_NS, ["in"], origin={"arm": 1}, speed="fast")
    node.analyse(START_NS + SECOND, ["in"], speed=-4)
    assert node.total() == (2, 0)


def test_values_add_up_over_a_failover_with_each_object_once(tmp_path):
    first, second = CountingNode(tmp_path, "a"), CountingNode(tmp_path, "b")
    for node, seconds in ((first, range(50)), (second, range(30, 90))):
        for elapsed in seconds:
            cars = ["in"] * (elapsed % 20 == 0)
            node.analyse(START_NS + elapsed * SECOND, cars, origin="west", speed=elapsed / 3.6)
    first.send_to(second)

    now_s = START_NS / SECOND + 86_400
    periods = report_periods(
        CountQuery(first=with_offset(START_NS // SECOND - 3540), step="hour"), now_s
    )
    answers = {}
    for name, node in (("a", first), ("b", second)):
        answer = page_of(node.root)._run("counts", CountRequest(periods.requested()), None)
        sent = msgspec.msgpack.decode(msgspec.msgpack.encode(answer))
        answers[name] = COUNTS.read_reply(sent)

    for names in ("b", "ab"):
        report = merge_counts(periods, {name: answers[name] for name in names}, {}, (), now_s)
        (total,) = (counter.total for counter in report.counters)
        assert total.origins == {"car": {"west": (5, 0), "": (0, 0)}}
        assert figures(total.speeds["car"]) == (5, 0, 40.0, 68.0)


def test_percentiles_are_those_of_the_exact_values():
    stays = np.random.default_rng(1).lognormal(4, 2, 3000)
    histograms = histograms_of((("x", None), i % 3, bin_of(one)) for i, one in enumerate(stays))
    _, steps = step_values(summed_cells([(histograms, None)]), [{}] * 4, None)
    for step, exact in zip(steps, (stays[::3], stays[1::3], stays[2::3], stays), strict=True):
        found = step["x"].median, step["x"].p85
        assert found == pytest.approx(np.percentile(exact, (50, 85)), rel=0.003, abs=0.1)


def test_damaged_histograms_count_as_empty():
    valid = histograms_of([(("x", None), 0, 1)])
    for damaged in (Histograms(valid.series, b"damaged"), Histograms([], valid.cells)):
        assert not len(summed_cells([(damaged, None)]).keys)
