"""edge.run yields each analysed frame with its results, in order, and leaves nothing behind."""

import functools
import http.server
import itertools
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import cv2
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.errors import CaptureError, UsageError
from edgesdk.node.loop import run as loop
from edgesdk.node.loop.progress import ProgressLines
from edgesdk.node.loop.sources import at_full_speed


@edge.operator(version=1)
def mean_level(frame) -> edge.Measurement:
    if frame[0, 0, 0] == 255:
        raise ValueError("overexposed")
    return edge.Measurement("level", {"mean": float(frame.mean())})


@edge.app(deadline="60s")
def levels(camera):
    return {"level": camera.apply(mean_level)}


@edge.app(deadline="60s")
def sampled(camera):
    return {"level": camera.sample(fps=5).apply(mean_level)}


def grey(level, height=48, width=64):
    return np.full((height, width, 3), level, np.uint8)


def means(results):
    return [result["level"].fields["mean"] for result in results]


def node_threads():
    return [t.name for t in threading.enumerate() if t.name in ("dispatcher", "capture", "images")]


def test_a_video_gives_typed_values_with_the_frames_that_were_analysed(make_clip, cards, tmp_path):
    @edge.app
    def bright(camera):
        return {"cells": camera.detect(cards.cells, score=0.3), "level": camera.apply(mean_level)}

    clip = make_clip(60, "a 100%?pace=real.mp4")
    results = list(edge.run(bright, clip))
    assert [result.index for result in results] == list(range(60))
    assert means(results) == [result.frame.mean() for result in results]
    assert means(results) == pytest.approx(range(0, 120, 2), abs=2)
    assert (len(results[0]["cells"]), results[-1]["cells"].boxes.shape) == (0, (16, 4))
    assert results[25].seconds == pytest.approx(1.0)
    assert list(tmp_path.iterdir()) == [clip]
    assert not node_threads()


@pytest.mark.slow
def test_sampling_skips_frames_unless_every_frame_is_wanted(make_clip):
    clip = make_clip(12)
    assert [result.index for result in edge.run(sampled, clip)] == [0, 5, 10]
    results = list(edge.run(sampled, str(clip), every_frame=True))
    assert [result.state for result in results[4:7]] == ["skipped", "ok", "skipped"]
    assert [result.index for result in results] == list(range(12))
    assert "level" not in results[1]
    with pytest.raises(KeyError, match="none, because it was skipped"):
        results[1]["level"]
    with pytest.raises(KeyError, match="did you mean 'level'"):
        results[0]["levels"]


@pytest.mark.slow
def test_arrays_of_any_size_and_layout_arrive_unchanged():
    random = np.random.default_rng(0)
    sizes = [(1, 1), (47, 63), (900, 1201), (30, 20)]
    arrays = [random.integers(0, 200, (*size, 3), np.uint8) for size in sizes]
    arrays += [arrays[1][::-1, ::2, ::-1]]
    results = list(edge.run(sampled, [*arrays, arrays[1][..., 0], np.full((4, 4, 4), 9, np.uint8)]))
    for result, array in zip(results, arrays, strict=False):
        np.testing.assert_array_equal(result.frame, array)
    np.testing.assert_array_equal(results[5].frame[..., 2], arrays[1][..., 0])
    assert results[6].frame.shape == (4, 4, 3)
    assert means(edge.run(levels, grey(7))) == [7]
    assert means(edge.run(sampled, np.stack([grey(n) for n in range(3)]), fps=10)) == [0, 2]


@pytest.mark.slow
def test_a_slow_loop_slows_the_reader_and_loses_nothing(wait_for):
    produced = 0

    def frames():
        nonlocal produced
        buffer = grey(0, 480, 640)
        for produced in range(200):
            buffer[:] = produced
            yield buffer

    for index, result in enumerate(edge.run(levels, frames())):
        if index == 0:
            wait_for(lambda: produced > 30)
            time.sleep(0.5)  # in which an unchecked reader would finish
        assert produced - index < 70
        assert result.frame[0, 0, 0] == index
    assert index == 199


