"""Frames that are decoded on request equal those of full decoding, and I420 equals BGR."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import av
import numpy as np
import pytest

from edgesdk.capture import parse_source
from edgesdk.capture.colours.conversion import FrameConverter
from edgesdk.capture.frames import SPARE_BYTES, DecodedFrame, luma_row_bytes, row_bytes
from edgesdk.capture.readers.decoder import VideoDecoder
from edgesdk.capture.readers.ffmpeg import FFmpegReader
from edgesdk.core.yuv import YuvImage

FRAMES, GOP = 60, 10
_X264 = f"keyint={GOP}:min-keyint={GOP}:scenecut=0"
_X265 = f"{_X264}:log-level=none"
STREAMS = {
    "h264": ("a.mp4", "libx264", {"x264-params": f"{_X264}:bframes=0"}),
    "h264 raw": ("a.h264", "libx264", {"x264-params": f"{_X264}:bframes=0"}),
    "h264 B-frames": ("a.mp4", "libx264", {"x264-params": f"{_X264}:b-adapt=0"}),
    "h264 open GOP": ("a.mp4", "libx264", {"x264-params": f"{_X264}:b-adapt=0:open-gop=1"}),
    "h265": ("a.mp4", "libx265", {"x265-params": f"{_X265}:bframes=0"}),
    "h265 open GOP": ("a.mp4", "libx265", {"x265-params": f"{_X265}:b-adapt=0"}),
}


def bgr(picture: DecodedFrame) -> Any:
    stride = row_bytes(picture.width)
    slot = np.zeros(picture.height * stride + SPARE_BYTES, np.uint8)
    picture.write(slot, stride)
    rows = slot[:-SPARE_BYTES].reshape(picture.height, stride)
    return rows[:, : 3 * picture.width].reshape(picture.height, -1, 3)


def read(path: Path, wanted: Callable[[int], bool], *, defer: bool) -> list[tuple[Any, ...]]:
    """Returns each frame's time, keyframe flag and, if *wanted*, pixels."""
    reader = FFmpegReader(parse_source(str(path)), defer=lambda: defer)
    found = []
    for index, picture in enumerate(reader):
        loaded = picture.load() if picture.load and wanted(index) else picture
        assert loaded is not None
        found.append((picture.media_ns, picture.key, wanted(index) and bgr(loaded).tobytes()))
    reader.close()
    assert (reader.damaged, reader.note) == (0, None)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("stream", STREAMS)
def test_deferred_frames_have_the_same_times_and_pixels(
    stream: str, make_video: Callable[..., Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, codec, options = STREAMS[stream]
    path = make_video(tmp_path / name, codec, width=96, height=64, frames=FRAMES, options=options)
    every = read(path, lambda _: True, defer=False)
    assert len(every) == FRAMES
    decoded, decode = [], VideoDecoder.decode
    monkeypatch.setattr(VideoDecoder, "decode", lambda *a: decoded.append(1) or decode(*a))
    keys = {index for index, (_, key, _) in enumerate(every) if key}
    for others in ((), *((index,) for index in range(GOP + 5, 4 * GOP + 2)), range(25, 45)):
        wanted = keys | set(others)
        expected = [(at, key, i in wanted and pixels) for i, (at, key, pixels) in enumerate(every)]
        decoded.clear()
        assert read(path, wanted.__contains__, defer=True) == expected, others
        if (
            not others
        ):  # at most two GOPs at the start, the last one, the keyframes, and the end of the stream
            assert len(decoded) <= 3 * GOP + len(keys) + 1


def i420(picture: DecodedFrame) -> YuvImage:
    assert picture.write_i420 is not None
    stride = luma_row_bytes(picture.width)
    slot = np.zeros(picture.height * stride * 3 // 2 + SPARE_BYTES, np.uint8)
    picture.write_i420(slot, stride)
    colours = {"colour_space": picture.colour_space, "colour_range": picture.colour_range}
    return YuvImage.from_buffer(slot, picture.width, picture.height, stride, **colours)


def gradient(width: int, height: int, form: str) -> av.VideoFrame:
    y, x = np.mgrid[:height, :width]
    pixels = np.stack([x * 255 // width, y * 255 // height, 255 - x * 255 // width], 2)
    return av.VideoFrame.from_ndarray(pixels.astype(np.uint8), "bgr24").reformat(format=form)


@pytest.mark.parametrize("form", ["yuv420p", "yuvj420p", "nv12", "yuv420p10le", "p010le"])
@pytest.mark.parametrize(("space", "full"), [(1, 1), (1, 2), (5, 1), (5, 2), (9, 1)])
@pytest.mark.parametrize(
    ("aspect", "turn"), [(1.0, ""), (1.5, ""), (1.0, "transpose=clock"), (1.0, "hflip,vflip")]
)
def test_i420_shows_the_same_image_as_bgr(
    form: str, space: int, full: int, aspect: float, turn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    frame = gradient(202, 150, form)
    frame.colorspace, frame.color_range = space, full
    monkeypatch.setattr("edgesdk.capture.colours.conversion._side_data", lambda _: (turn, -1))
    picture = FrameConverter().wrap(frame, aspect=aspect)
    difference = np.abs(i420(picture).to_bgr().astype(int) - bgr(picture))
    assert difference.mean() < 2
    assert difference.max() <= 8


@pytest.mark.parametrize(
    ("width", "height", "form"),
    [(201, 150, "yuv420p"), (200, 151, "yuv420p"), (200, 150, "yuv422p"), (200, 150, "rgb24")],
)
def test_frames_that_i420_cannot_hold_stay_bgr(width: int, height: int, form: str) -> None:
    assert FrameConverter().wrap(gradient(width, height, form)).write_i420 is None
