"""Rotated and squeezed cameras look the same live, in recordings and in clips."""

from __future__ import annotations

import time
from contextlib import closing
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import pytest

from edgesdk.capture import parse_source
from edgesdk.capture.frames import SPARE_BYTES, DecodedFrame, row_bytes
from edgesdk.capture.readers.recordings import VIDEO_FOLDER
from edgesdk.capture.recording.recorder import Recorder
from edgesdk.capture.worker import open_reader
from edgesdk.config import CameraConfig, NodeConfig
from edgesdk.errors import CaptureError, UsageError
from edgesdk.history.store.archive import Archive
from edgesdk.history.video.clips import find_segments, segment_of_clip, write_clip
from edgesdk.history.video.frames import pixels_of
from edgesdk.runtime.node_spec import _source_of

ALL_TIME = 0, 1 << 62


def scene(width: int, height: int) -> Any:
    """Returns a dark image whose upper left quarter is bright."""
    image = np.full((height, width, 3), 40, np.uint8)
    image[: height // 2, : width // 2] = 220
    return image


def write_video(folder: Path, codec: str = "libx264", size: Any = (64, 48), **stated: int) -> Path:
    with av.open(str(folder / "in.mp4"), "w") as video:
        stream = video.add_stream(codec, 10, {"preset": "ultrafast"}, width=size[0], height=size[1])
        stream.codec_context.pix_fmt = "yuvj420p" if codec == "mjpeg" else "yuv420p"
        stream.codec_context.sample_aspect_ratio = Fraction(stated.get("pixel_aspect", 0))
        stream.set_display_rotation(-stated.get("clockwise", 0))
        for _ in range(2):
            video.mux(stream.encode(av.VideoFrame.from_ndarray(scene(*size))))
        video.mux(stream.encode())
    return folder / "in.mp4"


def bgr(frame: DecodedFrame) -> Any:
    stride = row_bytes(frame.width)
    slot = np.empty(frame.height * stride + SPARE_BYTES, np.uint8)
    frame.write(slot, stride)
    return slot[:-SPARE_BYTES].reshape(frame.height, -1, 3)[:, : frame.width]


def read(uri: object) -> list[Any]:
    with closing(open_reader(parse_source(str(uri)), time.sleep)) as reader:
        return [bgr(frame) for frame in reader]


def record(root: Path, uri: str, incarnation: int = 1) -> None:
    source = parse_source(uri)
    recorder = Recorder(root / VIDEO_FOLDER, geometry=source.geometry)
    with closing(recorder), closing(open_reader(source, time.sleep, recorder)) as reader:
        for number, frame in enumerate(reader):
            capture_ns = time.monotonic_ns() + (2 * incarnation + number) * 10**8
            properties = frame.properties(capture_ns, 10, planar=False)
            recorder.note(frame.recorded, number, incarnation, properties, 0)


def stored_frames(root: Path) -> list[Any]:
    """Returns the first recorded frame as the web UI and reprocessing get it."""
    rows = Archive(root).frame_rows(VIDEO_FOLDER, *ALL_TIME)
    rows["decode"] = True
    rows.tofile(root / "selection")
    return [pixels_of(root / VIDEO_FOLDER, rows[0]), read(f"recording:{root}/selection")[0]]


def assert_shows(image: Any, expected: Any) -> None:
    assert image.shape == expected.shape
    assert cv2.absdiff(image, expected).mean() < 8


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "stated", "options", "width", "turns"),
    [
        ("libx264", {}, "rotate=90&aspect=2:1", 96, 1),
        ("libx264", {"pixel_aspect": 1}, "edge.aspect=2:1", 96, 0),
        ("libx264", {"pixel_aspect": 2}, "aspect=square", 64, 0),
        ("libx264", {"clockwise": 90}, "rotate=90", 64, 2),
        ("mjpeg", {}, "rotate=270&aspect=2:1", 96, 3),
    ],
)
def test_every_view_has_the_geometry(
    tmp_path: Path, codec: str, stated: Any, options: str, width: int, turns: int
) -> None:
    uri = f"{write_video(tmp_path, codec, **stated)}?{options}"
    record(tmp_path, uri)

    segments = find_segments(Archive(tmp_path), VIDEO_FOLDER, *ALL_TIME)
    plain, boxes, joined = (tmp_path / f"{name}.mp4" for name in ("plain", "boxes", "joined"))
    facts = write_clip(segments, plain)
    write_clip(segments, boxes, overlay=lambda *_: {})
    write_clip([segment_of_clip(plain, facts.marks)], joined)
    assert bool(facts.reencoded) == (codec == "mjpeg")

    for image in stored_frames(tmp_path) + [read(v)[0] for v in (uri, plain, boxes, joined)]:
        assert_shows(image, np.rot90(scene(width, 48), -turns))