@pytest.mark.slow
def test_a_live_source_drops_and_counts_what_the_loop_has_no_time_for(wait_for):
    run = edge.run(levels, "synthetic:?width=64&height=64&fps=50&frames=40&pace=real")
    indices = []
    for result in run:
        if not indices:
            wait_for(lambda: run.summary().cameras["camera"].state == "ended")
        indices.append(result.index)
    assert indices == sorted(indices)
    assert run.dropped == 40 - len(indices) > 0


@pytest.mark.slow
def test_images_come_in_natural_order_and_a_damaged_one_is_reported(tmp_path, caplog):
    folder = tmp_path / "photos [1]"
    folder.mkdir()
    for number in (1, 2, 10):
        cv2.imwrite(str(folder / f"é{number}.PNG"), grey(number, 20 * number))
    (folder / "é3.jpg").write_bytes(b"")
    (folder / "notes.txt").touch()
    run = edge.run(sampled, folder)
    results = list(run)
    assert means(results) == [1, 2, 10]
    assert [result.path.name for result in results] == ["é1.PNG", "é2.PNG", "é10.PNG"]
    assert run.unreadable == [folder / "é3.jpg"]
    assert "é3.jpg: not an image" in caplog.text
    assert means(edge.run(levels, "*/*1*.PNG")) == [1, 10]
    assert means(edge.run(levels, folder / "é2.PNG")) == [2]


@pytest.mark.slow
def test_a_video_on_a_web_server_is_read_once_and_whole(make_clip, tmp_path):
    make_clip(30)
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            url = f"http://user:secret@127.0.0.1:{server.server_port}"
            assert len(list(edge.run(levels, f"{url}/clip.mp4"))) == 30
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(loop, "_CONNECT_S", 0)
                with pytest.raises(CaptureError, match=r"gave no frame.*404") as raised:
                    list(edge.run(levels, f"{url}/missing.mp4"))
            assert "secret" not in str(raised.value)
        finally:
            server.shutdown()


@pytest.mark.slow
def test_leaving_early_stops_everything_and_the_run_can_start_again(make_clip):
    for _ in edge.run(levels, itertools.repeat(grey(1))):
        assert node_threads()
        break
    assert not node_threads()
    run = edge.run(levels, make_clip(100))
    with pytest.raises(KeyboardInterrupt):  # noqa: PT012
        for _ in run:
            raise KeyboardInterrupt
    assert not node_threads()
    assert len(list(run)) == 100
    with run:
        assert (next(run).index, next(run).index) == (0, 1)
    assert not node_threads()
    assert next(edge.run(levels, grey(3))).state == "ok"
    assert not node_threads()
    assert not list(Path("/dev/shm").glob(f"edgesdk*.{os.getpid()}.*"))


@pytest.mark.slow
def test_a_program_that_exits_within_the_loop_leaves_a_complete_video(make_clip, tmp_path):
    make_clip(100)
    program = (
        "import edgesdk as edge\n"
        "from edgesdk.testing import ScriptedDetector\n"
        "@edge.app\n"
        "def app(camera): return camera.detect('any')\n"
        "scripted = ScriptedDetector([[]] * 100).replace_in(app)\n"
        "run = edge.run(scripted, 'clip.mp4', video='out.mp4')\n"
        "next(run), next(run)\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert cv2.VideoCapture("out.mp4").get(cv2.CAP_PROP_FRAME_COUNT) == 2


def test_next_and_inner_loops_continue_the_pass_that_is_under_way():
    run = edge.run(levels, [grey(level) for level in range(6)])
    pairs = [[0, 1], [2, 3], [4, 5]]
    assert [means([first, next(run)]) for first in run] == pairs
    assert [means([first, *itertools.islice(run, 1)]) for first in run] == pairs
    assert [means(pair) for pair in zip(run, run, strict=True)] == pairs

    held = iter(run)
    next(held)
    run.close()
    assert means(run) == [0, 1, 2, 3, 4, 5]


def test_next_after_a_loop_that_was_left_says_that_it_starts_again(caplog):
    run = edge.run(levels, [grey(level) for level in range(3)])
    for _ in run:
        break
    with run:
        assert next(run).index == 0
    assert "next() starts from the first frame again" in caplog.text


def test_closing_during_the_start_leaves_nothing_running(monkeypatch):
    def close_and_start(*arguments, **options):
        run.close()
        return edge.start_node(*arguments, **options)

    monkeypatch.setattr(loop, "start_node", close_and_start)
    run = edge.run(levels, grey(1))
    assert list(run) == []
    assert not node_threads()


def test_a_folder_lists_the_images_that_it_cannot_use(tmp_path, caplog):
    jpeg = cv2.imencode(".jpg", grey(9))[1].tobytes()
    png = cv2.imencode(".png", grey(9))[1].tobytes()
    huge = png[:16] + (30_000).to_bytes(4, "big") * 2 + png[24:]
    files = {"1.JFIF": jpeg, "2.HEIC": b"\0\0\0\x18ftypheic", "3.png": huge, "4.txt": b"notes"}
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)

    run = edge.run(levels, tmp_path)
    assert [result.path.name for result in run] == ["1.JFIF"]
    assert [path.name for path in run.unreadable] == ["2.HEIC", "3.png"]
    assert "30000 x 30000 pixels are over the limit" in caplog.text


