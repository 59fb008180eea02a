"""``edgesdk forget`` says what it deletes, deletes all of the span, and nothing of others."""

from __future__ import annotations

import io
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import typer

from edgesdk.cli.forget import forget
from edgesdk.errors import UsageError
from edgesdk.history.retention.deletion import forget_span
from edgesdk.history.sql.query import ResultTables, pack_hour
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.spans import parse_span
from edgesdk.support.durations import format_time
from tests.history.stored import (
    DAY,
    HOUR,
    NOW,
    SECOND,
    StoringNode,
    contents,
    store_result,
    store_value,
    store_video,
)


def at(seconds: int) -> int:
    return NOW + seconds * SECOND


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """Three files of two frames, ten seconds apart, each with a value and a result."""
    for first in (0, 20, 40):
        store_video(tmp_path / "history/door", at(first), at(first + 10))
    for second in range(0, 60, 10):
        store_value(tmp_path / "history/door", at(second), b"seen at %d;" % second)
        store_result(tmp_path / "history/door", at(second))
    return tmp_path / "history"


def run(root: Path, first: int, end: int, **options: Any) -> None:
    forget("door", format_time(at(first)), format_time(at(end)), history=root, **options)


def values_left(root: Path) -> list[int]:
    data = b"".join(contents(root).values())
    return [second for second in range(0, 60, 10) if b"seen at %d;" % second in data]


def test_it_reports_span_and_amount_and_the_video_beyond(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    foreign = next(root.glob("door/*/*")) / "30-15.000.mp4"
    foreign.write_text("theirs")
    before = contents(root)
    run(root, 5, 35, dry_run=True)
    planned = capsys.readouterr().out
    assert contents(root) == before
    run(root, 5, 35)
    done = capsys.readouterr().out
    assert done == planned.replace("would delete", "deleted")
    assert f"from {format_time(at(5))} to {format_time(at(35))}" in done
    assert "4 frames (200 B of video), 3 model outputs, 3 results" in done
    assert "1 frame beyond the span: 5 s before" in done
    assert f"did not write them: {foreign}" in done
    assert foreign.exists()
    assert values_left(root) == [0, 40, 50]
    assert Archive(root).frame_rows("door", 0, at(99))["utc_ns"].tolist() == [at(40), at(50)]


@pytest.mark.parametrize("answer", ["y\n", "\n", "no\n", ""])
def test_on_a_terminal_it_asks_first(
    root: Path, monkeypatch: pytest.MonkeyPatch, answer: str
) -> None:
    monkeypatch.setattr("sys.stdin", Terminal(answer))
    if answer != "y\n":
        before = contents(root)
        with pytest.raises(typer.Exit):
            run(root, 0, 60)
        assert contents(root) == before
    run(root, 0, 60, yes=answer != "y\n")
    assert values_left(root) == []


@pytest.mark.parametrize("known_from", ["values", "index", "results", "packed results", "nothing"])
def test_model_outputs_go_also_without_video_and_from_stores_without_times(
    root: Path, known_from: str
) -> None:
    (hour,) = root.glob("door/*/*")
    if known_from != "values":
        with closing(sqlite3.connect(hour / "values.sqlite")) as database:
            database.executescript(
                "DROP TABLE frame_times; DROP TABLE replayed; PRAGMA user_version=0"
            )
    if known_from != "index":
        for file in (*hour.glob("*.mp4"), hour / "frames"):
            file.unlink()
    if known_from == "packed results":
        assert pack_hour(hour) == 1
    elif known_from != "results":
        (hour / "people.jsonl").unlink()
    forget_span(Archive(root), ["door"], at(15), at(35))
    assert values_left(root) == ([] if known_from == "nothing" else [0, 10, 40, 50])
    if "results" in known_from:
        tables = ResultTables(Archive(root).results())
        assert tables.query("SELECT count(*) FROM people").rows == [(4,)]


def test_video_that_began_in_the_hour_before_goes_too(tmp_path: Path) -> None:
    turn = NOW // HOUR * HOUR
    earlier = store_video(tmp_path / "door", turn - 60 * SECOND)
    across = store_video(tmp_path / "door", turn - 5 * SECOND, turn + 5 * SECOND)
    erasure = forget_span(Archive(tmp_path), ["door"], turn, turn + HOUR)
    assert (earlier.exists(), across.exists(), erasure.frames_beyond) == (True, False, 1)


def test_a_node_deletes_another_nodes_recordings_only_on_request(
    root: Path, tmp_path: Path
) -> None:
    StoringNode(root, tmp_path / "north", {"door": DAY}).sweep(NOW)
    config = tmp_path / "south.toml"
    config.write_text('node.state = "south"\nhistory.path = "history"\n')
    with pytest.raises(UsageError, match=r"another node recorded.*--any-owner"):
        run(root, 0, 60, config=config)
    south = StoringNode(root, tmp_path / "south", {"door": DAY})
    own = store_video(south.folders.folder("door"), at(1))
    run(root, 0, 60, config=config)
    assert (own.exists(), len(values_left(root))) == (False, 6)
    run(root, 0, 60, config=config, any_owner=True)
    assert values_left(root) == []


def test_an_end_without_a_date_is_refused_after_a_beginning_on_another_day() -> None:
    with pytest.raises(UsageError, match="today 15:10"):
        parse_span("yesterday 15:00", "15:10")
    for since in ("2d", "0:00", "today 0:00"):
        start, end = parse_span(since, "15:10")
        assert start < end
    assert parse_span("100y", "9999-12-31") == (0, 1 << 62)
