"""A file that is read at full speed gives the same frames, and decodes only the needed ones."""

import shutil
import subprocess
from fractions import Fraction
from itertools import islice

import av
import pytest

from edgesdk.capture import parse_source
from edgesdk.capture.readers.ffmpeg import FFmpegReader
from edgesdk.errors import CaptureError
from tests.capture.test_deferred import FRAMES, GOP, STREAMS, bgr


def read(path, wanted, foreseen=None):
    """Returns each frame's time, key flag and *wanted* pixels, the note, and the decoded count."""
    frames = []

    def foresee(upcoming, fps):
        return [foreseen(len(frames) + index) for index in range(len(upcoming))]

    source = parse_source(f"file:{path}?pace=fast")
    reader = FFmpegReader(source, foresee=foresee if foreseen else None)
    decoded = 0
    for frame in reader:
        decoded += frame.load is None
        pixels = wanted(len(frames)) and bgr(frame.loaded()).tobytes()
        frames.append((frame.media_ns, frame.key, pixels))
    reader.close()
    return frames, reader.note, decoded


def every_fifth(index):
    return index % 5 == 0


@pytest.fixture(params=STREAMS)
def video(request, make_video, tmp_path):
    name, codec, options = STREAMS[request.param]
    path = make_video(tmp_path / name, codec, width=96, height=64, frames=FRAMES, options=options)
    return path, "raw" not in request.param and "open" not in request.param


def test_sampled_frames_equal_those_of_full_decoding(video):
    path, has_closed_gops = video
    *result, decoded = read(path, every_fifth, every_fifth)
    assert result == list(read(path, every_fifth)[:2])
    if has_closed_gops:  # the first and the last GOP are decoded in full
        assert decoded == 2 * GOP + (FRAMES - 2 * GOP) // 5


def test_a_frame_that_was_not_foreseen_is_decoded_on_request(video):
    def wanted(index):
        return index % 7 in (2, 6)

    assert read(video[0], wanted, every_fifth)[:2] == read(video[0], wanted)[:2]


@pytest.mark.parametrize("video", ["h264", "h264 B-frames", "h265"], indirect=True)
@pytest.mark.parametrize("fault", ["lost", "cut short"])
@pytest.mark.parametrize("position", [2 * GOP, 2 * GOP + 1, 3 * GOP + 4])
def test_threads_let_no_further_damage_through(video, fault, position, tmp_path):
    damaged = tmp_path / "damaged.ts"
    with av.open(str(video[0])) as source, av.open(str(damaged), "w") as target:
        stream = target.add_stream_from_template(source.streams.video[0])
        for index, packet in enumerate(source.demux(video=0)):
            if index == position and fault == "cut short":
                packet.update(bytes(packet)[: packet.size // 2].ljust(packet.size, b"\xff"))
            if packet.size and (index != position or fault != "lost"):
                packet.stream = stream
                target.mux(packet)

    def always(index):
        return True

    frames, expected = (
        {time: pixels for time, _, pixels in read(damaged, always, foreseen)[0]}
        for foreseen in (always, None)
    )
    assert frames.keys() >= expected.keys()
    # One decoder also drops an intact frame of the previous GOP that it had still held.
    intact = {pixels for *_, pixels in read(video[0], always)[0]}
    assert {frames[time] for time in frames.keys() - expected.keys()} <= intact


@pytest.mark.parametrize("video", ["h264 B-frames"], indirect=True)
@pytest.mark.parametrize(
    "options",
    ["-metadata:s:v rotate=90 b.mp4", "-colorspace bt709 b.mkv", "-bsf:v h264_mp4toannexb b.avi"],
)
def test_what_the_container_states_holds_for_all_frames(video, options, tmp_path):
    if shutil.which("ffmpeg") is None:
        pytest.skip("needs ffmpeg")
    command = ["ffmpeg", "-v", "error", "-i", video[0], "-c", "copy", *options.split()]
    subprocess.run(command, cwd=tmp_path, check=True)
    path = tmp_path / command[-1]
    assert read(path, every_fifth, every_fifth)[:2] == read(path, every_fifth)[:2]


def test_a_change_of_size_reaches_the_last_gop(make_video, tmp_path):
    _, codec, options = STREAMS["h264"]
    path = tmp_path / "joined.mkv"
    with av.open(str(path), "w") as target:
        for part, width in enumerate((96, 128)):
            file = make_video(
                tmp_path / "a.mp4", codec, width=width, height=64, frames=FRAMES, options=options
            )
            with av.open(str(file)) as source:
                video = source.streams.video[0]
                stream = target.streams[0] if part else target.add_stream_from_template(video)
                for index, packet in enumerate(p for p in source.demux(video) if p.size):
                    sets = parameter_sets(video.codec_context.extradata) if index == 0 else b""
                    copy = av.Packet(sets + bytes(packet))
                    copy.stream, copy.time_base = stream, Fraction(1, 25)
                    copy.pts = copy.dts = part * FRAMES + index
                    copy.is_keyframe = packet.is_keyframe
                    target.mux(copy)
    frames, note, _ = read(path, every_fifth, every_fifth)
    assert (frames, note) == read(path, every_fifth)[:2]
    assert (len(frames), note) == (2 * FRAMES, None)


def parameter_sets(avcc):
    """Returns the one SPS and the one PPS of a decoder configuration, as units of a packet."""
    sps_end = 8 + int.from_bytes(avcc[6:8], "big")
    pps_end = sps_end + 3 + int.from_bytes(avcc[sps_end + 1 : sps_end + 3], "big")
    return b"\0\0" + avcc[6:sps_end] + b"\0\0" + avcc[sps_end + 1 : pps_end]


def test_packets_before_an_error_of_the_demuxer_are_not_lost(video):
    def failing(packets):
        yield from islice(packets, 2 * GOP + 5)
        raise av.error.InvalidDataError(1, "damaged")

    reader = FFmpegReader(
        parse_source(str(video[0])), foresee=lambda frames, _: [True] * len(frames)
    )
    packets = reader._packets_from_start()
    reader._packets_from_start = lambda: failing(packets)
    frames = []
    with pytest.raises(CaptureError):
        frames.extend(frame.media_ns for frame in reader)
    reader.close()
    assert len(frames) > 2 * GOP
