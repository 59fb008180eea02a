"""The past as well as the present: what a node kept answers questions that nobody had asked."""

from __future__ import annotations

import json
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import av
import msgspec
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.capture.readers.recordings import SELECTED_ROW
from edgesdk.capture.recording.recorder import Recorder, video_name
from edgesdk.cli.history import why
from edgesdk.config import ApplicationConfig, CameraConfig, Config
from edgesdk.core.ring import FrameProperties, PixelFormat
from edgesdk.errors import UsageError, WireError
from edgesdk.history.node_history import LiveHistory
from edgesdk.history.questions import answer_forget, answer_query
from edgesdk.history.replay.diagnosis import explain
from edgesdk.history.replay.evaluation import evaluate
from edgesdk.history.replay.runner import replay_node
from edgesdk.history.replay.segment_messages import FillRequest
from edgesdk.history.replay.segment_server import _unpack
from edgesdk.history.replay.segment_uploads import SegmentUpload
from edgesdk.history.retention.deletion import forget_span
from edgesdk.history.sql.criteria import choose_cameras
from edgesdk.history.sql.query import QueryResult, ResultTables, combined, pack_hour
from edgesdk.history.store.archive import Archive, parse_moment
from edgesdk.history.store.foreign import index_recordings
from edgesdk.runtime import Node
from tests.conftest import Cards
from tests.history.conftest import FRAMES, NEVER, walkers
from tests.waiting import PATIENCE, wait_for

HOUR = 3600 * 10**9


Keep = Callable[..., list[dict[str, Any]]]


@pytest.fixture
def keep(film: Path, tmp_path: Path) -> Keep:
    """Runs an application on the film as on a live camera, and returns its records."""

    def run(app: edge.Application[Any], history: bool = True) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = []
        remembers = LiveHistory(tmp_path / "past", {"door": NEVER}, NEVER, 0) if history else None
        uri = f"{film}?pace=fast"
        with Node([app], {"door": uri}, on_result=found.append, history=remembers) as node:
            assert node.wait(PATIENCE)
        return found

    return run


def ask(
    root: Path, app: edge.Application[Any], complete: bool = True
) -> tuple[list[dict[str, Any]], dict[str, int]]:
    """Runs *app* over all that is kept; returns its records, and what was inferred."""
    out = root.parent / "asked.jsonl"
    out.unlink(missing_ok=True)
    past = replay_node(Archive(root), [app], [], 0, NEVER, out=out, complete=complete)
    with past as node, node:
        assert node.wait(PATIENCE)
    return [json.loads(line) for line in out.read_text().splitlines()], node.summary().inferences


def values_files(root: Path) -> list[Path]:
    """Returns the stores of values, oldest first: a recording may cross into the next hour."""
    return sorted(root.glob("door/*/*/values.sqlite"))


def select_values(root: Path, sql: str) -> list[Any]:
    """Returns the rows of *sql* from the stores of all hours."""
    rows = []
    for file in values_files(root):
        with closing(sqlite3.connect(file)) as database:
            rows += database.execute(sql).fetchall()
    return rows


def delete_values(root: Path, sql: str) -> int:
    """Runs *sql* on the stores of all hours, and returns how many rows it deleted."""
    deleted = 0
    for file in values_files(root):
        with closing(sqlite3.connect(file)) as database, database:
            deleted += database.execute(sql).rowcount
    return deleted


def without_times(records: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{k: v for k, v in record.items() if k != "timings_ns"} for record in records]


def test_frames_covered_live_are_answered_without_inference_and_equal(
    keep: Keep, cards: Cards, tmp_path: Path
) -> None:
    app = walkers(cards.cells, 0.5)
    live = keep(app)
    past, inferred = ask(tmp_path / "past", app)
    assert inferred == {}
    assert without_times(past) == without_times(live)


