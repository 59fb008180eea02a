"""Files through a worker, a ring and a reader."""

from __future__ import annotations

import shutil
import struct
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from fractions import Fraction
from pathlib import Path

import av
import numpy as np
import pytest

from edgesdk.capture.readers.synthetic import read_index, scene
from edgesdk.capture.status import CameraState
from edgesdk.capture.worker import open_reader
from edgesdk.core.ring import ColourRange, ColourSpace, Frame, PixelFormat, RingReader
from edgesdk.errors import CaptureError
from tests.waiting import wait_for

from .conftest import Cameras, decode, local_worker, pictures

FRAMES = 40


def index_of(frame: Frame) -> int:
    return read_index(frame.pixels())


@pytest.mark.slow
@pytest.mark.newest
@pytest.mark.parametrize(
    ("kind", "low", "high"),
    [("h264", 1, 51), ("raw264", 1, 51), ("h265", -1, -1), ("raw265", -1, -1), ("mjpeg", 1, 255)],
)
def test_every_frame_of_a_file_arrives_once_in_order_with_its_properties(
    kind: str, low: int, high: int, videos: dict[str, Path], cameras: Cameras
) -> None:
    before = time.time_ns(), time.monotonic_ns()
    name = cameras.add(f"{videos[kind]}?pace=fast")
    seen = cameras.read(name, visit=lambda f: (index_of(f), f.properties, f.pixels().shape))
    assert [index for index, *_ in seen] == list(range(FRAMES))
    status = cameras.wait_state(name, "ended")
    assert (status.reason, status.failed, status.frames) == ("end of file", False, FRAMES)
    every = [properties for _, properties, _ in seen]
    assert low <= min(p.qp for p in every) <= max(p.qp for p in every) <= high
    assert np.allclose(np.diff([p.capture_mono_ns for p in every]), 40e6, atol=1e6)
    (_, first, shape) = seen[0]
    assert (first.height, first.width, 3) == shape == (240, 320, 3)
    assert (first.format, first.colour_space) == (PixelFormat.BGR, ColourSpace.BT601)
    full = ColourRange.FULL if kind == "mjpeg" else ColourRange.LIMITED
    assert (first.colour_range, first.frame_rate) == (full, 25.0)
    age = first.capture_mono_ns - before[1]
    assert before[1] <= first.capture_mono_ns <= time.monotonic_ns()
    assert abs((first.capture_utc_ns - before[0]) - age) < 1e9


@pytest.mark.slow
def test_a_slow_reader_loses_nothing_of_a_fast_file(
    videos: dict[str, Path], cameras: Cameras
) -> None:
    name = cameras.add(f"{videos['h264']}?pace=fast", slots=3)

    def slowly(frame: Frame) -> int:
        threading.Event().wait(0.02)
        return frame.sequence

    assert cameras.read(name, visit=slowly) == list(range(1, FRAMES + 1))


def test_a_fast_file_is_some_frames_ahead_of_its_reader(
    videos: dict[str, Path], cameras: Cameras
) -> None:
    name = cameras.add(f"{videos['h264']}?pace=fast", slots=12)
    cameras.wait(name, lambda status: status.state is CameraState.STREAMING)
    with RingReader(name) as reader:
        assert reader.wait(10)
        assert [frame.sequence for frame in reader.take()] == [1]
        cameras.supervisor.acknowledge(name, 1)
        wait_for(lambda: reader.sequence == 4, "the worker to go on")
        assert [frame.sequence for frame in reader.take()] == [2, 3, 4]


@pytest.mark.slow
def test_a_file_plays_at_its_own_rate(videos: dict[str, Path], cameras: Cameras) -> None:
    name = cameras.add(str(videos["h264"]))
    seen = cameras.read(
        name,
        visit=lambda frame: (frame.sequence, frame.properties.capture_mono_ns, time.monotonic_ns()),
    )
    first, last = seen[0], seen[-1]
    took = (last[2] - first[2]) / 1e9
    expected = (last[0] - first[0]) / 25
    assert took >= expected - 0.1
    # The first frame waited for its reader.
    steps = np.diff([captured for _, captured, _ in seen[1:]])
    assert np.allclose(steps[np.diff([n for n, _, _ in seen[1:]]) == 1], 40e6, atol=1e6)


