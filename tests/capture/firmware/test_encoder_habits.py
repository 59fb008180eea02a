"""Slices, trailing parameter sets, intra refresh and a wrong codec, from real encoders."""

import contextlib
import itertools
import os
import re
import time
from fractions import Fraction
from functools import cache

import av
import numpy as np
import pytest
from msgspec.structs import replace

from edgesdk.capture import parse_source
from edgesdk.capture.firmware.frame_joiner import FrameJoiner
from edgesdk.capture.readers.ffmpeg import FFmpegReader
from edgesdk.capture.recording import recorder
from edgesdk.capture.recording.files import FRAME_ROW
from edgesdk.capture.recording.intra_refresh import KeyframeFinder
from edgesdk.capture.worker import open_reader
from edgesdk.core.packets import EncodedFrame, PacketWriter
from edgesdk.errors import CaptureError
from edgesdk.history.video.clips import VideoSegment, write_clip
from edgesdk.history.video.frame_times import FrameTimes
from edgesdk.history.video.frames import pixels_in
from tests.capture import rtsp_camera
from tests.capture.firmware.encoded_video import FRAME_NS, split_sets

NAME = f"test.habits.{os.getpid()}"
PERIOD = 10
MAX_PIXELS = 1 << 20
REFRESH = "intra-refresh=1"
pytestmark = pytest.mark.parametrize("codec", ["h264", "hevc"])


class Drained(Exception):
    pass


@cache
def encode(codec, settings="slices=4"):
    """Returns 100 access units of a still texture with a moving square."""
    library = "x264" if codec == "h264" else "x265"
    encoder = av.CodecContext.create(f"lib{library}", "w")
    encoder.width, encoder.height, encoder.pix_fmt = 320, 256, "yuv420p"
    encoder.time_base = Fraction(1, 25)
    encoder.thread_count = 1
    settings = f"keyint={PERIOD}:scenecut=0:repeat-headers=1:{settings}"
    settings += ":log-level=0" * (codec == "hevc")
    encoder.options = {"preset": "ultrafast", "tune": "zerolatency", f"{library}-params": settings}

    scene = np.random.default_rng(0).integers(0, 90, (16, 20), np.uint8).repeat(16, 0).repeat(16, 1)
    units = []
    for number in range(100):
        image = np.dstack([scene] * 3)
        image[100:130, 2 * number : 2 * number + 30] = 250
        frame = av.VideoFrame.from_ndarray(image, "bgr24")
        frame.pts = number
        units += map(bytes, encoder.encode(frame))
    return units


def decode(codec, units):
    decoder = av.CodecContext.create(codec, "r")
    packets = [*map(av.Packet, units), None]
    return [frame.to_ndarray(format="bgr24") for p in packets for frame in decoder.decode(p)]


def play(file):
    with av.open(str(file)) as video:
        return [frame.to_ndarray(format="bgr24") for frame in video.decode(video=0)]


def is_close(image, original):
    return np.abs(image.astype(int) - original).mean() < 3


def nal_units(data):
    return [b"\0\0\0\1" + unit for unit in re.split(b"\0?\0\0\1", data)[1:]]


def record(folder, codec, calls, **options):
    """Publishes the buffers of each frame in *calls*. Returns the frames that the reader yields."""

    def end_at_first_wait(seconds):
        raise Drained

    start_ns = time.monotonic_ns()
    source = replace(parse_source(f"packets:{NAME}"), timeout=0.1)
    video = recorder.Recorder(folder / "door")
    frames = []
    with PacketWriter(NAME, codec) as writer:
        for number, buffers in enumerate(calls):
            for buffer in buffers:
                writer.publish(buffer, start_ns + number * FRAME_NS)
        with contextlib.suppress(Drained), contextlib.closing(video):
            reader = open_reader(source, end_at_first_wait, video, positions={NAME: 0}, **options)
            with contextlib.closing(reader):
                frames.extend(reader)
    return frames


def with_trailing_sets(codec, units):
    """Moves each frame's parameter sets to the end of the frame before."""
    sets, others = zip(*(split_sets(codec, unit) for unit in units), strict=True)
    return [frame + b"".join(later) for frame, later in zip(others, [*sets[1:], []], strict=True)]


def test_a_call_for_each_nal_unit_is_recorded_whole(tmp_path, codec):
    record(tmp_path, codec, map(nal_units, encode(codec)))
    [file] = tmp_path.rglob("*.mp4")
    assert np.array_equal(play(file), decode(codec, encode(codec)))


def test_trailing_parameter_sets_are_recorded(tmp_path, codec):
    record(tmp_path, codec, [[unit] for unit in with_trailing_sets(codec, encode(codec))])
    [file] = tmp_path.rglob("*.mp4")
    assert np.array_equal(play(file), decode(codec, encode(codec))[PERIOD:])


def test_the_reader_alone_moves_trailing_sets_as_for_a_writer_of_release_0_10(codec):
    joiner = FrameJoiner(MAX_PIXELS)
    frames = []
    for unit in with_trailing_sets(codec, encode(codec))[1:]:
        frames += joiner.add(EncodedFrame(unit, codec, 0, 0, False, False))
    units = [frame.data for frame in frames + joiner.flush()]
    assert np.array_equal(decode(codec, units), decode(codec, encode(codec))[PERIOD:])


def test_a_frame_that_lacks_its_last_slice_is_left_out(tmp_path, codec):
    calls = [nal_units(unit) for unit in encode(codec)[:5]]
    record(tmp_path, codec, [*calls[:4], calls[4][:-1]])
    assert len(play(next(tmp_path.rglob("*.mp4")))) == 4