@pytest.mark.slow
@pytest.mark.parametrize("other_fps", [None, 0.7])
def test_a_run_on_keyframes_is_recorded_whole_and_its_values_are_reused(
    keep: Keep, cards: Cards, tmp_path: Path, other_fps: float | None
) -> None:
    @edge.app(deadline="60s")
    def seldom(camera: edge.Camera) -> dict[str, object]:
        found = {"keys": camera.sample(fps=0.8, keyframes=True).detect(cards.cells)}
        if other_fps:
            found["other"] = camera.sample(fps=other_fps).detect(cards.cells)
        return dict(found)

    live = keep(seldom)
    assert [r["sequence"] for r in live if "keys" in r["outputs"]] == [1, 21, 31]
    past, inferred = ask(tmp_path / "past", seldom)
    assert inferred == {}
    assert without_times(past) == without_times(live)
    every = walkers(cards.cells, 0.5).at_rate(10)
    assert [r["outputs"] for r in ask(tmp_path / "past", every)[0]] == [
        r["outputs"] for r in keep(every, history=False)
    ]


@pytest.mark.slow
def test_another_threshold_needs_no_inference_and_equals_a_separate_run(
    keep: Keep, cards: Cards, tmp_path: Path
) -> None:
    keep(walkers(cards.cells, 0.9))
    past, inferred = ask(tmp_path / "past", walkers(cards.cells, 0.2))
    own = keep(walkers(cards.cells, 0.2), history=False)
    assert inferred == {}
    assert [r["outputs"] for r in past] == [r["outputs"] for r in own]