def test_a_clip_across_a_change_has_each_part_as_it_was_analysed(tmp_path: Path) -> None:
    video = write_video(tmp_path)
    record(tmp_path, str(video))
    record(tmp_path, f"{video}?rotate=180", incarnation=2)

    write_clip(find_segments(Archive(tmp_path), VIDEO_FOLDER, *ALL_TIME), tmp_path / "clip.mp4")
    first, *_, last = read(tmp_path / "clip.mp4")
    assert_shows(first, scene(64, 48))
    assert_shows(last, np.rot90(scene(64, 48), 2))


@pytest.mark.parametrize(("aspect", "width"), [("auto", 1920), ("stated", 960)])
def test_only_recordings_with_a_tag_are_widened(tmp_path: Path, aspect: str, width: int) -> None:
    record(tmp_path, f"{write_video(tmp_path, size=(960, 1080))}?aspect={aspect}")
    assert [image.shape[1] for image in stored_frames(tmp_path)] == [width, width]


@pytest.mark.parametrize(
    ("uri", "stream", "width"),
    [
        ("rtsp://nvr/1", (944, 1080, 0), 1920),
        ("night.mp4", (960, 1088, 0), 1920),
        ("night.mp4", (960, 1080, 1), 960),
        ("rtsp://nvr/1", (1080, 1920, 0), 1080),
        ("rtsp://nvr/1?edge.aspect=square", (960, 1080, 0), 960),
        ("http://nvr/1?edge.aspect=4%3A3", (960, 1080, 2), 1440),
        ("photo.JPG", (960, 1080, 0), 960),
        ("client:door?rotate=90", (960, 1080, 0), 960),
    ],
)
def test_which_frames_are_widened(uri: str, stream: Any, width: int) -> None:
    assert parse_source(uri).geometry.scaled_width(*stream) == width


@pytest.mark.parametrize(("options", "rotate"), [("", 90), ("?edge.rotate=0", 0)])
def test_a_substream_inherits_the_options_that_it_lacks(options: str, rotate: int) -> None:
    uri = "rtsp://nvr/1?edge.rotate=90&edge.aspect=4:3"
    camera = CameraConfig(uri=uri, substream=f"rtsp://nvr/2{options}")
    assert _source_of("door", camera, NodeConfig()).substream.geometry == (rotate, "4:3")


@pytest.mark.parametrize(
    ("uri", "message"),
    [
        ("rtsp://nvr/1?edge.rotate=45", "90, 180 or 270"),
        ("a.mp4?aspect=16:0", "such as 16:9"),
        ("a.mp4?aspect=99:1", "such as 16:9"),
        ("gst:videotestsrc?rotate=90", "videoflip"),
        ("ring:door?rotate=90", "unknown option"),
    ],
)
def test_invalid_options_are_refused(uri: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        parse_source(uri)


def test_the_pixel_limit_applies_to_the_scaled_frame(tmp_path: Path) -> None:
    with pytest.raises(CaptureError, match="384x48 frame is over the limit"):
        read(f"{write_video(tmp_path)}?aspect=8:1&max_pixels=10000")
