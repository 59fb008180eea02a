"""The occupancy of places, from stored results."""

import csv
import os
import time
from contextlib import closing
from datetime import datetime

import pytest

from edgesdk.cli.counts import counts
from edgesdk.config import format_config, parse_config
from edgesdk.errors import ConfigError, UsageError
from edgesdk.history.counts.logs import HOUR_US, SECOND_US
from edgesdk.history.places.estimator import OccupancyEstimator, definitions_of
from edgesdk.history.places.logs import CounterState, PlaceCounter
from edgesdk.history.places.problems import (
    SiteCameras,
    class_problems,
    counter_problem,
    local_problem,
)
from edgesdk.history.places.reader import CounterReader
from edgesdk.history.places.report import OccupancyCorrection, PlaceStatus
from edgesdk.history.places.store import PlaceStore
from edgesdk.history.retention.deletion import forget_span
from edgesdk.history.store.archive import Archive
from edgesdk.site.places.limits import LimitWatch
from edgesdk.support.stores import FOLDER_MARK, mark_folder
from tests.history.counts.test_counts import DAY, at, site_time_zone, store, use_zone  # noqa: F401
from tests.history.stored import SECOND

IN = "person", "in"
OUT = "person", "out"
DOOR = '[places.shop]\ndoors = [{ camera = "front", line = "gate" }]\n'
DOORS = """[places.shop]
doors = [{ camera = "front", line = "gate" }, { camera = "back", line = "gate", inward = "out" }]
"""


class Site:
    """Passes the updates of each node's history folder to one estimator."""

    def __init__(self, folder):
        self.folder = folder
        self.estimator = None

    def start(self, text, now_s=None):
        self.close()
        self.config = parse_config(text)
        self.estimator = OccupancyEstimator(PlaceStore(self.folder / "places.sqlite"), "desk")
        self.estimator.define(definitions_of(self.config, "desk"), now_s and now_s * SECOND_US)
        self.readers = {}
        self.updates = []

    def close(self):
        if self.estimator is not None:
            self.estimator.store.close()

    def status(self, now_s, *nodes, place="shop"):
        for node in self.readers.keys() - set(nodes):
            self.estimator.disconnect(node)
            del self.readers[node]
        for node in nodes:
            readers = self.readers.setdefault(node, {})
            root = self.folder / node
            for counter, cursor in self.estimator.wanted_from(node, node):
                if (root / counter.camera).exists() and counter not in readers:
                    readers[counter] = CounterReader(counter, cursor, node, root, self.config, None)
            for reader in readers.values():
                while update := reader.read(now_s * SECOND_US):
                    self.updates.append(update)
                    self.estimator.take(node, update)
        self.estimator.refresh(SiteCameras({}, nodes), now_s * SECOND_US)
        return self.estimator.statuses.get(place)

    def peaks(self, start_s, hours):
        steps = [(start_s + 3600 * hour, start_s + 3600 * (hour + 1)) for hour in range(hours)]
        return [figures.peak for figures in self.estimator.reports(steps[0], steps)[0].periods]


@pytest.fixture
def site(tmp_path):
    with closing(Site(tmp_path)) as made:
        yield made


def test_late_crossings_count_at_their_own_times(site, tmp_path):
    front = {at("09:10"): OUT, at("09:20"): IN, at("10:30"): OUT, at("10:40"): OUT}
    back = {at("10:10"): OUT, at("10:20"): OUT, at("11:10"): ("dog", "out")}
    store(tmp_path / "a/front", at("09:00"), at("12:30"), crossings=front)
    store(tmp_path / "b/back", at("09:00"), at("09:40"))
    site.start(DOORS + 'classes = ["Person"]')
    assert site.status(at("09:40"), "a", "b").occupancy == 1

    store(tmp_path / "b/back", at("09:40:10"), at("12:30"), crossings=back)
    status = site.status(at("12:30"), "a")
    assert (status.occupancy, status.marks) == (0, ["node off"])

    for _ in ("returned", "restarted"):
        status = site.status(at("12:30"), "a", "b")
        assert (status.occupancy, status.visitors_today, status.marks) == (1, 3, [])
        assert site.peaks(at("08:00"), 4) == [None, 1, 3, 1]
        site.start(DOORS + 'classes = ["Person"]')


def test_the_time_before_a_places_first_result_is_not_missing(site, tmp_path):
    store(tmp_path / "a/front", at("09:20"), at("11:00"))
    site.start(DOOR)
    site.status(at("11:00"), "a")
    day = at("00:00"), at("23:00")
    assert site.estimator.reports(day, [day])[0].total.marks == []

    store(tmp_path / "a/front", at("11:10"), at("12:00"))
    site.status(at("12:00"), "a")
    assert site.estimator.reports(day, [day])[0].total.missing_seconds == 600

    site.estimator.expire(at("10:45") * SECOND_US)
    assert site.estimator.reports(day, [day])[0].total.missing_seconds > 600


