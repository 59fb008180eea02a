"""Counts and events of a camera with several applications, and with unknown conditions."""

import csv

import pytest
import typer
from typer.testing import CliRunner

from edgesdk.cli.counts import counts
from edgesdk.history.sql.packing import pack_hour
from edgesdk.history.sql.query import ResultTables
from edgesdk.history.store.archive import Archive
from tests.history.counts.test_counts import DAY, at, site_time_zone  # noqa: F401
from tests.history.counts.test_values import counters, page_of
from tests.history.scenes import seen, store_tracks
from tests.history.stored import SECOND

CAR = {"track_id": 1, "label": "car", "direction": "in"}


def store_line(camera, app, name, start_ns, *, is_unknown=False):
    """Stores a car that crosses in the third second."""
    frames, extra = seen(start_ns, 5, {1: "car"}), {}
    for second, (utc_ns, _) in enumerate(frames):
        cars = [CAR] * (second == 2)
        counted, unknown = ([], cars) if is_unknown else (cars, [])
        line = {"type": "line_count", "in": int(second >= 2 and not is_unknown), "out": 0}
        line |= {"crossed": [1] * len(counted), "crossings": counted, "unknown": unknown}
        extra[utc_ns] = {name: line}
    store_tracks(camera, frames, app=app, extra=extra)


@pytest.fixture
def site(tmp_path):
    start_ns = at("06:00") * SECOND
    store_line(tmp_path / "junction", "road", "stop", start_ns)
    store_line(tmp_path / "junction", "police", "at_red", start_ns)
    store_line(tmp_path / "junction", "police", "at_red", at("06:20") * SECOND, is_unknown=True)
    store_line(tmp_path / "door", "door", "gate", start_ns)
    return tmp_path


@pytest.mark.parametrize("is_packed", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_period_says_that_a_condition_was_unknown(site, is_packed):
    if is_packed:
        for hour in Archive(site).hours("junction"):
            pack_hour(hour.folder)
        rows = ResultTables(site).query("SELECT app FROM crossings WHERE line = 'at_red'").rows
        assert list(map(tuple, rows)) == [("police",)]

    found = counters(site, step="quarter")
    at_red = found["at_red"]
    assert (at_red.total.came_in, at_red.total.unknown_condition) == (1, 1)
    assert ["condition unknown" in at_red.periods[n].marks for n in (24, 25)] == [False, True]
    assert "condition unknown" not in found["stop"].total.marks
    assert not at_red.total.attributes


def test_events_name_and_select_the_application(site):
    page = page_of(site).events({})
    assert page["apps"] == {"junction": ["police", "road"]}
    for app in "police", "road":  # also the track that they share
        events = page_of(site).events({"app": app, "end_us": at("06:10") * 10**6})["events"]
        assert sorted((one.app, one.kind) for one in events) == [(app, "crossing"), (app, "track")]


def test_counts_name_the_application_only_among_several(site):
    command = typer.Typer()
    command.command()(counts)

    def printed(*options):
        words = ["--history", str(site), "--from", DAY, "--to", DAY, "--by", "day", *options]
        return CliRunner().invoke(command, words)

    def rows(*options):
        text = printed("--csv", *options).stdout_bytes.decode("utf-8-sig")
        return [(row["name"], row.get("application")) for row in csv.DictReader(text.splitlines())]

    assert rows() == [("gate", "door"), ("at_red", "police"), ("stop", "road")]
    assert rows("--app", "road") == [("stop", "road")]
    assert rows("--camera", "door") == [("gate", None)]
    assert "junction: stop (road)" in printed().stdout
    assert "gate (door)" not in printed().stdout
    assert "did you mean 'police'" in printed("--app", "polcie").stderr
    assert list(counters(site, app="police")) == ["at_red"]


def test_a_renamed_application_is_not_among_several(tmp_path):
    store_line(tmp_path / "door", "before", "gate", at("06:00") * SECOND)
    store_line(tmp_path / "door", "after", "gate", at("06:01") * SECOND)
    assert [one.is_among_apps for one in counters(tmp_path).values()] == [False, False]
    assert page_of(tmp_path).events({})["apps"] == {}