def test_a_failed_frame_cannot_be_mistaken_for_an_empty_one():
    good, failed, _ = edge.run(levels, [grey(1), grey(255), grey(2)])
    assert (good.state, failed.state) == ("ok", "failed")
    for read in (lambda: failed["level"], lambda: failed.get("level"), lambda: failed.outputs):
        with pytest.raises(edge.EdgeError, match=r"frame 1 failed: .*overexposed"):
            read()


@pytest.mark.slow
def test_an_error_of_the_source_follows_the_frames_before_it(tmp_path):
    def frames():
        yield grey(1)
        raise OSError("unplugged")

    run = edge.run(levels, frames())
    assert next(run).index == 0
    with pytest.raises(OSError, match="unplugged"):
        next(run)
    (tmp_path / "text.mp4").write_text("not a video")
    for source, error, message in [
        ([grey(1), grey(1) / 255], UsageError, r"frame 1 is float64 \[48, 64, 3\]"),
        ([None], UsageError, "frame 0 is a NoneType"),
        ([], CaptureError, "is empty"),
        ("text.mp4", CaptureError, "text.mp4"),
    ]:
        with pytest.raises(error, match=message):
            list(edge.run(levels, source))
    assert not node_threads()


@pytest.mark.parametrize(
    ("source", "options", "message"),
    [
        ("missing.mp4", {}, "missing.mp4: No such file"),
        ("*.jpg", {}, "no images"),
        (".", {}, "no images"),
        (None, {}, "the source is a NoneType"),
        ("synthetic:", {"fps": 5}, "fps is for images and arrays"),
        ([], {"fps": 0}, "expected a number from 0.01"),
    ],
)
def test_wrong_arguments_are_refused_before_the_loop(source, options, message):
    with pytest.raises(edge.EdgeError, match=message):
        edge.run(levels, source, **options)


def test_a_plain_function_is_refused():
    with pytest.raises(UsageError, match=r"write @edge\.app"):
        edge.run(levels.function, [])


@pytest.mark.parametrize(
    ("uri", "expected"),
    [
        ("a.mp4", "a.mp4?pace=fast"),
        ("a.h264?fps=5", "a.h264?fps=5&pace=fast"),
        ("why?.mp4", "why?.mp4?pace=fast"),
        ("a.mp4?pace=real", "a.mp4?pace=real"),
        ("rtsp://camera/stream", "rtsp://camera/stream"),
    ],
)
def test_files_are_read_at_full_speed_unless_they_set_a_pace(uri, expected):
    assert at_full_speed(uri) == expected


def test_only_a_long_step_shows_its_progress(monkeypatch, capsys):
    progress = ProgressLines()
    for seconds in range(16):
        with monkeypatch.context() as patch:
            patch.setattr(time, "monotonic", lambda seconds=seconds: seconds)
            progress("clip.mp4", (seconds + 0.001) / 20)
    lines = capsys.readouterr().err.splitlines()
    assert lines == ["clip.mp4: 15%, about 17 s left", "clip.mp4: 65%, about 7 s left"]