@pytest.mark.parametrize("split", [nal_units, lambda unit: [unit]])
def test_a_wrong_codec_is_named_without_a_keyframe(tmp_path, codec, split):
    declared, actual = ("hevc", "H.264") if codec == "h264" else ("h264", "H.265")
    with pytest.raises(CaptureError, match=f"the video is {actual}, but the firmware declares"):
        record(tmp_path, declared, map(split, encode(codec)[1:5]))


@pytest.mark.parametrize("split", [nal_units, lambda unit: [unit]])
def test_intra_refresh_gives_whole_frames_after_a_late_start(tmp_path, codec, split):
    units = encode(codec, REFRESH)
    frames = record(tmp_path, codec, map(split, units[5:]), is_still=lambda: True)
    assert len(frames) >= 70
    assert all(frame.loaded() is not None for frame in frames[::-7])
    assert is_close(play(next(tmp_path.rglob("*.mp4")))[-1], decode(codec, units)[-1])


def test_intra_refresh_is_decoded_live_after_a_late_start(tmp_path, codec):
    frames = record(tmp_path, codec, [[unit] for unit in encode(codec, REFRESH)[5:]])
    assert len(frames) >= 69


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"is_still": lambda: False}], ids=["decoded", "buffered"])
def test_intra_refresh_is_recorded_over_rtsp(tmp_path, codec, options, monkeypatch):
    units = encode(codec, REFRESH)
    frames = [[unit[4:] for unit in nal_units(data)] for data in units[5:]]
    name = {"h264": "H264", "hevc": "H265"}[codec]
    description = f"v=0\r\nm=video 0 RTP/AVP 96\r\na=rtpmap:96 {name}/90000\r\n"
    monkeypatch.setattr(rtsp_camera, "encoded", lambda width: frames)
    monkeypatch.setattr(rtsp_camera, "_description", lambda stream: description)
    monkeypatch.setattr(rtsp_camera, "FPS", 50)

    video = recorder.Recorder(tmp_path / "door")
    with rtsp_camera.MockRtspCamera().serving() as url, contextlib.closing(video):
        reader = open_reader(parse_source(f"{url}/main"), time.sleep, video, **options)
        with contextlib.closing(reader):
            assert all(frame.loaded() for frame in itertools.islice(reader, 30))

    [file] = tmp_path.rglob("*.mp4")
    images = play(file)
    assert len(images) >= 30
    assert any(is_close(images[-1], original) for original in decode(codec, units))


def test_repeated_sets_are_no_keyframes_in_an_ordinary_stream(codec):
    units = encode(codec)
    sets = b"".join(split_sets(codec, units[0])[0])
    finder = KeyframeFinder(codec, MAX_PIXELS)
    for number, unit in enumerate(units):
        data = memoryview(sets * (number % 5 == 0) + unit)
        assert finder.read(data, number * FRAME_NS) == (number % PERIOD == 0, None)


@pytest.mark.parametrize("settings", ["keyint=200", "keyint=200:bframes=2:rc-lookahead=5"])
@pytest.mark.parametrize("first", [0, 5])
def test_repeated_sets_are_no_keyframes_in_a_long_gop(codec, settings, first):
    units = encode(codec, settings)
    sets = b"".join(split_sets(codec, units[0])[0])
    finder = KeyframeFinder(codec, MAX_PIXELS)
    for number, unit in list(enumerate(units))[first:]:
        data = memoryview(sets * (number % 5 == 0) + unit)
        assert finder.read(data, number * 10**9) == (number == 0, None)


def test_a_frame_of_one_call_does_not_wait_for_the_next(codec):
    joiner = FrameJoiner(MAX_PIXELS)
    packets = [EncodedFrame(unit, codec, 0, 0, False, False) for unit in encode(codec)[:4]]
    assert [len(joiner.add(packet)) for packet in packets] == [0, 2, 1, 1]


def test_a_file_that_begins_with_a_refresh_is_read_with_the_previous(tmp_path, codec, monkeypatch):
    def must_end(self, file, packet, arrival_ns):
        return packet.is_keyframe and self._last_decoding_us > 48 * FRAME_NS // 1000

    monkeypatch.setattr(recorder.Recorder, "_must_end", must_end)
    units = encode(codec, REFRESH)
    record(tmp_path, codec, [[unit] for unit in units[5:]], is_still=lambda: True)
    _, file = sorted(tmp_path.rglob("*.mp4"))
    with av.open(str(file)) as video:
        packets = [packet for packet in video.demux(video=0) if packet.size]
        times_us = [round(packet.pts * packet.time_base * 10**6) for packet in packets]
    originals = decode(codec, units)[-len(times_us) :]

    rows = np.zeros(len(times_us), FRAME_ROW)
    rows["file_us"] = times_us
    rows["utc_ns"] = rows["mono_ns"] = rows["file_us"] * 1000 + 10**18
    for index in (0, 3, 12, 25):
        time_us = times_us[index]
        assert is_close(pixels_in(file, time_us), originals[index])

        source = parse_source(str(file))
        reader = FFmpegReader(source, is_recording=True, start_ns=time_us * 1000)
        with contextlib.closing(reader):
            assert set(times_us[index:]) <= {round(frame.media_ns / 1000) for frame in reader}

        segment = VideoSegment(
            file, FrameTimes(rows), time_us, time_us + 40_000, 40_000, (320, 256)
        )
        for codecs in ([codec], []):
            write_clip([segment], tmp_path / "clip.mov", codecs=codecs)
            assert is_close(play(tmp_path / "clip.mov")[-1], originals[index])
