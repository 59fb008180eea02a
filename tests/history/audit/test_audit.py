"""A tally judges the stored or recomputed counts, in the command and through HTTP."""

import json
import re
import shutil
from datetime import datetime

import httpx
import msgspec
import openpyxl
import pytest
import typer
from hypothesis import given
from hypothesis import strategies as st
from scipy.optimize import linear_sum_assignment
from scipy.stats import binomtest
from typer.testing import CliRunner

from edgesdk.cli.counts import counts
from edgesdk.cli.history import why
from edgesdk.config import load_config
from edgesdk.errors import EdgeError, UsageError
from edgesdk.history.audit.comparison import NOT_ANALYSED, compare
from edgesdk.history.audit.matching import matched_pairs
from edgesdk.history.audit.tally import CrossingTally, TallyStore, TrueCrossing
from edgesdk.history.audit.tally_file import read_tally, tally_csv
from edgesdk.history.counts.logs import CounterLog
from edgesdk.history.replay.configured import applications_on, recording_plan
from edgesdk.history.replay.counter_findings import miss_reason
from edgesdk.history.replay.trails import StoredTrail
from edgesdk.history.store.archive import Archive
from tests.history.audit.gate import GATE_TALLY, START_MS, recorded_gate, write_gate
from tests.history.corrections.yard import Yard
from tests.history.scenes import seen, store_tracks
from tests.history.stored import SECOND
from tests.waiting import PATIENCE

TIMES = st.lists(st.integers(0, 40), min_size=1, max_size=8)
NOON_MS = round(datetime(2026, 12, 17, 12, 0, 5).timestamp() * 1000)


@given(TIMES, TIMES)
def test_as_many_crossings_as_possible_are_matched(true, counted):
    fits = [[-2 <= count - at <= 3 for count in counted] for at in true]
    best = zip(*linear_sum_assignment(fits, maximize=True), strict=True)
    pairs = matched_pairs(true, counted, 2, 3)
    assert len(set(pairs.values())) == len(pairs) == sum(fits[row][column] for row, column in best)
    assert all(fits[row][column] for row, column in pairs.items())


def test_of_two_close_objects_the_nearer_one_is_matched():
    assert matched_pairs([10.0, 11.0], [11.2], 1.5, 1.9) == {1: 0}
    assert matched_pairs([11.0], [10.0, 11.2], 1.5, 1.9) == {0: 1}


def test_only_watched_and_analysed_time_is_judged():
    crossings = [TrueCrossing(at_s * 1000, "Gate", "in", "car") for at_s in (10, 20, 30, 70)]
    tally = CrossingTally(camera="c", lines=["Gate"], watched=[(0, 80_000)], crossings=crossings)
    counted = [(10.4, "car", "in"), (20.4, "bus", "in"), (30.4, "car", "out"), (95, "car", "in")]
    counted = [(int(at_s * 1e6), *rest) for at_s, *rest in counted]
    log = CounterLog("line", counted, [(0, 60 * 10**6), (90 * 10**6, 99 * 10**6)], [])

    report = compare(tally, {("app", "gate"): log}, lambda *_: "a reason")
    assert list(map(msgspec.structs.astuple, report.rows)) == [
        ("gate", "in", 3, 2, 1, 0, 1, 1),
        ("gate", "out", 0, 0, 0, 1, 0, 0),
    ]
    kinds = [(mistake.kind, mistake.reason) for mistake in report.mistakes]
    assert kinds == [("missed", "a reason"), ("extra", ""), ("not analysed", "")]
    assert report.not_analysed == [(60_400, 80_000)]
    interval = binomtest(2, 3).proportion_ci(method="wilson")
    assert (report.counted.low, report.counted.high) == pytest.approx(interval, abs=0.001)


@pytest.mark.parametrize(("later_s", "may_have_moved", "matched"), [(6, True, 4), (6, False, 0)])
def test_a_recount_allows_for_the_way_to_a_moved_line(later_s, may_have_moved, matched):
    times_s = 10, 21, 35, 50
    crossings = [TrueCrossing(at_s * 1000, "gate", "in") for at_s in times_s]
    tally = CrossingTally(camera="c", lines=["gate"], watched=[(0, 60_000)], crossings=crossings)
    counted = [((at_s + later_s) * 10**6, "car", "in") for at_s in times_s]
    logs = {("app", "gate"): CounterLog("line", counted, [(0, 60 * 10**6)], [])}
    report = compare(tally, logs, lambda *_: "", may_have_moved=may_have_moved)
    assert (report.rows[0].matched, len(report.notes)) == (matched, may_have_moved)