@pytest.mark.slow
def test_values_that_are_gone_are_made_again_from_the_video_with_the_same_bytes(
    keep: Keep, cards: Cards, tmp_path: Path
) -> None:
    app = walkers(cards.cells, 0.5)
    keep(app)
    root = tmp_path / "past"
    sql = "SELECT operator, incarnation, sequence, value FROM vals ORDER BY sequence"
    before = select_values(root, sql)
    delete_values(root, "DELETE FROM vals WHERE sequence % 6 = 5")
    left = len(select_values(root, sql))
    assert 0 < left < len(before)
    known, inferred = ask(root, app, complete=False)
    assert inferred == {}, "live losses stay losses"
    assert len(known) == left
    _, inferred = ask(root, app)
    assert sum(inferred.values()) == len(before) - left
    assert select_values(root, sql) == before
    # Equal pictures have equal execution ids: live, and decoded from the recording.
    made_by = select_values(root, "SELECT provenance FROM executions")
    assert len({json.loads(one)["execution_id"] for (one,) in made_by}) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("score", "at", "expected"),
    [
        (0.2, (0.5, 0.4), ["detect", "filter", "track"]),
        (0.99, (0.5, 0.4), ["detect", "filter lost it", "detect may have lost it"]),
        (0.2, (0.5, 0.9), ["detect lost it"]),  # a dark cell
    ],
)
def test_the_operator_that_lost_an_object_is_named(
    keep: Keep, cards: Cards, tmp_path: Path, score: float, at: tuple[float, float], expected: Any
) -> None:
    records = keep(walkers(cards.cells, score))
    archive = Archive(tmp_path / "past")
    with replay_node(archive, [walkers(cards.cells, score)], [], 0, NEVER) as node:
        plan = node.spec.compile(node.registry.resolve, {})
    rows = archive.frame_rows("door", 0, NEVER)
    moment = records[len(records) // 2]["captured"]["utc_ns"]
    frame = evaluate(plan, "door", archive.root / "door", rows, moment)
    assert frame.info.capture_utc_ns == moment
    found = explain(plan, frame, at)
    verbs = {True: "", False: " lost it", None: " may have lost it"}
    assert [f.operator + verbs[f.passed] for f in found] == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["2026-12-17/15/door/26.05.mp4", "door/2026-12-17_15-26-05-000000.mp4"],
    ids=["Frigate", "MediaMTX"],
)
def test_recordings_of_others_are_read_where_they_are(
    film: Path, cards: Cards, tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("EDGESDK_RECORDINGS_TZ", "UTC")  # the copy's times show no zone
    file = tmp_path / "theirs" / name
    file.parent.mkdir(parents=True)
    file.write_bytes(film.read_bytes())
    app = walkers(cards.cells, 0.5)
    found = []
    for _ in range(2):
        archive = index_recordings(tmp_path / "theirs", tmp_path / "state", 0, NEVER)
        assert archive is not None
        pictures = archive.frame_rows("door", 0, NEVER)
        assert (len(pictures), pictures["key"].sum()) == (FRAMES, FRAMES // 10)
        found.append(ask(archive.root, app))
    (first, inferred), (second, nothing) = found
    assert len(first) == sum(inferred.values()) > 0
    assert (second[0]["outputs"], nothing) == (first[0]["outputs"], {})
    assert list((tmp_path / "theirs").rglob("*.*")) == [file]


def test_recordings_of_others_may_seem_to_overlap_and_go_when_they_are_deleted(
    film: Path, tmp_path: Path
) -> None:
    folder = tmp_path / "theirs/2026-12-17/15/door"
    folder.mkdir(parents=True)

    def pictures() -> Any:
        archive = index_recordings(tmp_path / "theirs", tmp_path / "state", 0, NEVER)
        assert archive is not None
        return archive.frame_rows("door", 0, NEVER)

    first, second = folder / "26.05.mp4", folder / "26.08.mp4"  # each lasts four seconds
    for number, file in enumerate((first, second), 1):
        file.write_bytes(film.read_bytes())
        rows = pictures()
        assert len(rows) == number * FRAMES
    assert (np.diff(rows["utc_ns"]) > 0).all()
    assert (np.diff(rows["file_ms"].astype(int)) >= 0).all(), "one file after the other"
    for file in (first, second):
        file.rename(folder.parents[1] / f"{file.name[3:5]}.old")
    (folder.parent / "gate").mkdir()
    (folder.parent / "gate/26.05.mp4").write_bytes(film.read_bytes())
    assert len(pictures()) == 0


@pytest.mark.slow
def test_why_looks_into_recordings_of_others_too(
    film: Path, cards: Cards, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "theirs" / "2026-12-17/15/door/26.05.mp4"
    file.parent.mkdir(parents=True)
    file.write_bytes(film.read_bytes())
    (tmp_path / "app.py").write_text(
        "import edgesdk as edge\n@edge.app(deadline='5s')\ndef dark(camera: edge.Camera):\n"
        f"    return camera.detect({cards.cells!r}, score=0.99)\n"
    )
    app, theirs = f"{tmp_path / 'app.py'}:dark", tmp_path / "theirs"
    why("door", "2026-12-17T15:26:07Z", "0.5,0.4", apps=[app], history=theirs)
    assert "lost     filter" in capsys.readouterr().out


@pytest.mark.slow
def test_a_killed_recording_lacks_one_frame_at_most(
    film: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "edgesdk.capture.recording.recorder.FILE_SECONDS", 0.0
    )  # a file for each key frame
    recorder = Recorder(tmp_path / "door")
    live: dict[tuple[str, int], np.ndarray[Any, Any]] = {}
    with av.open(str(film)) as source:
        stream = source.streams.video[0]
        stream.codec_context.copy_opaque = True
        for packet in source.demux(stream):
            if packet.size:
                recorder.place(packet, stream)
            frames = stream.codec_context.decode(packet if packet.size else None)
            if packet.size:
                recorder.write(packet)
            for frame in frames:
                place = frame.opaque
                live[video_name(place.file.file_ms), place.file_us] = frame.to_ndarray(
                    format="bgr24"
                )
            threading.Event().wait(0.002)  # or two files would begin in the same millisecond
    # The recorder is not closed: this is what a killed process leaves.
    wait_for(lambda: not recorder.waiting)
    again = {}
    files = list(tmp_path.glob("door/*/*/*.mp4"))
    assert len(files) == FRAMES / 10
    for file in files:
        with av.open(str(file)) as kept:
            for frame in kept.decode(video=0):
                again[file.name, round(frame.time * 1e6)] = frame.to_ndarray(format="bgr24")
    assert len(again) >= FRAMES - 1
    assert all(np.array_equal(live[place], pixels) for place, pixels in again.items())


def test_a_disk_that_refuses_costs_the_recording_and_not_the_camera(tmp_path: Path) -> None:
    (tmp_path / "door").write_text("a file where the folder should be")
    recorder = Recorder(tmp_path / "door")
    recorder.write_image(b"\xff\xd8", "mjpeg", (64, 48))
    recorder.close()
    assert recorder.lost == 1
    assert "not recorded" in (recorder.error or "")


@pytest.mark.slow
def test_nothing_of_a_forgotten_span_is_left(keep: Keep, cards: Cards, tmp_path: Path) -> None:
    records = keep(walkers(cards.cells, 0.5))
    archive = Archive(tmp_path / "past")
    middle = records[len(records) // 2]["captured"]["utc_ns"]
    forget_span(archive, ["door"], middle, NEVER)
    gone = [r["id"].encode() for r in records if r["captured"]["utc_ns"] >= middle]
    files = [file.read_bytes() for file in archive.root.rglob("*") if file.is_file()]
    assert not [name for name in gone for data in files if name in data]
    assert len(archive.frame_rows("door", middle, NEVER)) == 0
    forget_span(archive, ["door"], 0, NEVER)
    assert archive.cameras() == []


@pytest.mark.slow
def test_sql_counts_results_packed_or_not_and_reads_nothing_else(
    keep: Keep, cards: Cards, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    records = keep(walkers(cards.cells, 0.5))
    archive = Archive(tmp_path / "past")
    sql = 'SELECT count(*), sum(len("all"."new")), max("all".total) FROM walkers'
    expected = [(len(records), records[-1]["outputs"]["all"]["total"])]
    for packed in (False, True):
        if packed:
            assert {pack_hour(hour.folder) for hour in archive.hours()} == {1}
        tables = ResultTables(archive.results())
        assert [(n, total) for n, _, total in tables.query(sql).rows] == expected
        assert tables.query(sql).rows[0][1] == expected[0][1]
    for hostile in (
        "SELECT * FROM read_text('/etc/passwd')",
        "SELECT * FROM '/etc/fstab.csv'",
        "SELECT * FROM glob('/etc/*')",
        "SELECT * FROM glob('.tmp/*')",
        "SELECT * FROM query('FROM read_blob(''/etc/passwd'')')",
        "SELECT * FROM read_csv('http://127.0.0.1/x')",
        "WITH x AS (FROM read_text('/etc/passwd')) SELECT * FROM x",
        f"ATTACH '{tmp_path / 'made'}'",
        f"COPY (SELECT 1) TO '{tmp_path / 'made'}'",
        "SET enable_external_access=true",
        "SELECT 1; SELECT 2",
        "SELECT nothing FROM walkers",
    ):
        with pytest.raises(UsageError):
            tables.query(hostile)


@pytest.mark.slow
def test_the_nodes_of_a_cluster_are_asked_each_of_its_own_and_forget_alike(tmp_path: Path) -> None:
    answers = {}
    for node, numbers in {"n1": (1.5, 2.5), "n2": (4,)}.items():
        hour = tmp_path / node / "door" / "2026-12-17" / "15"
        hour.mkdir(parents=True)
        lines = [
            {"app": "light", "camera": "door", "captured": {"utc_ns": at}, "outputs": {"output": n}}
            for at, n in enumerate(numbers, parse_moment("2026-12-17T15:00Z", 0))
        ]
        (hour / "light.jsonl").write_text("\n".join(map(json.dumps, lines)) + "\n")
        sql = "SELECT count(*) AS n, sum(output) AS light FROM light"
        answer = answer_query(str(tmp_path / node), {"sql": sql})
        answers[node] = msgspec.msgpack.decode(answer, type=QueryResult)
    assert combined(answers, "SELECT sum(n), sum(light) FROM rows").rows == [(3, 8.0)]
    with pytest.raises(UsageError):
        combined(answers, "SELECT * FROM read_text('/etc/passwd')")
    span = {"camera": "door", "start_ns": 0, "end_ns": NEVER}
    with pytest.raises(UsageError, match="the command's edgesdk is older than"):
        answer_forget(str(tmp_path / "n1"), span)
    span["details"] = True
    assert answer_forget(str(tmp_path / "n1"), span)["results"] == 2
    assert answer_forget(str(tmp_path / "n1"), span)["results"] == 0
    assert answer_forget(None, span)["results"] == 0


@pytest.mark.slow
def test_an_applications_cameras_are_chosen_by_a_question() -> None:
    places = {"door": "hall", "stairs": "hall", "gate": "yard"}
    cameras = {name: CameraConfig(uri="synthetic:", place=place) for name, place in places.items()}
    asked = {
        "one_a_place": "SELECT min(name) FROM cameras GROUP BY place",
        "wrong": "SELECT 'cellar'",
        "late": "SELECT camera FROM people",  # there are no results yet
    }
    apps = {name: ApplicationConfig(app="a.py:a", where=sql) for name, sql in asked.items()}
    found = choose_cameras(Config(cameras=cameras, apps=apps), {"wrong": ("gate",)})
    assert found == {"one_a_place": ("door", "gate"), "wrong": ("gate",), "late": ()}


@pytest.mark.parametrize("text", ["some day", "7", "2026-13-01", "", "99999999999999d"])
def test_a_moment_that_is_none_is_refused_with_an_example(text: str) -> None:
    with pytest.raises(UsageError, match="7d"):
        parse_moment(text, 10**18)


def test_a_moment_is_a_time_ago_or_a_date() -> None:
    assert parse_moment("90m", 10**18) == 10**18 - 5400 * 10**9
    assert parse_moment("2026-12-17T15:26:05Z", 0) == 1797521165 * 10**9


def test_a_frame_of_a_jpeg_camera_is_kept_as_the_jpeg_that_it_was(tmp_path: Path) -> None:
    import cv2

    jpeg = cv2.imencode(".jpg", np.full((48, 64, 3), 90, np.uint8))[1].tobytes()
    recorder = Recorder(tmp_path / "yard", incarnations_before=3)
    properties = FrameProperties(
        width=64,
        height=48,
        format=PixelFormat.BGR,
        stride=192,
        capture_mono_ns=5,
        capture_utc_ns=7,
    )
    for sequence in (1, 2):
        where = recorder.write_image(jpeg, "mjpeg", (64, 48))
        recorder.note(where, sequence, 1, properties, 0)
    recorder.close()
    (file,) = tmp_path.glob("yard/*/*/*.mp4")
    with av.open(str(file)) as kept:
        packets = [bytes(packet) for packet in kept.demux(video=0) if packet.size]
    assert packets == [jpeg, jpeg]
    rows = Archive(tmp_path).frame_rows("yard", 0, NEVER)
    assert [(int(r["incarnation"]), int(r["sequence"])) for r in rows] == [(4, 1), (4, 2)]


@pytest.mark.slow
def test_a_node_that_keeps_nothing_loads_nothing_of_it() -> None:
    parts = "edgesdk.cli.agent, edgesdk.runtime, edgesdk.cluster.member, edgesdk.support.web.server"
    code = f"import sys, {parts}; print([m for m in sys.modules if 'edgesdk.history' in m])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


@pytest.mark.slow
def test_after_a_kill_only_the_frames_in_flight_are_computed_again(
    keep: Keep, cards: Cards, tmp_path: Path
) -> None:
    app = walkers(cards.cells, 0.5)
    keep(app)
    root = tmp_path / "past"
    # The node had no time for some frames, and had not stored the last ones yet.
    lost = delete_values(root, "DELETE FROM vals WHERE sequence BETWEEN 10 AND 25")
    delete_values(root, "DELETE FROM vals WHERE sequence > 34")
    in_flight = delete_values(root, "DELETE FROM gates WHERE sequence > 34")
    _, inferred = ask(root, app, complete=False)
    assert 0 < sum(inferred.values()) <= in_flight < lost
    assert ask(root, app, complete=False)[1] == {}


def sampled(card: str, fps: float) -> edge.Application[Any]:
    @edge.app(deadline="60s", name="sampled")
    def app(camera: edge.Camera) -> object:
        return camera.sample(fps=fps).detect(card)

    return app


@pytest.mark.slow
def test_runs_over_one_archive_do_not_disturb_each_other(
    keep: Keep, cards: Cards, tmp_path: Path
) -> None:
    keep(sampled(cards.cells, 10))
    root, outs = tmp_path / "past", {fps: tmp_path / f"{fps}.jsonl" for fps in (1, 5)}
    for file in root.glob("door/*/*/values.sqlite*"):
        file.unlink()
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(
                replay_node(Archive(root), [sampled(cards.cells, fps)], [], 0, NEVER, out=out)
            )
            for fps, out in outs.items()
        ]
        for node in nodes:
            stack.enter_context(node)
        assert all(node.wait(PATIENCE) for node in nodes)
    assert [out.read_text().count("\n") for out in outs.values()] == [FRAMES // 10, FRAMES // 2]
    records, _ = ask(root, sampled(cards.cells, 10), complete=False)
    assert len(records) == FRAMES, "what other runs skipped was not lost live"


@pytest.mark.slow
def test_a_read_only_archive_gives_its_stored_values(
    keep: Keep, cards: Cards, tmp_path: Path
) -> None:
    app = walkers(cards.cells, 0.5)
    live, root = keep(app), tmp_path / "past"
    if subprocess.run(["mount", "--bind", "-o", "ro", root, root], check=False).returncode:
        pytest.skip("needs the right to mount")
    try:
        past, inferred = ask(root, app)
        assert (without_times(past), inferred) == (without_times(live), {})
        assert len(ask(root, sampled(cards.cells, 10))[0]) == FRAMES
    finally:
        subprocess.run(["umount", "-l", root], check=True)


@pytest.mark.parametrize("hour", ["/1", "/2026-12-17/15", "../2026-12/15", "1"])
def test_a_peer_cannot_choose_where_its_video_is_written(tmp_path: Path, hour: str) -> None:
    rows = np.zeros(1, SELECTED_ROW)
    rows["hour"] = hour
    request = FillRequest("a.py:a", "door", [], rows.tobytes(), 0, {})
    with pytest.raises(WireError, match="is not an hour"):
        _unpack(request, tmp_path, SegmentUpload())
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_a_quick_run_takes_key_frames_in_unprocessed_periods(
    keep: Keep, cards: Cards, tmp_path: Path
) -> None:
    live = keep(walkers(cards.cells, 0.5))
    root = tmp_path / "past"
    app = walkers(cards.cells, 0.3)
    for inferred in (0, FRAMES // 10):  # a key frame in ten
        with replay_node(Archive(root), [app], [], 0, NEVER, quick=True) as node, node:
            assert node.wait(PATIENCE)
        summary = node.summary()
        assert sum(summary.inferences.values()) == inferred
        passed = summary.applications["walkers"].cameras["door"].frames.passed
        assert passed == (inferred or len(live))
        for file in root.glob("door/*/*/values.sqlite*"):
            file.unlink()
