"""Cameras that deliver pixels are encoded into the same store as network cameras."""

from __future__ import annotations

import errno
import secrets
import sys
import threading
import time
from dataclasses import replace

import av
import cv2
import msgspec
import numpy as np
import pytest

import edgesdk as edge
from edgesdk.capture import parse_source
from edgesdk.capture.frames import SPARE_BYTES, row_bytes
from edgesdk.capture.readers.recordings import RecordingReader
from edgesdk.capture.readers.ring_images import image_of
from edgesdk.capture.recording import encoders, raw_recorder
from edgesdk.capture.recording.raw_recorder import RawRecorder
from edgesdk.capture.recording.stored_geometry import recorded_geometry, recorded_rotation
from edgesdk.capture.recording.writer import RecordingWriter
from edgesdk.config import parse_config
from edgesdk.core.ring import (
    ColourRange,
    ColourSpace,
    FrameProperties,
    PixelFormat,
    RingReader,
    RingWriter,
)
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import UsageError
from edgesdk.history.node_history import LiveHistory, open_history
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.marks import MARK_FILE, FolderMark
from edgesdk.history.video.clips import find_segments, write_clip
from edgesdk.history.video.frames import pixels_of
from edgesdk.runtime import Node
from tests.capture.conftest import own_fork_server  # noqa: F401
from tests.capture.test_devices import gstreamer  # noqa: F401
from tests.history.conftest import NEVER, walkers
from tests.history.stored import HOUR, SECOND
from tests.history.test_history import ask, without_times
from tests.history.test_reload import APP, configured
from tests.leaks import assert_leaves_nothing
from tests.waiting import PATIENCE, wait_for, wait_for_analysis

START_NS = 1_700_000_000 * SECOND
STEP_NS = SECOND // 5
ORANGE = 30, 120, 220
GREY = np.full((48, 64), 100, np.uint8)


@pytest.fixture
def ring():
    return f"raw-{secrets.token_hex(6)}"


@pytest.fixture
def recorder(tmp_path):
    recorder = RawRecorder(tmp_path / "door")
    yield recorder
    recorder.stop(PATIENCE)


def properties_of(number, **changes):
    mono_ns = HOUR + number * STEP_NS
    utc_ns = START_NS + number * STEP_NS
    return replace(FrameProperties(64, 48, PixelFormat.GRAY, 64, mono_ns, utc_ns), **changes)


def rows_in(root):
    return Archive(root).frame_rows("door", 0, NEVER)


def clip_of(root):
    return write_clip(find_segments(Archive(root), "door", 0, NEVER), root / "clip.mp4")