def test_a_crossing_in_an_outage_that_the_counts_tolerate_is_no_miss(tmp_path):
    Yard(tmp_path)
    config = load_config(tmp_path / "node.toml")
    archive = Archive(tmp_path / "history")
    start_ns = START_MS * 10**6
    frames = seen(start_ns, 5, {}) + seen(start_ns + 13 * SECOND, 5, {})
    store_tracks(archive.root / "yard", frames + seen(start_ns + 50 * SECOND, 5, {}), app="yard")
    plan = recording_plan(config, archive, applications_on(config, "yard", "yard"), "yard")
    trail = StoredTrail(archive, plan, "yard", "yard", "gate")

    reasons = [miss_reason(trail, "in", start_ns + at_s * SECOND) for at_s in (2, 8, 30)]
    assert reasons[0].startswith("no track came near")
    assert reasons[1].startswith("no frame was analysed")
    assert reasons[2] == NOT_ANALYSED

    store_tracks(archive.root / "yard", seen(start_ns + 62 * SECOND, 5, {}), app="yard", first=0)
    assert miss_reason(trail, "in", start_ns + 58 * SECOND) == NOT_ANALYSED  # a short restart


@pytest.mark.parametrize(
    "text",
    [
        "time,line,direction\n2026-12-17 12:00:05,gate,in\n",
        "\ufeffSurvey;;\r\n\r\nDirection;Line;Time\r\nIN; gate ;17.12.2026 12:00:05\r\n;;\r\n",
        "date\ttime\tline\tdirection\tnote\n12/17/2026\t12:00:05 PM\tgate\tin\tfast\n",
        "sep=;\ntime;line;direction\n12:00:05;gate;in",
    ],
)
def test_a_tally_is_read_as_spreadsheets_save_it(tmp_path, text):
    (tmp_path / "t.csv").write_text(text)
    assert read_tally(tmp_path / "t.csv", "2026-12-17").crossings == [(NOON_MS, "gate", "in", "")]


def test_a_workbook_is_read(tmp_path):
    book = openpyxl.Workbook()
    book.active.append(["time", "line", "direction", "class"])
    book.active.append([datetime.fromtimestamp(NOON_MS / 1000), "gate", "out", "car"])
    book.save(tmp_path / "t.xlsx")
    assert read_tally(tmp_path / "t.xlsx").crossings == [(NOON_MS, "gate", "out", "car")]


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        (b"2026-12-17 12:00,gate,in", "row 2: the time .* has no seconds"),
        (b"12:00:05,gate,in", "has no date; add --from"),
        (b"1/2/2026 12:00:05,gate,in", "write 2026-01-02 or 2026-02-01"),
        (b"2026-12-17 12:00:05,gate,left", "expected in or out"),
        (b"2026-12-17 12:00:05,gate,start", "needs a later one with end"),
        (b"08/01/2027 12:00:05,gate,in", "or save the spreadsheet as xlsx"),
        (b"2026-12-17 12:00:05," + b"g" * 999 + b",in", "the line 'g{40}'… has over 200"),
        (b"", "no crossings"),
    ],
)
def test_a_doubtful_tally_is_refused_with_its_cause(tmp_path, row, cause):
    (tmp_path / "t.csv").write_bytes(b"time,line,direction\n" + row)
    with pytest.raises(UsageError, match=cause):
        read_tally(tmp_path / "t.csv")


def test_a_downloaded_tally_is_read_back_whole(tmp_path):
    crossings = [TrueCrossing(NOON_MS + 7, "=a, b", "in", "car")]
    watched = [(NOON_MS, NOON_MS + 9000), (NOON_MS + 20_000, NOON_MS + 30_000)]
    tally = CrossingTally(
        camera="door", lines=["=a, b", "quiet"], watched=watched, crossings=crossings
    )
    (tmp_path / "t.csv").write_bytes(b"".join(tally_csv(tally)))
    assert read_tally(tmp_path / "t.csv") == tally


def test_a_save_may_be_repeated_but_overwrites_no_other(tmp_path):
    store = TallyStore(tmp_path)
    first = CrossingTally(camera="door", lines=["a"])
    assert store.save("x", first) == store.save("x", first) == store.read("x")
    with pytest.raises(UsageError, match="another window"):
        store.save("x", CrossingTally(camera="door", lines=["b"]))
    with pytest.raises(UsageError, match="no id"):
        store.read("../x")