def test_a_failover_doubles_nobody(site, tmp_path):
    store(tmp_path / "a/front", at("09:00"), at("09:03"), crossings={at("09:02"): IN})
    crossings = {at("09:02:01"): IN, at("09:04:01"): IN}
    store(tmp_path / "b/front", at("09:01:01"), at("09:05"), crossings=crossings)
    (file,) = tmp_path.glob("b/front/*/*/door.jsonl")
    file.rename(file.with_stem("other"))  # unmarked folders differ only by their applications

    site.start(DOOR)
    site.status(at("09:03"), "a")
    status = site.status(at("09:05"), "b")
    assert (status.occupancy, status.marks) == (2, [])


@pytest.mark.parametrize("day", ["2024-03-31", "2024-10-27"])
def test_summer_time_has_one_reset(site, tmp_path, monkeypatch, day):
    use_zone("CET-1CEST,M3.5.0,M10.5.0/3")
    start_s = at("01:00", day)
    crossings = dict.fromkeys(range(start_s + 600, start_s + 10_800, 1800), IN)
    store(tmp_path / "a/front", start_s, start_s + 10_800, crossings=crossings)

    site.start(DOOR + 'reset = "2:30"')
    status = site.status(start_s + 10_800, "a")
    assert (status.occupancy, status.removed, status.visitors_today) == (3, 3, 6)
    site.start(DOOR + 'reset = "off"')
    status = site.status(start_s + 10_800, "a")
    assert (status.occupancy, status.removed) == (6, None)


def test_a_correction_ends_the_doubt_of_a_gap(site, tmp_path):
    store(tmp_path / "a/front", at("09:00"), at("09:02"), crossings={at("09:01"): IN})
    store(tmp_path / "a/front", at("09:10"), at("09:20"), crossings={at("09:19"): OUT})
    site.start(DOOR)
    assert site.status(at("09:15"), "a").marks == ["partly analysed"]

    site.estimator.correct(OccupancyCorrection("shop", 700), at("09:15:30") * SECOND_US)
    site.estimator.correct(OccupancyCorrection("shop", 7), at("09:16") * SECOND_US)
    site.start(DOOR)
    status = site.status(at("09:20"), "a")
    assert (status.occupancy, status.is_corrected, status.marks) == (6, True, [])
    assert status.peak_today == 7
    assert site.status(at("09:30"), "a").marks == ["not analysed"]
    with pytest.raises(UsageError, match="did you mean 'shop'"):
        site.estimator.correct(OccupancyCorrection("shp", 1), HOUR_US)


def test_an_occupancy_without_a_reset_outlives_its_crossings(site, tmp_path):
    store(tmp_path / "a/front", at("09:00"), at("13:00"), crossings={at("09:01"): IN})
    site.start(DOOR + 'reset = "off"')
    site.status(at("13:00"), "a")
    site.estimator.expire(at("10:45") * SECOND_US)
    site.start(DOOR + 'reset = "off"\nclasses = ["person"]')
    assert site.status(at("13:00"), "a").occupancy == 1


def test_regular_corrections_all_count(site, tmp_path):
    minutes_s = range(at("09:01"), at("09:10"), 60)
    store(tmp_path / "a/front", at("09:00"), at("09:10"), crossings=dict.fromkeys(minutes_s, IN))
    site.start(DOOR)
    for unix_s in minutes_s:
        site.estimator.correct(OccupancyCorrection("shop", 5), (unix_s + 30) * SECOND_US)
    assert site.status(at("09:10"), "a").peak_today == 6


def test_a_period_after_a_gap_is_marked_and_lacks_no_time(site, tmp_path):
    store(tmp_path / "a/front", at("09:00"), at("09:02"))
    store(tmp_path / "a/front", at("09:50"), at("10:20"))
    site.start(DOOR)
    site.status(at("10:20"), "a")
    period = at("10:00"), at("10:15")
    (report,) = site.estimator.reports(period, [period])
    assert (report.total.marks, report.total.missing_seconds) == (["partly analysed"], 0)


@pytest.mark.parametrize(
    ("crossing", "back", "gap_s"),
    [("09:01", "09:10:20", 0), ("09:10", "09:10:20", 20), ("09:01", "09:10:40", 40)],
)
def test_only_a_short_and_quiet_restart_leaves_no_doubt(site, tmp_path, crossing, back, gap_s):
    store(tmp_path / "a/front", at("09:00"), at("09:10"), crossings={at(crossing): IN})
    store(tmp_path / "a/front", at(back), at("09:20"))
    site.start(DOOR)
    problems = site.status(at("09:20"), "a").problems
    assert problems == [f"a door was not analysed for {gap_s} s of this count"] * bool(gap_s)

    later = at("09:15"), at("09:30")
    (report,) = site.estimator.reports(later, [later])
    assert report.total.missing_since_reset_seconds == gap_s
    assert bool(report.total.marks) == bool(gap_s)


