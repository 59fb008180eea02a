"""A camera whose newest recording cannot be decoded is a problem, until it can."""

import re
import time
from contextlib import closing
from fractions import Fraction
from types import SimpleNamespace

import av
import numpy as np
import pytest

from edgesdk.capture import CameraState, CameraStatus
from edgesdk.capture.recording.files import hour_folder, video_name
from edgesdk.history.video import recording_check
from edgesdk.history.video.integrity import _judge, is_decodable

QUIET = {"h264": "threads=1", "hevc": "log-level=error:repeat-headers=1:ctu=16"}


def record(
    camera, number, options="", *, frames=30, change=lambda unit, is_key: unit, codec="h264"
):
    """Writes the file of that *number*, with each access unit as *change* returns it."""
    file = hour_folder(camera, time.time_ns()) / video_name(number)
    file.parent.mkdir(parents=True, exist_ok=True)
    noise = np.random.default_rng(0).integers(0, 255, (256, 160, 3), np.uint8)
    library = {"h264": "x264", "hevc": "x265"}[codec]
    coder = av.CodecContext.create(f"lib{library}", "w")
    coder.width, coder.height, coder.pix_fmt = 160, 256, "yuv420p"
    coder.time_base = Fraction(1, 10)
    coder.options = {
        "tune": "zerolatency",
        f"{library}-params": f"keyint=10:{QUIET[codec]}:{options}",
    }
    with av.open(str(file), "w", options={"use_editlist": "0"}) as video:
        stream = video.add_mux_stream(codec, width=160, height=256)
        for index in range(frames):
            frame = av.VideoFrame.from_ndarray(np.roll(noise, index, 1)).reformat(format="yuv420p")
            frame.pts = index
            for packet in coder.encode(frame):
                if not (unit := change(bytes(packet), packet.is_keyframe)):
                    continue
                changed = av.Packet(unit)
                changed.pts = changed.dts = index
                changed.time_base = coder.time_base
                changed.is_keyframe = packet.is_keyframe
                changed.stream = stream
                video.mux(changed)


def without_last_slice(unit, is_key):
    return unit[: list(re.finditer(b"\0\0\1", unit))[-1].start()]


@pytest.mark.parametrize(
    ("options", "frames"), [("", 30), ("", 1), ("slices=4", 30), ("intra-refresh=1", 30)]
)
@pytest.mark.parametrize("codec", ["h264", "hevc"])
def test_ordinary_video_is_decodable(tmp_path, options, frames, codec):
    assert is_decodable(tmp_path) is None
    record(tmp_path, 0, options, frames=frames, codec=codec)
    assert is_decodable(tmp_path)
    (next(tmp_path.glob("*/*")) / video_name(1)).touch()  # a file that has only just begun
    assert is_decodable(tmp_path)


@pytest.mark.parametrize("codec", ["h264", "hevc"])
def test_frames_that_lack_a_slice_are_not_decodable(tmp_path, codec):
    record(tmp_path, 0, "slices=4", change=without_last_slice, codec=codec)
    assert is_decodable(tmp_path) is False


def test_one_lost_slice_in_the_first_keyframe_is_no_fault(tmp_path):
    changes = iter([without_last_slice])

    def change(unit, is_key):
        return next(changes, lambda unit, is_key: unit)(unit, is_key)

    record(tmp_path, 0, "slices=4", change=change, codec="hevc")
    assert is_decodable(tmp_path)


def test_a_first_intra_refresh_that_is_incomplete_is_not_judged(tmp_path):
    numbers = iter(range(99))

    def from_second_refresh(unit, is_key):
        return unit if next(numbers) >= 10 else b""

    record(tmp_path, 0, "intra-refresh=1", frames=14, change=from_second_refresh)
    assert is_decodable(tmp_path) is None


@pytest.mark.parametrize(("zero_rows", "verdict"), [(8, "intact"), (64, "incomplete")])
def test_the_padding_of_an_aligned_buffer_is_no_missing_slice(zero_rows, verdict):
    frame = av.VideoFrame.from_ndarray(np.full((1088 * 3 // 2, 1920), 128, np.uint8), "yuv420p")
    for plane in frame.planes[1:]:
        np.frombuffer(plane, np.uint8)[-plane.line_size * zero_rows // 2 :] = 0
    assert _judge(frame, "hevc") == verdict


@pytest.mark.slow
def test_the_problem_begins_with_the_second_failure_and_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(recording_check, "_FAILING_INTERVAL_S", 0.0)
    frames = iter(range(1, 99))

    def status(camera):
        return CameraStatus(state=CameraState.STREAMING, recorded=next(frames))

    mock_node = SimpleNamespace(
        spec=SimpleNamespace(cameras=["door"]),
        pipeline_manager=SimpleNamespace(status=status),
        inference=SimpleNamespace(history=SimpleNamespace(record=lambda camera: str(tmp_path))),
    )
    record(tmp_path, 0, "slices=4", change=without_last_slice)
    with closing(recording_check.RecordingCheck(mock_node)) as service:
        service.check()
        assert not service.problems()
        service.check()
        assert [(one.kind, one.subject) for one in service.problems()] == [("unrecorded", "door")]
        record(tmp_path, 1)
        service.check()
        assert not service.problems()
