"""Own events and attributes in counts, events and SQL, from the results of a real pipeline."""

import copy
import csv

import pytest
import typer
from typer.testing import CliRunner

from edgesdk.cli.counts import counts
from edgesdk.history.counts.distributions import step_attributes
from edgesdk.history.counts.histograms import (
    attribute_of,
    attribute_series,
    histograms_of,
    split_keys,
    summed_cells,
)
from edgesdk.history.counts.node_counts import CountRequest
from edgesdk.history.events import cache
from edgesdk.history.events.listing import EventQuery
from edgesdk.history.sql.packing import pack_hour
from edgesdk.history.sql.query import ResultTables
from edgesdk.history.store.archive import Archive
from tests.history.counts.test_counts import DAY, at, site_time_zone  # noqa: F401
from tests.history.counts.test_values import counters, page_of
from tests.history.reporting import NOTE, results_of_road, store_results
from tests.history.stored import SECOND

FIELDS = {"metres": 1.2, "note": NOTE, "fast": True}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return results_of_road(tmp_path_factory.mktemp("video"))


@pytest.fixture
def road(results, tmp_path):
    """An hour of UTC ends after the first crossing, and before the colours settle."""
    store_results(tmp_path / "road", results, at("06:45") * SECOND - 10**6)
    assert len(list(Archive(tmp_path).hours())) == 2
    return tmp_path


def pack(root):
    for hour in Archive(root).hours():
        assert pack_hour(hour.folder) == 1


@pytest.mark.parametrize(
    "form", ["lines", "chunks", pytest.param("packed", marks=pytest.mark.slow)]
)
def test_counts_and_events_have_them(road, form, monkeypatch):
    if form == "chunks":
        monkeypatch.setattr(cache, "_CHUNK_BYTES", 1)
    if form == "packed":
        pack(road)

    found = counters(road, step="quarter")
    assert found["near_miss"].total.classes == {"close call": (1, 0), "noise": (1, 0)}
    assert found["near_miss"].total.attributes["close call"]["colour"]["red"] == (1, 0)
    both = {"car": {"colour": {"blue": (1, 0), "red": (1, 0), "": (0, 0)}}}
    assert found["gate"].total.attributes == found["bay"].total.attributes == both
    # The late answer counts in the period of its crossing.
    assert found["gate"].periods[26].attributes == {"car": {"colour": {"red": (1, 0), "": (0, 0)}}}

    def events(**filters):
        return page_of(road).events(filters)["events"]

    (call,) = events(output="near_miss", label="Close Call")
    assert (call.kind, call.fields, call.attributes) == ("event", FIELDS, {"colour": "red"})
    assert len(call.tracks) == len(call.boxes) == 2
    assert [(one.tracks, one.box) for one in events(label="noise")] == [((), None)]
    assert sorted(one.kind for one in events(attribute="colour=red")) == [
        "crossing", "event", "track"
    ]  # fmt: skip
    assert len(events(attribute="Blue")) == 2
    assert not events(attribute="colour=green")
    assert sorted(one.label for one in events(kind="event")) == ["close call", "noise"]


@pytest.mark.slow
@pytest.mark.parametrize("is_packed", [False, True])
def test_sql_has_them(road, is_packed):
    if is_packed:
        pack(road)

    def rows(sql):
        return list(map(tuple, ResultTables(road).query(sql).rows))

    columns = "output, label, len(tracks), fields->>'note', (fields->>'metres')::DOUBLE"
    assert rows(f"SELECT {columns}, attributes->>'colour' FROM events ORDER BY label") == [
        ("near_miss", "close call", 2, NOTE, 1.2, "red"),
        ("near_miss", "noise", 0, None, None, None),
    ]
    for table in "crossings", "stays":
        colours = rows(f"SELECT attributes->>'colour' FROM {table} ORDER BY ALL")
        assert colours == [("blue",), ("red",)]


@pytest.mark.slow
@pytest.mark.parametrize("is_packed", [False, True])
def test_sql_has_lines_with_and_without_attributes(results, tmp_path, is_packed):
    both = copy.deepcopy(results)
    for result in both:
        gate = result["outputs"]["gate"]
        plain = {key: gate[key] for key in ("type", "in", "out", "crossed")}
        plain["crossings"] = [
            {key: crossing[key] for key in ("track_id", "label", "direction")}
            for crossing in gate["crossings"]
        ]
        result["outputs"]["plain"] = plain
    store_results(tmp_path / "road", both, at("06:50") * SECOND)
    if is_packed:
        pack(tmp_path)

    sql = "SELECT line, attributes->>'colour' FROM crossings ORDER BY ALL"
    rows = list(map(tuple, ResultTables(tmp_path).query(sql).rows))
    assert rows == [("gate", "blue"), ("gate", "red"), ("plain", None), ("plain", None)]


def test_the_command_and_its_csv_have_them(road):
    command = typer.Typer()
    command.command()(counts)
    words = ["--history", str(road), "--from", DAY, "--to", DAY]

    text = " ".join(CliRunner().invoke(command, words).stdout.split())
    assert "road: near_miss close call 1" in text
    assert "road: gate car colour red 1 0" in text

    output = CliRunner().invoke(command, [*words, "--by", "day", "--csv"]).stdout_bytes
    table = csv.DictReader(output.decode("utf-8-sig").splitlines())
    rows = {(row["name"], row["class"]): row for row in table}
    assert rows["near_miss", "noise"]["in"] == rows["gate", "car"]["in with colour=red"] == "1"


def test_a_node_of_an_earlier_release_gets_only_what_it_can_read(road):
    page = page_of(road)
    answer = page._run("counts", CountRequest([(at("06:00"), at("07:00"))]), None)
    assert sorted(counter.kind for counter in answer.counters) == ["line", "zone"]
    cells = summed_cells([(one.values, None) for one in answer.counters if one.values])
    assert not any(attribute_of(cells.series[number]) for number in split_keys(cells.keys)[0])
    kinds = {event.kind for event in page._run("events", EventQuery(), None).events}
    assert kinds == {"track", "crossing"}


def test_rare_values_of_an_attribute_are_added_up():
    plates = [*range(40), 39]
    items = [(attribute_series("car", "plate", f"P{plate}"), 0, 0) for plate in plates]
    cells = summed_cells([(histograms_of(items), None)])
    values = step_attributes(cells, [{"car": (41, 0)}] * 2)[-1]["car"]["plate"]
    assert (len(values), values["P39"], values["(other)"]) == (32, (2, 0), (10, 0))
