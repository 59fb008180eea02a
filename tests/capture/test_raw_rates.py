"""A file without a container runs at the rate that it states, and the user learns which."""

import logging

import pytest

import edgesdk as edge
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


def rate_and_messages(source, caplog):
    with caplog.at_level(logging.INFO, "edgesdk.frame_rate"):
        seconds = [result.seconds for result in edge.run(every_frame, source, progress=False)]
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
    first_level, _ = messages[0]
    assert first_level == level
    assert all(text in message and "?fps=" in message for _, message in messages)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "query", "rate"), [("a.mp4", "", 12), ("a.264", "?fps=6", 6)])
def test_a_container_and_a_given_rate_need_no_message(tmp_path, caplog, name, query, rate):
    source = f"{video(tmp_path / name, 12)}{query}"
    assert rate_and_messages(source, caplog) == (pytest.approx(rate, rel=0.01), [])


@pytest.mark.slow
def test_a_list_of_files_names_the_one_without_a_rate(tmp_path, caplog):
    files = [video(tmp_path / "a.h265", 25), video(tmp_path / "b.h265", 25, NO_TIMING)]
    _, messages = rate_and_messages(files, caplog)
    (warning,) = [message for level, message in messages if level == "WARNING"]
    assert "b.h265: the file states no frame rate" in warning