@pytest.mark.slow
def test_a_looped_file_goes_on_in_one_incarnation_and_forwards_in_time(
    videos: dict[str, Path], cameras: Cameras
) -> None:
    name = cameras.add(f"{videos['h264']}?pace=fast&loop=1")
    seen = cameras.read(
        name, count=3 * FRAMES, visit=lambda f: (index_of(f), f.epoch, f.properties.capture_mono_ns)
    )
    assert [index for index, _, _ in seen] == list(range(FRAMES)) * 3
    assert {epoch for _, epoch, _ in seen} == {1}
    assert np.allclose(np.diff([at for _, _, at in seen]), 40e6, atol=1e6)


def test_a_looped_file_that_begins_at_one_hour_has_no_pause_between_rounds(
    cameras: Cameras, tmp_path: Path
) -> None:
    with av.open(str(tmp_path / "late.ts"), "w") as container:
        stream = container.add_stream("libx264", rate=25, width=64, height=64)
        for number in range(10):
            frame = av.VideoFrame.from_ndarray(np.zeros((64, 64, 3), np.uint8), "bgr24")
            frame.pts = 25 * 3600 + number
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    name = cameras.add(f"{tmp_path / 'late.ts'}?pace=fast&loop=1")
    seen = cameras.read(name, count=30, visit=lambda f: f.properties.capture_mono_ns)
    assert np.allclose(np.diff(seen), 40e6, atol=1e6)


def test_a_raw_stream_has_the_configured_rate(videos: dict[str, Path], cameras: Cameras) -> None:
    name = cameras.add(f"{videos['raw264']}?pace=fast&fps=10")
    seen = cameras.read(
        name, visit=lambda f: (f.properties.capture_mono_ns, f.properties.frame_rate)
    )
    assert np.allclose(np.diff([at for at, _ in seen]), 100e6, atol=1e6)
    assert {rate for _, rate in seen} == {10.0}


def test_a_coarser_encoding_has_a_higher_quantisation_parameter(
    make_video: Callable[..., Path], tmp_path: Path
) -> None:
    means = []
    for crf in ("18", "38"):
        path = make_video(tmp_path / f"{crf}.mp4", "libx264", frames=10, options={"crf": crf})
        means.append(np.mean([picture.qp for picture in pictures(f"{path}?pace=fast", 10)]))
    assert means[1] > means[0] + 8


def test_the_pixels_of_the_scene_survive_coding_and_conversion(videos: dict[str, Path]) -> None:
    image = decode(str(videos["h264"]))[0][5]
    drawn = np.empty((240, 320, 3), np.uint8)
    scene(1, 320, 240).draw(5, drawn)
    assert np.median(np.abs(image.astype(int) - drawn)) <= 3


@pytest.mark.slow
def test_a_stream_that_changes_its_size_goes_on_without_losing_a_frame(
    cameras: Cameras, make_video: Callable[..., Path], tmp_path: Path
) -> None:
    small = make_video(tmp_path / "small.264", "libx264", form="h264", frames=12)
    large = make_video(
        tmp_path / "large.264", "libx264", form="h264", frames=12, width=640, height=480
    )
    both = tmp_path / "both.264"
    both.write_bytes(small.read_bytes() + large.read_bytes() + small.read_bytes())
    name = cameras.add(f"{both}?pace=fast")
    seen = cameras.read(name, visit=lambda f: (f.pixels().shape[:2], index_of(f), f.sequence))
    assert [index for _, index, _ in seen] == [*range(12), *range(12), *range(12)]
    assert [shape for shape, _, _ in seen] == [(240, 320)] * 12 + [(480, 640)] * 12 + [
        (240, 320)
    ] * 12
    assert [sequence for _, _, sequence in seen] == list(range(1, 37))


