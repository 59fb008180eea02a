"""A tally's file gives each line its periods, loses no row, and is refused if it is absurd."""

import io
import zipfile
from datetime import datetime

import openpyxl
import pytest

from edgesdk.cli.audit import AuditOptions, _in_period, _of_line
from edgesdk.errors import UsageError
from edgesdk.history.audit.comparison import compare
from edgesdk.history.audit.tally_file import read_tally, tally_csv
from edgesdk.history.counts.logs import CounterLog

HEADER = ["time", "line", "direction"]
MIDNIGHT_S = round(datetime(2026, 12, 17).timestamp())
NOON_S = MIDNIGHT_S + 12 * 3600


def row(after_noon_s, line="west", direction="in"):
    return [str(datetime.fromtimestamp(NOON_S + after_noon_s)), line, direction]


def as_csv(rows, header=HEADER):
    return "".join(",".join(cells) + "\n" for cells in [header, *rows])


def as_workbook(*sheets):
    book = openpyxl.Workbook()
    for rows in sheets:
        sheet = book.create_sheet()
        for cells in rows:
            sheet.append(cells)
    book.save(data := io.BytesIO())
    return data.getvalue()


@pytest.fixture
def read(tmp_path):
    def read(data):
        (tmp_path / "tally").write_bytes(data.encode() if isinstance(data, str) else data)
        return read_tally(tmp_path / "tally", "2026-12-17")

    return read


def crossings(line, start_s, end_s):
    return [row(at_s, line) for at_s in range(start_s + 5, end_s, 10)]


def period(line, start_s, end_s):
    return [row(start_s, line, "start"), row(end_s, line, "end")]


def judged(tally, name="", first=None):
    """Returns the matched and the extra counts, if each line has counted every ten seconds."""
    counted = [((NOON_S + at_s) * 10**6, "car", "in") for at_s in range(5, 200, 10)]
    log = CounterLog("line", counted, [(NOON_S * 10**6, (NOON_S + 200) * 10**6)], [])
    tally = _in_period(_of_line(tally, name), AuditOptions(first, None, "", name, False, "", False))
    rows = compare(tally, {("app", "west"): log, ("app", "east"): log}, lambda *_: "").rows
    return sum(row.matched for row in rows), sum(row.extra for row in rows)


@pytest.mark.parametrize(
    "bounds",
    [
        period("west", 0, 100) + period("east", 100, 200),
        period("WEST", 0, 100) + period("app.east", 100, 200),
        period("west", 0, 100),
        [],
    ],
)
def test_lines_that_were_tallied_in_turn_are_judged_in_turn(read, bounds):
    tally = read(as_csv(bounds + crossings("west", 0, 100) + crossings("east", 100, 200)))
    assert judged(tally) == (20, 0)
    assert judged(tally, first=row(50)[0]) == (15, 0)
    assert judged(tally, name="west") == (10, 0)
    assert judged(read(b"".join(tally_csv(tally)))) == (20, 0)


@pytest.mark.parametrize(
    "bounds",
    [period("west", 0, 200), [row(0, "west", "start"), row(200, "east", "end")], []],
)
def test_a_quiet_line_beside_a_busy_one_keeps_its_extra_counts(read, bounds):
    tally = read(as_csv([*bounds, *crossings("west", 0, 200), row(95, "east")]))
    assert judged(tally) in [(21, 19), (21, 18)]


def test_the_periods_of_one_line_hold_for_a_quiet_one_beside_it(read):
    bounds = period("west", 0, 90) + period("west", 100, 200)
    tally = read(as_csv([*bounds, row(45), row(45, "east")]))
    assert tally.watched_on("east") == tally.watched_on("west")


@pytest.mark.parametrize(
    ("times", "hours"),
    [
        ("23:00a 01:00a", [23, 25]),
        ("22:00a 01:30a 05:00a", [22, 25.5, 29]),
        ("22:00a 05:00a", None),
        ("23:30a 01:00a 23:00b 02:00b", [23.5, 25, 23, 26]),
        ("23:00a 23:30a 00:30b 01:00b", [23, 23.5, 24.5, 25]),
        ("07:00a 09:00a 20:00a 22:00a", [7, 9, 20, 22]),
        ("22:00a 20:00a 09:00a 07:00a", [22, 20, 9, 7]),
        ("06:30a 14:00a 22:00a 06:00b 21:00b", [6.5, 14, 22, 6, 21]),
        ("00:30a 08:00a 16:00a 23:30a 00:00b 12:00b", [0.5, 8, 16, 23.5, 0, 12]),
        ("00:10a 23:50a", None),
        ("08:00a 13:00a 18:00a 23:00a 01:00a 04:00a 07:30a", None),
    ],
)
def test_times_without_a_date_may_pass_midnight(read, times, hours):
    text = as_csv([f"{time[:5]}:00", time[5], "in"] for time in times.split())
    if hours is None:
        with pytest.raises(UsageError, match="add a column date"):
            read(text)
    else:
        assert [(true.at_ms / 1000 - MIDNIGHT_S) / 3600 for true in read(text).crossings] == hours


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
def test_the_encodings_of_windows_are_read(read, encoding):
    assert read(as_csv([row(0, "Straße Süd")]).encode(encoding)).lines == ["Straße Süd"]


def test_a_stray_quotation_mark_swallows_no_row(read):
    rows = [[*row(0), '"big'], row(1), row(2)]
    assert len(read(as_csv(rows, [*HEADER, "note"])).crossings) == 3
    with pytest.raises(UsageError, match="row 2 has further rows in one cell"):
        read(as_csv([*rows, [*row(3), '"small"']], [*HEADER, "note"]))
    assert len(read(as_csv([[*row(0), '"two\nlines"'], row(1)], [*HEADER, "note"])).crossings) == 2


def test_a_workbook_loses_no_row_and_names_a_further_tally(read, caplog):
    first = [HEADER, row(0), row(0), *[[]] * 50_000, row(1)]
    tally = read(as_workbook(first, [HEADER, row(1), row(2)]))
    assert [true.at_ms // 1000 - NOON_S for true in tally.crossings] == [0, 0, 1]
    assert "only the first tally of a workbook is read" in caplog.text


def test_a_further_sheet_with_only_a_header_is_not_named(read, caplog):
    assert len(read(as_workbook([HEADER, row(0)], [HEADER])).crossings) == 1
    assert not caplog.text


def with_blank_rows(count):
    with zipfile.ZipFile(data := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("xl/worksheets/1.xml", "<row/>" * count)
    return data.getvalue()


@pytest.mark.parametrize(
    ("make", "cause"),
    [
        (lambda: as_csv([row(0)], HEADER + ["x"] * 20_000), "over 16384 columns"),
        (lambda: as_csv([row(0)]) + "\n" * 8_000_000, "over 1048576 rows"),
        (lambda: with_blank_rows(2_000_000), "over 1048576 rows"),
        (lambda: as_csv([row(0)] * 20_001), "over 20000 crossings"),
        (lambda: b"\xd0\xcf\x11\xe0", "xls file"),
    ],
)
def test_an_absurd_file_is_refused(read, make, cause):
    with pytest.raises(UsageError, match=cause):
        read(make())


def test_the_empty_columns_that_a_spreadsheet_saves_are_accepted(read):
    assert len(read(as_csv([row(0) + [""] * 16_381], HEADER + [""] * 16_381)).crossings) == 1