def test_a_removed_node_is_not_awaited():
    site = SiteCameras({"front": "b"}, connected="b", removed="a")
    problem = counter_problem(PlaceCounter("a", "front", "gate", "line"), {"a": None}, site)
    assert problem.is_fault
    assert "node a was removed" in problem.text

    states = {"a": None, "b": CounterState()}
    problem = counter_problem(PlaceCounter("", "front", "gate", "line"), states, site)
    assert problem.mark == "not analysed"


def test_only_new_crossings_are_sent(site, tmp_path):
    crossings = {at("09:01"): IN, at("09:05"): IN}
    store(tmp_path / "a/front", at("09:00"), at("09:05"), crossings=crossings)
    (file,) = tmp_path.glob("a/front/*/*/door.jsonl")
    lines = file.read_text().splitlines(keepends=True)

    site.start(DOOR)
    for count in range(10, len(lines) + 1):
        file.write_text("".join(lines[:count]))
        assert not site.status(at("09:00") + 10 * count, "a").marks
    sent = [history.changes for update in site.updates for *_, history in update.hours]
    assert list(map(len, sent)) == [1, 1]


def test_forgotten_crossings_leave_the_place(site, tmp_path):
    crossings = {at("09:01"): IN, at("09:05"): IN}
    store(tmp_path / "a/front", at("09:00"), at("09:06"), crossings=crossings)
    mark_folder(tmp_path / "a", 1)
    os.utime(tmp_path / "a" / FOLDER_MARK, (0, 0))
    site.start(DOOR)
    assert site.status(at("20:00"), "a").occupancy == 2
    forget_span(Archive(tmp_path / "a"), ["front"], at("09:04") * SECOND, at("09:06") * SECOND)
    assert site.status(at("20:01"), "a").occupancy == 1


def test_zones_of_one_area_give_their_maximum(site, tmp_path):
    for camera in ("left", "right", "annex"):
        store(tmp_path / "a" / camera, at("09:00"), at("09:02"), entries={at("09:01"): "person"})
    site.start("""places.shop.zones = [
        { camera = "left", zone = "till", area = "hall" },
        { camera = "right", zone = "till", area = "hall" },
        { camera = "annex", zone = "till" }]""")
    status = site.status(at("09:02"), "a")
    assert (status.occupancy, status.peak_today, status.visitors_today) == (0, 2, None)
    assert site.status(at("09:02")).occupancy is None


def test_a_place_has_its_own_csv_file(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(time, "time_ns", lambda: at("23:00") * SECOND)
    store(tmp_path / "front", at("09:00"), at("10:00"), crossings={at("09:01"): IN})

    def rows(text, **query):
        file = tmp_path / "node.toml"
        file.write_text(f'node.state = "state"\n{text}')
        counts(DAY, DAY, config=file, history=tmp_path, as_csv=True, **query)
        return list(csv.reader(capsys.readouterr().out.splitlines()))

    assert rows(DOOR) == rows("")
    assert rows(DOOR, place="shop")[10][2:] == ["shop", "1", "0", "1", "1", ""]
    assert not (tmp_path / "state").exists()


def test_wrong_names_are_explained():
    counter = PlaceCounter("", "frnt", "gte", "line")
    assert "did you mean 'front'" in counter_problem(counter, {}, SiteCameras({"front": "a"})).text
    assert "mean 'gate'" in local_problem(counter, {("door", "gate"): "line"}, has_history=True)
    (problem,) = class_problems(["people", "Dog"], [frozenset({"person", "dog"})])
    assert problem.text == "no door counts the class 'people'; use one of dog, person"
    namesakes = dict.fromkeys("ab", CounterState(is_analysed=True, is_own=True))
    assert "choose one" in counter_problem(counter, namesakes, SiteCameras()).text


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[places.shop]", "either doors or zones"),
        (DOOR + 'reset = "25:00"', 'or "off"'),
        (DOORS.replace("back", "front"), "listed twice"),
        (DOOR + '[notifications.a]\nurl = "http://a"\nplace = "shp"\nabove = 1', 'mean "shop"'),
    ],
)
def test_an_invalid_place_is_explained(text, message):
    with pytest.raises(ConfigError, match=message):
        parse_config(text)


def test_a_place_is_written_as_it_was_read():
    assert parse_config(format_config(parse_config(DOORS))) == parse_config(DOORS)


@pytest.mark.parametrize(("kind", "expected"), [("doors", [3, 5, 6]), ("zones", [4])])
def test_a_limit_is_reported_once_each_time(kind, expected):
    config = parse_config(DOOR + '[notifications.a]\nurl = "http://a"\nplace = "shop"\nabove = 2')
    limits = LimitWatch(set())
    sent = []
    for second, occupancy in enumerate([2, 3, 4, None, 4, 2, 5, 1, 6, 6]):
        statuses = {"shop": PlaceStatus(name="shop", node="desk", kind=kind, occupancy=occupancy)}
        sent += limits.update(config.notifications, statuses, second * SECOND, datetime.now())
    assert [notification.occupancy for notification in sent] == expected