def frame_data(pixel_format, width, height, stride):
    """Returns a frame of one colour, with zeros beyond the ends of its rows."""

    def plane(pixel, columns, rows, row_size):
        return (bytes(pixel) * columns).ljust(row_size, b"\0") * rows

    chroma_size = (width + 1) // 2, (height + 1) // 2
    luma = plane([140], width, height, stride)
    u = plane([80], *chroma_size, stride // 2)
    v = plane([190], *chroma_size, stride // 2)
    return {
        "BGR": plane(ORANGE, width, height, stride),
        "RGB": plane(ORANGE[::-1], width, height, stride),
        "GRAY": luma,
        "NV12": luma + plane([80, 190], *chroma_size, stride),
        "NV21": luma + plane([190, 80], *chroma_size, stride),
        "YUYV": plane([140, 80, 140, 190], chroma_size[0], height, stride),
        "I420": luma + u + v,
        "JPEG": cv2.imencode(".jpg", np.full((height, width, 3), ORANGE, np.uint8))[1].tobytes(),
    }[pixel_format.name]


def reprocessed_images(root):
    rows = rows_in(root)
    rows["decode"] = True
    rows.tofile(root / "selection")
    (root / "video").symlink_to(root / "door")
    for frame in RecordingReader(parse_source(f"recording:{root}/selection")):
        stride = row_bytes(frame.width)
        slot = np.zeros(frame.height * stride + SPARE_BYTES, np.uint8)
        frame.write(slot, stride)
        yield np.ndarray((frame.height, frame.width, 3), np.uint8, slot, 0, (stride, 3, 1))


@pytest.mark.parametrize("has_x264", [True, False])
@pytest.mark.parametrize("pixel_format", list(PixelFormat), ids=lambda value: value.name)
def test_every_format_keeps_its_colours_and_its_changing_sizes(
    recorder, ring, tmp_path, monkeypatch, pixel_format, has_x264
):
    if not has_x264:
        monkeypatch.setattr(av, "codecs_available", av.codecs_available - {"libx264"})
    variants = [
        (64, 48, ColourSpace.BT709, ColourRange.LIMITED),
        (64, 48, ColourSpace.BT709, ColourRange.FULL),
        (63, 47, ColourSpace.BT2020, ColourRange.LIMITED),
        (1, 1, ColourSpace.BT601, ColourRange.FULL),
        (17, 720, ColourSpace.UNKNOWN, ColourRange.UNKNOWN),
    ]
    expected_images = []
    with RingWriter(ring, slot_bytes=1 << 19) as writer, RingReader(ring) as reader:
        for number, (width, height, *colours) in enumerate(variants, 1):
            times = number * STEP_NS, START_NS + number * STEP_NS
            properties = FrameProperties(width, height, pixel_format, 200, *times, *colours)
            data = frame_data(pixel_format, width, height, 200)
            writer.publish(np.frombuffer(data, np.uint8), properties)
            image = image_of(reader.take(1)[0], 1 << 20)
            recorder.add(image, 1, number, properties)
            colour = 140 if pixel_format is PixelFormat.GRAY else ORANGE
            colour = image.to_bgr() if isinstance(image, YuvImage) else colour
            expected_images.append(np.full((height, width, 3), colour, int))
    recorder.stop(PATIENCE)

    single_images = [pixels_of(tmp_path / "door", row) for row in rows_in(tmp_path)]
    for images in (single_images, reprocessed_images(tmp_path)):
        for image, expected in zip(images, expected_images, strict=True):
            assert image.shape == expected.shape
            assert np.abs(image - expected).max() <= 5
    assert not has_x264 or clip_of(tmp_path).damaged == []


@pytest.mark.parametrize("codec", ["h264", "mjpeg"])
def test_a_still_scene_has_a_frame_per_second_and_no_gap(recorder, tmp_path, monkeypatch, codec):
    monkeypatch.setattr(raw_recorder, "_OVERDUE_S", PATIENCE)
    if codec == "mjpeg":
        monkeypatch.setattr(av, "codecs_available", av.codecs_available - {"libx264"})
    for number in range(225):
        recorder.add(GREY, 1, number, properties_of(number), is_still=number > 10)
    recorder.stop(PATIENCE)

    rows = rows_in(tmp_path)
    assert rows["sequence"].tolist() == [*range(10), *range(10, 225, 5)]
    assert np.diff(rows["utc_ns"][rows["key"]]).max() <= 4 * SECOND
    assert len(set(rows["file_ms"])) == 3
    clip = clip_of(tmp_path)
    assert (clip.codec, clip.reencoded, clip.gaps, round(clip.seconds)) == (codec, "", 0, 45)
    with av.open(str(tmp_path / "clip.mp4")) as video:
        assert len(list(video.decode(video=0))) == len(rows)


def test_frames_are_found_at_their_times_when_clocks_jump(recorder, tmp_path):
    offsets_ns = [(0, 0), (0, 5 * HOUR), (0, -5 * HOUR), (HOUR, 0), (-HOUR, 0)]
    times_ns = []
    for number in range(10):
        mono_offset_ns, utc_offset_ns = offsets_ns[number // 2]
        times_ns.append(START_NS + number * STEP_NS + utc_offset_ns)
        properties = properties_of(
            number, capture_mono_ns=2 * HOUR + mono_offset_ns, capture_utc_ns=times_ns[-1]
        )
        recorder.add(GREY + 10 * number, 1, number, properties)

    wait_for(lambda: len(rows_in(tmp_path)) == 10, skip_s=3)  # the last frame needs no successor
    for number, utc_ns in enumerate(times_ns):
        [row] = Archive(tmp_path).frame_rows("door", utc_ns, utc_ns + 1)
        assert pixels_of(tmp_path / "door", row).mean() == pytest.approx(100 + 10 * number, abs=4)


def test_a_stuck_encoder_blocks_nobody_and_its_drops_are_counted(recorder, tmp_path, monkeypatch):
    may_continue = threading.Event()
    monkeypatch.setattr(
        encoders, "open_encoder", lambda image: may_continue.wait() and encoders.H264Encoder(image)
    )
    for number in range(100):
        recorder.add(GREY, 1, number, properties_of(number))
    may_continue.set()
    recorder.stop(PATIENCE)
    assert recorder.status()["unrecorded"] == 100 - len(rows_in(tmp_path)) >= 35


@pytest.mark.parametrize("problem", ["No space left", "PyAV"])
def test_a_failure_is_reported_and_recording_resumes(recorder, tmp_path, monkeypatch, problem):
    def mock_full_disk(*_):
        raise OSError(errno.ENOSPC, problem)

    with monkeypatch.context() as patch:
        patch.setattr(RecordingWriter, "_append_video", mock_full_disk)
        if problem == "PyAV":
            patch.setitem(sys.modules, "av", None)
            patch.delitem(sys.modules, encoders.__name__)
        for number in range(5):
            recorder.add(GREY, 1, number, properties_of(number))
        wait_for(lambda: recorder.status().get("unrecorded") == 5, skip_s=3)
        assert problem in recorder.status()["disk_error"]

    recorder.add(GREY, 1, 30, properties_of(30))
    recorder.stop(PATIENCE)
    assert rows_in(tmp_path)["sequence"].tolist() == [30]
    assert recorder.status() == {"recorded": 1, "unrecorded": 5, "unwritten": 0, "disk_error": None}


def test_a_recorder_leaves_nothing_behind(tmp_path):
    def life_cycle():
        recorder = RawRecorder(tmp_path / "door")
        recorder.add(GREY, 1, 1, properties_of(1))
        recorder.stop(PATIENCE)

    assert_leaves_nothing(life_cycle)


@pytest.mark.slow
def test_reprocessing_a_ring_equals_the_live_run_across_a_restart(cards, ring, tmp_path):
    @edge.app(deadline="60s")
    def slower(camera):
        return {"all": camera.sample(fps=1.5).gate().detect(cards.cells).track().count()}

    root = tmp_path / "past"
    apps = [walkers(cards.cells, 0.5), slower]
    live = []
    history = LiveHistory(root, {"door": NEVER}, NEVER, 0)
    mono_ns = time.monotonic_ns() + HOUR  # on another clock, so that deadlines count from arrival
    utc_ns = time.time_ns() - HOUR
    with Node(apps, {"door": f"ring:{ring}"}, on_result=live.append, history=history) as node:
        feed = wait_for(lambda: node.pipeline_manager.feeds.get("door"))
        for numbers in (range(20), range(20, 220)):
            writer = RingWriter(ring, slot_bytes=1 << 17, slots=3)
            for number in numbers:
                image = np.zeros((319, 321), np.uint8)
                left = 6 * min(number, 30)
                image[80:160, left : left + 80] = 255 if number < 40 else 0
                times = mono_ns + number * SECOND // 10, utc_ns + number * SECOND // 10
                writer.publish(image, FrameProperties(321, 319, PixelFormat.GRAY, 321, *times))
                wait_for_analysis(node, feed, number + 1)
            writer.close(unlink=bool(numbers.start))

    rows = rows_in(root)
    assert len(set(rows["incarnation"])) == 2
    assert len(rows) < 90
    for app in apps:
        past, inferred = ask(root, app)
        assert past
        assert inferred == {}
        own_results = [result for result in live if result["app"] == app.name]
        assert without_times(past) == without_times(own_results)


def record_across_reloads(folder, uri, publish=lambda: None):
    """Adds ``keep``, removes the application, and then removes ``keep``."""
    root = folder / "h"

    def has_recorded(incarnations):
        publish()
        return len(set(rows_in(root)["incarnation"])) == incarnations

    config = configured(folder, uri, door="")
    with Node(config=config, standing=True, history=open_history(config)) as node:
        for number, app in enumerate([APP, "", APP], 1):
            node.apply(configured(folder, uri, app=app, door="1d"))
            wait_for(lambda number=number: has_recorded(number))
            assert node.snapshot().cameras["door"].unrecorded == 0
        node.apply(config)
        wait_for(lambda: all(thread.name != "encoding" for thread in threading.enumerate()))
    return [pixels_of(root / "door", row) for row in rows_in(root)]


@pytest.mark.slow
def test_a_ring_is_recorded_with_and_without_an_application(ring, tmp_path):
    untimed = properties_of(0, capture_mono_ns=0, capture_utc_ns=0)
    with RingWriter(ring, slot_bytes=GREY.size, slots=16) as writer:
        images = record_across_reloads(
            tmp_path, f"ring:{ring}", lambda: writer.publish(GREY, untimed)
        )
    assert np.allclose(images, 100, atol=4)


@pytest.mark.slow
@pytest.mark.usefixtures("gstreamer", "own_fork_server")
def test_a_pipeline_is_recorded_with_and_without_an_application(tmp_path):
    uri = "gst:videotestsrc pattern=red is-live=true ! video/x-raw,width=66,height=48"
    assert np.allclose(record_across_reloads(tmp_path, uri), (0, 0, 255), atol=6)


# A mock of a V4L2 device. Like a driver, it delivers raw YUYV frames at their rate, and never ends.
MOCK_V4L2 = """
import time
from pathlib import Path

import av

FPS = 20
MODE = {"video_size": "64x48", "pixel_format": "yuyv422", "framerate": str(FPS)}

class Device:
    pending = b""

    def read(self, size):
        if not self.pending:
            time.sleep(1 / FPS)
            self.pending = Path(__file__).with_name("frame.yuyv").read_bytes()
        data = self.pending[:size]
        self.pending = self.pending[size:]
        return data

def open_mock(*arguments, original=av.open, **options):
    if options.get("format") == "v4l2":
        return original(Device(), format="rawvideo", options=MODE)
    return original(*arguments, **options)

av.open = open_mock
"""


@pytest.fixture
def mock_v4l2(monkeypatch, tmp_path):
    frame = av.VideoFrame.from_ndarray(np.full((48, 64, 3), ORANGE, np.uint8), "bgr24")
    (tmp_path / "frame.yuyv").write_bytes(frame.to_ndarray(format="yuyv422").tobytes())
    (tmp_path / "sitecustomize.py").write_text(MOCK_V4L2)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")


@pytest.mark.slow
@pytest.mark.usefixtures("mock_v4l2", "own_fork_server")
def test_a_raw_device_is_recorded_with_and_without_an_application(tmp_path):
    images = record_across_reloads(tmp_path, "v4l2:/dev/null?rotate=180")
    assert np.allclose(images, ORANGE, atol=12)  # after two conversions to YUV and back
    with av.open(str(min(tmp_path.rglob("*.mp4")))) as video:
        assert (recorded_rotation(video), recorded_geometry(video).rotate) == (180, 0)


def test_a_camera_that_cannot_be_recorded_gets_no_advice_to_set_keep(tmp_path):
    text = 'history.path = "h"\ncameras.door = { uri = "synthetic:", keep = "1d" }'
    warnings = edge.check_node(parse_config(text, directory=tmp_path)).warnings
    assert "camera door has keep, but its video cannot be recorded" in warnings[0]

    (tmp_path / "door/2026-12-17/15").mkdir(parents=True)
    mark = FolderMark(owner="node", camera="door", folder="door", keep_ns=HOUR)
    (tmp_path / "door" / MARK_FILE).write_bytes(msgspec.json.encode(mark))
    with pytest.raises(UsageError, match="synthetic scenes cannot be"):
        clip_of(tmp_path)