def test_a_truncated_file_yields_its_frames_and_reports_the_damage(
    videos: dict[str, Path], cameras: Cameras, tmp_path: Path
) -> None:
    data = videos["mjpeg"].read_bytes()
    cut = tmp_path / "cut.avi"
    cut.write_bytes(data[: len(data) // 2])
    name = cameras.add(f"{cut}?pace=fast")
    seen = cameras.read(name, visit=index_of)
    assert 5 < len(seen) < FRAMES
    assert seen == list(range(len(seen)))
    status = cameras.wait_state(name, "ended")
    assert f"truncated: decoded {len(seen)} of {FRAMES}" in (status.reason or "")


def test_damage_in_the_middle_is_counted_and_passed_over(
    videos: dict[str, Path], cameras: Cameras, tmp_path: Path
) -> None:
    data = bytearray(videos["raw264"].read_bytes())
    random = np.random.default_rng(3)
    data[len(data) // 3 : len(data) // 2] = random.bytes(len(data) // 2 - len(data) // 3)
    path = tmp_path / "damaged.264"
    path.write_bytes(data)
    name = cameras.add(f"{path}?pace=fast")
    assert len(cameras.read(name)) >= 5
    assert cameras.wait_state(name, "ended").failed is False


@pytest.mark.parametrize(
    ("name", "content", "said"),
    [
        (
            "garbage.mp4",
            np.random.default_rng(0).bytes(200_000),
            "FFmpeg cannot read|no video|no frame",
        ),
        ("garbage.264", np.random.default_rng(0).bytes(200_000), "FFmpeg cannot read|no frame"),
        ("text.mp4", b"This is no video.\n" * 50, "FFmpeg cannot read|no video|no frame"),
        ("empty.mp4", b"", "FFmpeg cannot read|no frame"),
        (
            "list.m3u8",
            b"#EXTM3U\n#EXTINF:1,\nhttp://127.0.0.1:9/x.ts\n",
            "FFmpeg cannot read|no video|:",
        ),
    ],
)
def test_a_file_that_is_no_video_is_refused_with_a_reason(
    name: str, content: bytes, said: str, tmp_path: Path
) -> None:
    path = tmp_path / name
    path.write_bytes(content)
    with pytest.raises(CaptureError, match=said) as caught:
        decode(str(path))
    assert str(path) in str(caught.value)


def test_a_video_without_its_index_ends_with_a_reason(
    videos: dict[str, Path], cameras: Cameras, tmp_path: Path
) -> None:
    path = tmp_path / "half.mp4"
    path.write_bytes(videos["h264"].read_bytes()[:3000])
    status = cameras.wait_state(cameras.add(str(path)), "ended")
    assert (status.failed, status.restarts) == (True, 0)
    assert "damaged" in (status.reason or "")
    with pytest.raises(CaptureError, match="No such file"):
        decode(str(tmp_path / "none.mp4"))


@pytest.mark.parametrize("form", ["h264", "mp4"])
def test_an_image_bomb_is_refused_before_it_is_decoded(
    form: str, make_video: Callable[..., Path], tmp_path: Path
) -> None:
    path = make_video(
        tmp_path / ("bomb.264" if form == "h264" else "bomb.mp4"),
        "libx264",
        form=form,
        width=1024,
        height=768,
        frames=2,
    )
    with pytest.raises(CaptureError, match="1024x768 frame is over the limit of 500000"):
        decode(f"{path}?max_pixels=500000")


@pytest.mark.slow
def test_a_frame_that_becomes_oversized_in_mid_stream_is_not_decoded(
    cameras: Cameras, make_video: Callable[..., Path], tmp_path: Path
) -> None:
    small = make_video(tmp_path / "small.264", "libx264", form="h264", frames=12)
    large = make_video(
        tmp_path / "large.264", "libx264", form="h264", frames=12, width=1024, height=768
    )
    path = tmp_path / "both.264"
    path.write_bytes(small.read_bytes() + large.read_bytes())
    name = cameras.add(f"{path}?pace=fast&max_pixels=500000")
    shapes = cameras.read(name, visit=lambda frame: frame.pixels().shape[:2])
    assert set(shapes) == {(240, 320)}
    assert cameras.wait_state(name, "ended").damaged > 0


@pytest.mark.parametrize("file", ["what?.mp4", "12:30.mp4", "concat:a b%20c.mp4", "über.mp4"])
def test_a_file_may_have_any_name(file: str, videos: dict[str, Path], tmp_path: Path) -> None:
    shutil.copy(videos["h264"], tmp_path / file)
    assert len(pictures(f"{tmp_path / file}?pace=fast", 100)) == FRAMES


def test_no_frame_is_missed_at_the_start_of_a_file_whose_reader_is_late(
    videos: dict[str, Path],
) -> None:
    """The reader comes after 0.5 s of simulated time, for which the ring has too few slots."""
    reader_delay_s = 0.5
    elapsed_s = 0.0
    indices = []

    def mock_wait(sequence: int, timeout: float) -> None:
        nonlocal elapsed_s
        elapsed_s += min(timeout, reader_delay_s)

    with ExitStack() as stack:
        config, control, publisher = stack.enter_context(local_worker(str(videos["h264"])))
        control.sleep = lambda seconds: None
        control.wait_acknowledged = mock_wait
        ring = None
        for decoded in stack.enter_context(closing(open_reader(config.source, control.sleep))):
            publisher.publish(decoded)
            elapsed_s += 1 / decoded.frame_rate
            if elapsed_s < reader_delay_s:
                continue

            ring = ring or stack.enter_context(RingReader(config.ring))
            while frames := ring.take(1):
                indices.append(index_of(frames[0]))
                frames[0].release()
    assert indices == list(range(FRAMES))


@pytest.mark.slow
def test_samples_are_counted_from_the_first_frame_whatever_the_source_waited_for(
    videos: dict[str, Path], cameras: Cameras
) -> None:
    name = cameras.add(str(videos["h264"]))
    cameras.wait_state(name, "streaming")
    threading.Event().wait(0.15)

    def age(frame: Frame) -> tuple[int, int]:
        told = cameras.supervisor.status(name).origin_ns
        return frame.sequence - 1, frame.properties.capture_mono_ns - told

    seen = cameras.read(name, count=12, visit=age)
    # While its order to go on is on its way, a frame may be measured by the older origin.
    for index, age_ns in seen[3:]:
        assert age_ns == pytest.approx(index * 40e6, abs=1e6)


X264_EACH_TENTH = {"tune": "zerolatency", "g": "10", "sc_threshold": "0"}
X265_EACH_TENTH = {"x265-params": "log-level=none:keyint=10:min-keyint=10:scenecut=0:bframes=0"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "options", "cut", "left"),
    [
        ("libx264", X264_EACH_TENTH, 14, 0.5),
        ("libx264", X264_EACH_TENTH, 14, 0),  # not one byte of it came
        ("libx265", X265_EACH_TENTH, 14, 0.5),
        ("libx265", X265_EACH_TENTH, 10, 0.5),  # a key frame itself
        ("libvpx-vp9", {"g": "10", "deadline": "realtime", "lag-in-frames": "0"}, 14, 0.5),
        ("mpeg4", {"g": "10", "qmin": "2", "qmax": "4"}, 14, 0.5),
        ("mjpeg", {}, 14, 0.5),
    ],
)
def test_a_damaged_frame_and_its_dependants_are_dropped_and_counted(
    codec: str,
    options: dict[str, str],
    cut: int,
    left: float,
    make_video: Callable[..., Path],
    tmp_path: Path,
) -> None:
    whole = make_video(tmp_path / "whole.mkv", codec, options=options, frames=30)
    path = with_a_cut_packet(whole, cut, left)
    images, reader = decode(str(path))
    until = 15 if codec == "mjpeg" else 20
    assert [read_index(image) for image in images] == [*range(cut), *range(until, 30)]
    assert reader.damaged == until - cut - (not left)
    assert "damaged frames were skipped" in reader.note


def with_a_cut_packet(whole: Path, cut: int, left: float, fill: bytes = b"") -> Path:
    path = whole.parent / "cut.mkv"
    with av.open(str(whole)) as source, av.open(str(path), "w") as target:
        stream = target.add_stream_from_template(source.streams.video[0])
        for number, packet in enumerate(source.demux(video=0)):
            data = bytes(packet)
            kept = int(len(data) * left) if number == cut else len(data)
            data = data[:kept] + fill * (len(data) - kept)
            if not data:
                continue
            copy = av.Packet(data)
            copy.pts, copy.dts, copy.time_base = packet.pts, packet.dts, packet.time_base
            copy.is_keyframe, copy.stream = packet.is_keyframe, stream
            target.mux(copy)
    return path


def test_earlier_displayed_frames_that_depend_on_a_damaged_one_are_dropped(
    make_video: Callable[..., Path], tmp_path: Path
) -> None:
    options = {"x264-params": "keyint=20:scenecut=0:bframes=3:b-adapt=0:cabac=0"}
    whole = make_video(tmp_path / "whole.mkv", "libx264", options=options, frames=30)
    # As long as it was, so that it is decoded. It is picture 8, which 5 to 7 need.
    images, _ = decode(str(with_a_cut_packet(whole, 5, 0.5, fill=b"\x01")))
    shown = [read_index(image) for image in images]
    assert [index for index in shown if index > 4] == list(range(20, 30))


@pytest.mark.slow
def test_damage_in_a_looped_file_adds_up(
    make_video: Callable[..., Path], cameras: Cameras, tmp_path: Path
) -> None:
    whole = make_video(tmp_path / "whole.mkv", "mjpeg", options={}, frames=10)
    name = cameras.add(f"{with_a_cut_packet(whole, 4, 0.5)}?pace=fast&loop=1")
    cameras.read(name, count=27)
    wait_for(lambda: cameras.supervisor.status(name).damaged >= 3)


def turn_clockwise(path: Path) -> None:
    """Sets the display matrix of an MP4 file."""
    data = bytearray(path.read_bytes())
    matrix = data.index(b"tkhd") + 44
    data[matrix : matrix + 36] = struct.pack(">9i", 0, 1 << 16, 0, -1 << 16, 0, 0, 0, 0, 1 << 30)
    path.write_bytes(data)


def test_a_video_on_its_side_is_turned(make_video: Callable[..., Path], tmp_path: Path) -> None:
    path = make_video(tmp_path / "phone.mp4", "libx264", width=320, height=192, frames=3)
    upright = decode(str(path))[0][0]
    turn_clockwise(path)
    turned = decode(str(path))[0][0]
    assert turned.shape == (320, 192, 3)
    assert np.median(np.abs(turned.astype(int) - np.rot90(upright, -1))) <= 2


@pytest.mark.slow
@pytest.mark.parametrize("form", ["mp4", "mpegts"])
def test_a_recording_whose_time_jumps_by_an_hour_plays_on(
    form: str, cameras: Cameras, tmp_path: Path
) -> None:
    path = tmp_path / f"jump.{form}"
    with av.open(str(path), "w", format=form) as container:
        stream = container.add_stream("libx264", rate=25, options={"bf": "0", "g": "5"})
        stream.codec_context.width = 320
        stream.codec_context.height = 240
        stream.codec_context.pix_fmt = "yuv420p"
        stream.codec_context.time_base = stream.time_base = Fraction(1, 1000)
        for index in range(20):
            frame = av.VideoFrame(320, 240, "yuv420p")
            frame.time_base = Fraction(1, 1000)
            frame.pts = index * 40 + (3600_000 if index >= 10 else 0)
            container.mux(stream.encode(frame))
        container.mux(stream.encode(None))
    name = cameras.add(str(path))
    times = cameras.read(name, visit=lambda frame: frame.properties.capture_mono_ns)
    assert len(times) == 20
    assert max(np.diff(times)) < 1800e9
    assert "timestamps jumped" in (cameras.wait_state(name, "ended").reason or "")


def test_a_trimmed_video_is_not_reported_as_damaged(
    videos: dict[str, Path], tmp_path: Path
) -> None:
    path = tmp_path / "shortened.mp4"
    with av.open(str(videos["h264"])) as whole, av.open(str(path), "w") as container:
        stream = container.add_stream_from_template(whole.streams.video[0])
        for packet in whole.demux(video=0):
            if packet.size and packet.pts is not None and packet.time_base is not None:
                # What lies before zero is kept, and not shown.
                packet.pts -= round(0.4 / packet.time_base)
                packet.dts -= round(0.4 / packet.time_base)
                packet.stream = stream
                container.mux(packet)
    images, reader = decode(str(path))
    assert [read_index(image) for image in images] == list(range(10, FRAMES))
    assert reader.note is None
