"""A study is a history of the user's files: its counts, its frames, and what a later run does."""

import io
import threading
from contextlib import closing

import av
import cv2
import msgspec
import numpy as np
import pytest

from edgesdk.errors import Cancelled, CaptureError, UsageError
from edgesdk.node.survey import analysis
from edgesdk.node.survey.probe import probe
from edgesdk.node.survey.stretch_run import StretchRun
from edgesdk.node.survey.study import Study
from edgesdk.support.time_units import SECOND
from tests.node.survey.cards import add, count, crossings, film, left_of, new_study, sources_of

pytestmark = pytest.mark.slow


@pytest.fixture
def study(tmp_path):
    with closing(new_study(tmp_path)) as opened:
        yield opened


@pytest.fixture
def decoded_s(monkeypatch):
    """Lists the length of each run that has needed a decoder."""
    lengths = []
    start_decoder = StretchRun.start_decoder

    def noting(run):
        lengths.append(round(run.job.length_ns / SECOND))
        start_decoder(run)

    monkeypatch.setattr(StretchRun, "start_decoder", noting)
    return lengths


def move_line(study, x):
    file = study.folder / "study.toml"
    file.write_text(file.read_text().replace("[[0.5, 1], [0.5, 0]]", f"[[{x}, 1], [{x}, 0]]"))


def left_in(pixels):
    return int(np.flatnonzero((pixels[..., 1] > 180).any(axis=0))[0])


def test_listed_files_keep_their_order_but_a_shells_wildcard_does_not(tmp_path, study):
    for name in ("2.mp4", "10.mp4", "9.mp4", "._2.mp4"):
        (tmp_path / name).touch()

    def order(*names):
        sources = sources_of(study, *(tmp_path / name for name in names))
        return [source.location.rpartition("/")[2] for source in sources]

    assert order("9.mp4", "2.mp4", "10.mp4") == ["9.mp4", "2.mp4", "10.mp4"]
    assert order("10.mp4", "2.mp4", "9.mp4") == order(".", "2*") == ["2.mp4", "9.mp4", "10.mp4"]
    (tmp_path / "1.mp4").touch()
    assert order("10.mp4", "1.mp4", "2.mp4") == ["1.mp4", "2.mp4", "10.mp4"]  # as en_US sorts


def test_a_pause_in_a_file_is_a_gap_but_a_lower_rate_is_not(tmp_path, study):
    film(tmp_path / "a.mp4", range(20), stamp=lambda index: index + 24_000 * (index >= 10))
    film(tmp_path / "b.mp4", range(20), stamp=lambda index: index + 49 * min(max(index - 5, 0), 9))
    paused, slowed = map(probe, sources_of(study, tmp_path / "*.mp4"))
    assert paused.parts == ((0, SECOND), (2401 * SECOND, 2402 * SECOND))
    assert len(slowed.parts) == 1


FORMATS = {
    "long.mp4": {},
    "long.ts": {},
    "long_between_keyframes.ts": {"options": {"g": "1000", "sc_threshold": "0"}},
    "raw.h264": {},
    "b_frames.avi": {},
    "jpegs.avi": {"codec": "mjpeg"},
    "upside_down.mkv?rotate=180": {},
}


@pytest.mark.parametrize("name", FORMATS)
def test_each_format_is_counted_and_shown_at_its_true_times(tmp_path, study, name):
    walks = 14 if name.startswith("long") else 5  # which is read with a seek
    file = film(tmp_path / "card" / name.partition("?")[0], range(50 * walks), **FORMATS[name])
    content = file.read_bytes()
    add(study, tmp_path / "card" / name, start="2020-02-20 06:59:50")
    page = count(study)
    is_rotated = "rotate" in name
    assert crossings(page) == ((0, walks) if is_rotated else (walks, 0))
    assert not study.faults

    number = 50 * walks - 37
    at_ns = study.manifest.files[0].start_ns + number * SECOND // 10
    shown = cv2.imdecode(np.frombuffer(page.image("yard", at_ns), np.uint8), cv2.IMREAD_COLOR)
    assert left_in(shown[:, ::-1] if is_rotated else shown) == pytest.approx(left_of(number), abs=1)

    clip = page.call("export", {"camera": "yard", "at": at_ns / 1e6, "until": at_ns / 1e6 + 1000})
    chunk = page.call("read", {"camera": "yard", "clip": clip.id, "length": clip.size})
    with av.open(io.BytesIO(chunk.data)) as video:
        frames = {
            round(one.time, 1): one.to_ndarray(format="bgr24") for one in video.decode(video=0)
        }
    in_clip_s = round(clip.marks[0][0] + (at_ns / 1e6 - clip.marks[0][1]) / 1000, 1)
    assert left_in(frames[in_clip_s]) == pytest.approx(left_of(number), abs=1)

    assert file.read_bytes() == content
    assert (study.folder / ".copies").exists() == (name in ("raw.h264", "b_frames.avi"))


def test_a_survey_that_keeps_nothing_reads_a_raw_file_in_place(tmp_path):
    film(tmp_path / "card/20200220_070000.h264", range(300))
    film(tmp_path / "card/20200220_070028.h264", range(280, 400))
    with closing(new_study(tmp_path, is_kept=False)) as study:
        add(study, tmp_path / "card")
        assert crossings(count(study)) == (8, 0)
    assert not [*study.folder.glob(".copies"), *study.folder.rglob("*.sqlite")]


