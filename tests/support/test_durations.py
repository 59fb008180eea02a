import time
from datetime import datetime

import pytest
import typer
from hypothesis import given
from hypothesis import strategies as st

from edgesdk.cli.options import duration_option
from edgesdk.config import parse_config
from edgesdk.errors import ConfigError
from edgesdk.support.durations import (
    format_count,
    format_duration,
    format_seconds,
    format_time,
    parse_duration,
    parse_space,
    parse_time,
)

SECOND = 10**9
DAY = 86400 * SECOND
NOW = int(datetime.fromisoformat("2026-12-18 10:00:00+01:00").timestamp()) * SECOND


@pytest.fixture
def central_europe():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "nanoseconds"),
    [
        ("500ms", 500_000_000),
        ("1.5s", 1_500_000_000),
        (" 2 m ", 120_000_000_000),
        ("0.1us", 100),
        ("7ns", 7),
        ("1h", 3_600_000_000_000),
        ("1w", 7 * DAY),
        ("7 days", 7 * DAY),
        ("7D", 7 * DAY),
        ("1h30m", 5400 * SECOND),
        ("1 hour and 30 minutes", 5400 * SECOND),
        ("1,5h", 5400 * SECOND),
    ],
)
def test_a_duration_is_read_exactly(text, nanoseconds):
    assert parse_duration(text) == nanoseconds


@pytest.mark.parametrize(
    "text",
    [
        *("", "500", "-1s", "1 fortnight", "1e3s", "1.s", "s", "9" * 20 + "s"),
        *("6M", "6 months", "1h30", "1:30", "30m1h", "1h1h", "1,000s"),
    ],
)
def test_an_invalid_duration_shows_the_expected_form(text):
    with pytest.raises(ValueError, match='expected a duration such as "500ms"'):
        parse_duration(text)


@given(st.integers(0, 10**12))
def test_a_formatted_duration_parses_to_the_same_value(nanoseconds):
    assert parse_duration(format_duration(nanoseconds)) == nanoseconds


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("now", "2026-12-18 10:00:00"),
        ("2 hours ago", "2026-12-18 08:00:00"),
        ("1w", "2026-12-11 10:00:00"),
        ("1.25h", "2026-12-18 08:45:00"),
        ("yesterday", "2026-12-17 00:00:00"),
        ("Yesterday 15:26", "2026-12-17 15:26:00"),
        ("9:26", "2026-12-18 09:26:00"),
        ("12am", "2026-12-18 00:00:00"),
        ("2026-12-17", "2026-12-17 00:00:00"),
        ("2026-12-17 9:05", "2026-12-17 09:05:00"),
        ("2026-12-17 24:00", "2026-12-18 00:00:00"),
        ("2026-12-17T14:26:05Z", "2026-12-17 15:26:05"),
        ("20261217T092605-0500", "2026-12-17 15:26:05"),
        ("17.12.2026 15:00", "2026-12-17 15:00:00"),
        ("17.12.2026 klo 15.26.05", "2026-12-17 15:26:05"),
        ("17/12/2026, 15:26:05", "2026-12-17 15:26:05"),
        ("12/17/2026, 3:26:05 PM", "2026-12-17 15:26:05"),
        ("Dec 17, 2026, 3:26:05.120\u202fPM", "2026-12-17 15:26:05"),
        ("17 Dec 2026, 15:26", "2026-12-17 15:26:00"),
        ("17. Dez. 2026, 15:26:05,120", "2026-12-17 15:26:05"),
        ("17 déc. 2026 à 15:26", "2026-12-17 15:26:00"),
        ("2026-10-25 02:30+01:00", "2026-10-25 02:30:00"),
    ],
)
def test_times_are_read_as_people_type_them(central_europe, text, meant):
    found = parse_time(text, NOW)
    assert format_time(found) == f"{meant}+01:00"
    assert parse_time(format_time(found), 0) == found // SECOND * SECOND


def test_a_fraction_of_a_second_is_exact():
    assert parse_time("1970-01-01T00:00:01.12Z", NOW) == 1_120_000_000


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("2026-12-17 15.26", "write 15:26"),
        ("15.26", "write 15:26"),
        ("01/02/2026 15:00", "2026-01-02 or 2026-02-01"),
        ("2026-10-25 02:30", r"occurs twice.*\+02:00.*\+01:00"),
        ("2026-03-29 02:30", "is skipped"),
        *((text, "such as") for text in ("2026-12-17 15:26.5", "17.12.26", "25:00", "13pm", "7")),
        *((text, "such as") for text in ("31.02.2026", "2026-12-17 15,5", "17 Foo 2026", "6M")),
    ],
)
def test_ambiguous_and_invalid_times_are_refused_with_advice(central_europe, text, advice):
    with pytest.raises(ValueError, match=advice):
        parse_time(text, NOW)


@pytest.mark.parametrize(
    ("text", "size"),
    [("5 %", 50), ("2,5%", 25), ("0%", 0), ("50GB", 50 * 10**9), ("1.5 GiB", 3 << 29)],
)
def test_disk_space_is_a_percentage_or_a_size(text, size):
    assert parse_space(text).of(1000) == size


@pytest.mark.parametrize("text", ["5", "100%", "-1%", "1,000GB", "1.000GB", "5 apples"])
def test_ambiguous_disk_space_is_refused(text):
    with pytest.raises(ConfigError, match=r"history\.free.*50GB"):
        parse_config(f'[history]\npath = "h"\nfree = "{text}"')


@pytest.mark.parametrize(("keep", "warns"), [("6m", True), ("1h", False)])
def test_a_retention_period_of_under_an_hour_gets_a_warning(caplog, keep, warns):
    parse_config(f'[history]\npath = "h"\n[cameras.a]\nuri = "synthetic:"\nkeep = "{keep}"')
    assert ("minutes, not months" in caplog.text) == warns


def test_an_option_takes_a_duration_or_a_number_of_its_unit():
    seconds = duration_option(help="", maximum=3600).parser
    days = duration_option(help="", unit="d", integer=True).parser
    assert [seconds("90"), seconds("10m"), days("30"), days("2w")] == [90, 600, 30, 14]
    for read, text in ((seconds, "2h"), (seconds, "nan"), (seconds, "soon"), (days, "12h")):
        with pytest.raises(typer.BadParameter):
            read(text)


def test_counts_and_seconds_read_as_people_write_them():
    assert [format_count(count, "camera") for count in (0, 1)] == ["0 cameras", "1 camera"]
    assert format_count(2, "person", "people") == "2 people"
    assert [format_seconds(seconds) for seconds in (9.96, 2.5, 0)] == ["10 s", "2.5 s", "0 s"]