def test_a_save_that_fails_says_so(tmp_path, monkeypatch):
    def on_full_disk(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("edgesdk.history.audit.tally.write_atomically", on_full_disk)
    with pytest.raises(EdgeError, match=r"the tally cannot be saved in .*: No space left"):
        TallyStore(tmp_path).save("x", CrossingTally(camera="door", lines=["a"]))


@pytest.fixture(scope="module")
def gate(tmp_path_factory):
    folder = write_gate(tmp_path_factory.mktemp("gate")).parent
    (folder / "tally.csv").write_bytes(
        b"".join(tally_csv(msgspec.convert(GATE_TALLY, CrossingTally)))
    )
    return folder


def run(function, folder, *words):
    command = typer.Typer()
    command.command()(function)
    words = [*words, "--config", folder / "node.toml"]
    return CliRunner().invoke(command, list(map(str, words)), catch_exceptions=False).stdout


def outward(report):
    return [
        report["rows"][1][key] for key in ("true", "matched", "missed", "extra", "not_analysed")
    ]


@pytest.mark.slow
def test_the_command_names_each_mistake_with_its_reason_and_video(gate):
    text = " ".join(run(counts, gate, "--compare", gate / "tally.csv").split())
    assert "gate out 2 1 1 0 1 0" in text
    assert "50 % of the true crossings were counted" in text
    assert "its track ended before the line" in text
    assert f"/past?camera=yard&at={START_MS + 60_200}" in text


@pytest.mark.slow
def test_a_recount_judges_another_line_by_the_same_tally(gate, tmp_path):
    folder = shutil.copytree(gate, tmp_path / "node")
    text = (folder / "node.toml").read_text()
    (folder / "node.toml").write_text(
        text.replace("gate = [[0.7, 0], [0.7, 1]]", "b = [[0.45, 0], [0.45, 1]]")
    )
    words = "--compare", folder / "tally.csv", "--json"
    assert outward(json.loads(run(counts, folder, *words, "--recompute", "--name", "b"))) == [
        2,
        2,
        0,
        0,
        1,
    ]
    with pytest.raises(UsageError, match="no counts of a line 'gate', only of b"):
        run(counts, folder, *words, "--recompute")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("at_ms", "point", "finding"),
    [
        (2000, "0.47,0.45", "counted line gate .* crossed out at"),
        (62_000, "0.47,0.45", "not counted line gate .*: its track ended before the line"),
        (63_200, "0.7,0.45", "no track in this frame; .* ended before the line"),
        (67_000, "0.1,0.1", "not counted line gate .* no confirmed track"),
    ],
)
def test_why_follows_an_object_to_the_line(gate, at_ms, point, finding):
    moment = datetime.fromtimestamp((START_MS + at_ms) / 1000).isoformat()
    text = " ".join(run(why, gate, "yard", moment, "--at", point).split())
    assert re.search(finding, text)
    assert "nothing was lost" not in text


@pytest.mark.slow
def test_a_node_compares_previews_and_maps_its_recordings(tmp_path):
    with recorded_gate(tmp_path) as url, httpx.Client(base_url=url, timeout=PATIENCE) as client:
        client.put("/tallies/a", json=GATE_TALLY).raise_for_status()
        report = client.post("/tallies/a/comparison", json={}).json()
        assert outward(report) == [2, 1, 1, 0, 1]
        assert "ended before" in report["mistakes"][0]["reason"]
        foreign = {"origin": "http://other.invalid"}
        assert client.delete("/tallies/a", headers=foreign).status_code == 403

        for x, count in ((0.7, 1), (0.45, 2)):
            preview = client.post("/cameras/yard/paths", json={"line": [[x, 0], [x, 1]]}).json()
            assert (preview["source"], preview["counts"]) == ("recordings", {"out": count})
        assert client.post("/cameras/yard/paths", json={"line": [[2, 0]]}).status_code == 400

        heat = {"complete": False}
        while not heat["complete"]:  # as the page does; the node is packing this hour
            heat = client.get(
                "/past/yard/heat", params={"from": START_MS, "to": START_MS + 1}
            ).json()
        assert heat["classes"] == ["person"]
        assert sum(heat["seconds"]) == pytest.approx(6.8, abs=0.7)