def test_stretches_at_once_give_the_results_of_one_pass(tmp_path, monkeypatch):
    for minute in range(4):
        film(tmp_path / f"card/20200220_070{minute}00.mp4", range(10 * minute, 120))

    def results(cores):
        monkeypatch.setattr(analysis, "cores", lambda: cores)
        (tmp_path / str(cores)).mkdir()
        with closing(new_study(tmp_path / str(cores))) as study:
            add(study, tmp_path / "card")
            count(study)
        (file,) = study.archive.results()
        records = map(msgspec.json.decode, file.read_bytes().splitlines())
        return [(record["captured"], record["outputs"]) for record in records]

    assert results(3) == results(1) != []


def test_another_run_a_further_card_and_a_new_line_need_no_earlier_video(
    tmp_path, study, decoded_s
):
    film(tmp_path / "card/20200220_070000.mp4", range(100))
    for _ in range(2):
        add(study, tmp_path / "card")
        assert crossings(count(study)) == (2, 0)

    (tmp_path / "card").rename(tmp_path / "elsewhere")
    film(tmp_path / "card/20200220_073000.mp4", range(150))
    add(study, tmp_path / "card")
    assert crossings(count(study)) == (5, 0)
    move_line(study, 0.01)
    assert crossings(count(study)) == (0, 0)
    assert decoded_s == [10, 15]

    files = [one.file for one in study.manifest.files]
    assert "1 video file has moved" in study.moved_note(files)
    file = study.folder / "study.toml"
    file.write_text(file.read_text() + "fps = 10\n")
    with pytest.raises(CaptureError, match="needs the video, but 1 video file has moved"):
        count(study)
    study.relocate(sources_of(study, tmp_path / "elsewhere"))
    assert crossings(count(study)) == (0, 0)
    assert not study.moved_note(one.file for one in study.manifest.files)


def test_corrected_times_replace_the_earlier_ones(tmp_path, study):
    film(tmp_path / "card/a.mp4", range(100))
    film(tmp_path / "card/b.mp4", range(99, -1, -1))
    a, b = tmp_path / "card/a.mp4", tmp_path / "card/b.mp4"
    add(study, a, b, start="2020-02-20 06:00")
    count(study)
    for files in ((a, b), (b, a)):
        add(study, *files, start="2020-02-20 07:00")
        page = count(study)
    assert crossings(page) == (2, 2)
    assert len(list(study.archive.hours())) == 1
    directions = page.query("SELECT direction FROM crossings ORDER BY time")["rows"]
    assert [msgspec.json.decode(row) for row in directions] == [["out"]] * 2 + [["in"]] * 2


def test_an_interrupted_study_continues_near_where_it_stopped(tmp_path, study, decoded_s):
    film(tmp_path / "card/20200220_070000.mp4", range(2000), options={"preset": "ultrafast"})
    add(study, tmp_path / "card")
    cancel = threading.Event()

    def stop_half_way(step, share):
        if step == "counting" and share > 0.5:
            cancel.set()

    with pytest.raises(Cancelled):
        count(study, stop_half_way, cancel)
    assert not study.archive.results()
    study.close()

    with closing(Study(study.folder, is_kept=True)) as reopened:
        assert crossings(count(reopened)) == (40, 0)
    assert decoded_s[0] == 200
    assert sum(decoded_s[1:]) <= 161  # the rest, after a minute in which the gate settles


def test_a_folder_with_other_files_and_an_open_study_are_refused(tmp_path, study):
    with pytest.raises(UsageError, match="has other files"):
        Study(tmp_path, is_kept=True)
    with pytest.raises(UsageError, match="another edgesdk survey"):
        Study(study.folder, is_kept=True).lock()
    (study.folder / "study.json").write_text('{"schema": 2}')
    with pytest.raises(UsageError, match="format version 2"):
        Study(study.folder, is_kept=True)


def test_a_card_that_needs_a_moved_one_is_refused_and_nothing_is_lost(tmp_path, study):
    later = film(tmp_path / "first/20200220_070005.mp4", range(50, 150))
    add(study, later)
    count(study)
    later.unlink()
    add(study, film(tmp_path / "second/20200220_070000.mp4", range(50)))
    with pytest.raises(CaptureError, match="the study is unchanged"):
        count(study)

    study.close()
    with closing(Study(study.folder, is_kept=True)) as reopened:
        move_line(reopened, 0.4)
        assert crossings(count(reopened)) == (2, 0)


def test_a_file_may_be_completed_renamed_and_removed(tmp_path, study):
    file = film(tmp_path / "card/20200220_070000.mp4", range(50))
    add(study, file, film(tmp_path / "other/20200220_090000.mp4", range(150)))
    count(study)
    add(study, film(file, range(100)))
    assert crossings(count(study)) == (5, 0)
    add(study, file.rename(tmp_path / "20200220_080000.mp4"))
    assert crossings(count(study)) == (5, 0)
    study.remove([str(tmp_path / "other")])
    assert crossings(count(study)) == (2, 0)
