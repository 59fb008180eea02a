"""A file without a container runs at the rate that it states, and the user learns which."""

import logging
import os
import threading
from contextlib import closing
from fractions import Fraction
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import av
import pytest

import edgesdk as edge
from edgesdk.capture import parse_source
from edgesdk.capture.readers.ffmpeg import FFmpegReader
from tests.capture.conftest import QUIET_X265, write_video

FRAMES = 7
NO_TIMING = {"x265-params": "log-level=none:vui-timing-info=0"}


@edge.operator(version=1)
def one(frame) -> edge.Measurement:
    return edge.Measurement("one", {"n": 1})


@edge.app
def every_frame(camera):
    return camera.apply(one)


def video(path, rate, options=QUIET_X265):
    size = {"width": 64, "height": 64, "frames": FRAMES, "rate": rate}
    if path.suffix in (".h265", ".hevc"):
        return write_video(path, "libx265", form="hevc", options=options, **size)
    return write_video(path, "libx264", form="mp4" if path.suffix == ".mp4" else "h264", **size)


def rate_and_messages(source, caplog, fps=None):
    with caplog.at_level(logging.INFO, "edgesdk.frame_rate"):
        run = edge.run(every_frame, source, fps=fps, progress=False)
        seconds = [result.seconds for result in run]
    messages = [(record.levelname, record.getMessage()) for record in caplog.records]
    return (len(seconds) - 1) / seconds[-1], [entry for entry in messages if "FPS" in entry[1]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "rate", "options", "expected_rate", "level", "text"),
    [
        ("pi.h264", 30, None, 30, "INFO", "the 30 FPS that it states"),
        ("recorder.dat", 12, None, 12, "INFO", "the 12 FPS that it states"),
        ("recorder.hevc", 6, QUIET_X265, 6, "INFO", "the 6 FPS that it states"),
        ("clock.264", 90000, None, 25, "WARNING", "an implausible 90,000 FPS, so 25 FPS"),
        ("bare.h265", 6, NO_TIMING, 25, "WARNING", "no frame rate, so 25 FPS"),
    ],
)
def test_the_stated_rate_is_used_if_plausible(
    tmp_path, caplog, name, rate, options, expected_rate, level, text
):
    used_rate, messages = rate_and_messages(video(tmp_path / name, rate, options), caplog)
    assert used_rate == pytest.approx(expected_rate, rel=0.01)
    ((used_level, message),) = messages
    assert used_level == level
    assert text in message
    assert "?fps=" in message


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "query", "rate"),
    [("a.mp4", "", 12), ("a.264", "?fps=6", 6), ("a.264", "?fps=1000", 1000)],
)
def test_a_container_and_a_given_rate_need_no_message(tmp_path, caplog, name, query, rate):
    source = f"{video(tmp_path / name, 12)}{query}"
    assert rate_and_messages(source, caplog) == (pytest.approx(rate, rel=0.01), [])


@pytest.mark.slow
def test_a_list_of_files_names_the_one_without_a_rate(tmp_path, caplog):
    files = [video(tmp_path / "a.h265", 25), video(tmp_path / "b.h265", 25, NO_TIMING)]
    _, messages = rate_and_messages(files, caplog)
    (warning,) = [message for level, message in messages if level == "WARNING"]
    assert "b.h265: the file states no frame rate" in warning


@pytest.mark.slow
def test_a_script_without_logging_settings_learns_each_change_of_rate(tmp_path, caplog):
    for name, rate in ("a", 30), ("b", 30), ("c", 12):
        video(tmp_path / f"{name}.h264", rate)
    (tmp_path / "c.h264").rename(tmp_path / os.fsdecode(b"caf\xe9.h264"))  # not UTF-8
    with caplog.at_level(logging.WARNING, "edgesdk.frame_rate"):
        list(edge.run(every_frame, tmp_path, progress=False))

    first, second = [message for message in caplog.messages if "FPS" in message]
    assert "a.h264: the file runs at the 30 FPS" in first
    assert "caf\ufffd.h264: the file runs at the 12 FPS" in second


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["a.h264", "*"])
def test_the_argument_fps_replaces_the_rate_of_raw_files(tmp_path, caplog, pattern):
    video(tmp_path / "a.h264", 12)
    video(tmp_path / "b.hevc", 30)
    assert rate_and_messages(tmp_path / pattern, caplog, fps=6) == (pytest.approx(6, rel=0.01), [])


@pytest.mark.parametrize(
    ("rate", "clock", "options", "expected_rate", "is_warned"),
    [
        (10, 100, {}, 100, True),
        (30, 1_000_000, {}, 25, True),  # as rpicam-vid on a Raspberry Pi 5
        (60, 60, {}, 60, False),
        (120, 120, {}, 120, False),
        (100, 100, {"x264-params": "force-cfr=1"}, 100, False),
    ],
)
def test_a_clock_of_x264_is_not_trusted(tmp_path, rate, clock, options, expected_rate, is_warned):
    encoder = av.CodecContext.create("libx264", "w")
    encoder.width = encoder.height = 64
    encoder.pix_fmt = "yuv420p"
    encoder.framerate = rate
    encoder.time_base = Fraction(1, clock)
    encoder.options = options
    packets = encoder.encode(av.VideoFrame(64, 64, "yuv420p")) + encoder.encode(None)
    (tmp_path / "a.h264").write_bytes(b"".join(map(bytes, packets)))

    with closing(FFmpegReader(parse_source(str(tmp_path / "a.h264")), qp=False)) as reader:
        assert (reader.raw_rate.fps, reader.raw_rate.is_assumed) == (expected_rate, is_warned)


def test_the_rate_of_a_file_on_a_web_server_can_be_set(tmp_path, request):
    video(tmp_path / "a.h264", 12)
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    request.addfinalizer(server.server_close)
    request.addfinalizer(server.shutdown)
    url = f"http://127.0.0.1:{server.server_port}/a.h264"

    with closing(FFmpegReader(parse_source(url), qp=False)) as reader:
        assert reader.raw_rate.fps == 12
        assert "?edge.fps=N" in reader.raw_rate.note
    with closing(FFmpegReader(parse_source(f"{url}?edge.fps=6"), qp=False)) as reader:
        assert reader.raw_rate is None
        assert max(frame.media_ns for frame in reader) == pytest.approx((FRAMES - 1) / 6 * 1e9)

    with pytest.raises(edge.EdgeError, match="unknown option"):
        parse_source("http://127.0.0.1/video.mjpg?edge.fps=6")
