"""Clips follow real time whatever the camera's clock does, and keep the camera's colours."""

from __future__ import annotations

import shutil

import av
import numpy as np
import pytest

from edgesdk.capture.colours.conversion import FrameConverter
from edgesdk.capture.recording.files import FRAME_ROW
from edgesdk.history.operation_body import OperationBody
from edgesdk.history.store.archive import Archive
from edgesdk.history.video.clip_encoder import ClipEncoder
from edgesdk.history.video.clips import find_segments, write_clip
from edgesdk.history.video.frame_times import FrameTimes
from edgesdk.history.video.playback import ClipStore
from tests.history.scenes import box_at, record, store_tracks
from tests.history.stored import SECOND
from tests.history.video.test_export import START, export, played


def stalled(first, last):
    """Returns arrival times of a network that delivers nothing between two seconds."""

    def arrival(utc_ns):
        is_held = (utc_ns >= START + first * SECOND) & (utc_ns < START + last * SECOND)
        return np.where(
            is_held, START + last * SECOND - (START + last * SECOND - utc_ns) // 50, utc_ns
        )

    return arrival


CAMERAS = {
    "slow clock": {"stamped_fps": 25},
    "fast clock": {"stamped_fps": 5},
    "stall": {"arrival": stalled(3, 6)},
    "stall across files": {"arrival": stalled(11, 14)},
    "stall between files": {"arrival": stalled(12, 15)},
    "slow clock and stall": {"stamped_fps": 25, "arrival": stalled(3, 5)},
}


@pytest.fixture(scope="module", params=CAMERAS.values(), ids=CAMERAS)
def recorded(tmp_path_factory, request):
    """A history with 24 s of video in two files, and a result for every frame."""
    folder = tmp_path_factory.mktemp("recorded")
    for second in (0, 12):
        record(folder / "door", START + second * SECOND, 12, **request.param)
    times = Archive(folder).frame_rows("door", START, START + 24 * SECOND)["utc_ns"]
    store_tracks(folder / "door", [(utc_ns, {1: "car"}) for utc_ns in times.tolist()])
    return folder


@pytest.fixture
def root(recorded, tmp_path):
    return shutil.copytree(recorded, tmp_path, dirs_exist_ok=True)


@pytest.mark.slow
@pytest.mark.parametrize("boxes", [False, True])
def test_a_clip_plays_evenly_at_real_speed(root, boxes):
    summary, _ = export(root, 0, 24, boxes=boxes)
    assert "(24 s" in summary
    assert "gap" not in summary
    assert played(root / "clip.mp4")[1] == pytest.approx(np.arange(240) / 10, abs=0.02)


@pytest.mark.slow
def test_marks_give_each_frame_its_capture_time(root):
    archive = Archive(root)
    segments = find_segments(archive, "door", START + 1_500_000_000, START + 24 * SECOND)
    marks = np.array(write_clip(segments, root / "clip.mp4").marks)
    seconds = np.array(played(root / "clip.mp4")[1])
    starts, captured_ms = marks[np.searchsorted(marks[:, 0], seconds + 0.01) - 1].T
    indexed_ms = archive.frame_rows("door", START + SECOND, START + 24 * SECOND)["utc_ns"] / 1e6
    assert np.abs(captured_ms + (seconds - starts) * 1000 - indexed_ms).max() < 50


@pytest.mark.slow
def test_playback_has_every_frame_once(root):
    store = ClipStore(Archive(root))
    at_ms = START / 1e6
    seconds = 0.0
    while clip := store.playback(OperationBody(camera="door", at=at_ms, seek=not seconds)):
        at_ms = clip.next_ms
        seconds += clip.seconds
    assert seconds == pytest.approx(24, abs=0.15)


@pytest.mark.parametrize("stamped_fps", [5, 25])
def test_boxes_are_drawn_on_the_object(tmp_path, stamped_fps):
    record(tmp_path / "door", START, 6, stamped_fps=stamped_fps)
    times = [START + number * 10**8 for number in range(60)]
    store_tracks(tmp_path / "door", [(utc_ns, {1: "car"}) for utc_ns in times])
    export(tmp_path, 0, 6, boxes=True)
    with av.open(str(tmp_path / "clip.mp4")) as video:
        rows = [frame.to_ndarray(format="bgr24")[60].astype(int) for frame in video.decode(video=0)]
    edges = [np.argmax(np.ptp(row, axis=1) > 50) for row in rows]
    assert edges == pytest.approx([box_at(utc_ns)[0] for utc_ns in times], abs=3)


@pytest.mark.parametrize("set_by_s", [0, 3600, -3600])
def test_a_change_of_rate_is_followed_and_one_of_the_system_clock_is_not(set_by_s):
    real_us = np.cumsum([66_667] * 150 + [200_000] * 60)
    rows = np.zeros(len(real_us), FRAME_ROW)
    rows["file_us"], rows["mono_ns"] = np.arange(len(rows)) * 66_667, real_us * 1000
    rows["utc_ns"] = START + rows["mono_ns"] + (real_us > 5e6) * set_by_s * SECOND
    times = FrameTimes(rows)
    shown_us = [times.shown_us(file_us) - START // 1000 for file_us in rows["file_us"].tolist()]
    assert shown_us == pytest.approx(real_us, abs=1000)


@pytest.mark.parametrize("boxes", [False, True])
@pytest.mark.parametrize("preview", [0, 320])
@pytest.mark.parametrize(
    ("height", "pixel_format", "matrix", "tag"),
    [
        (720, "yuv420p", "ITU709", 1),
        (720, "yuv420p", "ITU709", 2),
        (720, "yuvj420p", "ITU601", 5),
        (360, "yuv420p", "ITU709", 1),
        (360, "yuv420p", "ITU601", 2),
        (360, "yuvj420p", "ITU601", 5),
    ],
    ids=["HD", "HD without a tag", "HD MJPEG", "small BT.709", "small", "small MJPEG"],
)
def test_an_encoded_clip_has_the_cameras_colours(
    tmp_path, height, pixel_format, matrix, tag, preview, boxes
):
    colour, size = (40, 180, 30), (height * 16 // 9, height)
    levels = "JPEG" if pixel_format == "yuvj420p" else "MPEG"
    frame = av.VideoFrame.from_ndarray(np.full((*size[::-1], 3), colour, np.uint8), "bgr24")
    frame = frame.reformat(format=pixel_format, dst_colorspace=matrix, dst_color_range=levels)
    frame.colorspace = tag
    with av.open(str(tmp_path / "clip.mp4"), "w") as output:
        overlay = (lambda start, end: {}) if boxes else None
        encoder = ClipEncoder(output, size, 100_000, overlay, preview=preview)
        encoder.begin(size, 0, 1)
        encoder.add(frame, 0, 0)
        encoder.close()
    with av.open(str(tmp_path / "clip.mp4")) as video:
        decoded = next(video.decode(video=0))
    assert decoded.colorspace == (1 if decoded.height >= 720 else 6)
    converter = FrameConverter(accurate=True)
    original, encoded = (converter.pixels(image)[50, 50].tolist() for image in (frame, decoded))
    assert encoded == pytest.approx(original, abs=3)
