"""The packets that firmware publishes become a playable recording, whatever happens to them."""

import contextlib
import os
import random
import time

import av
import pytest
from msgspec.structs import replace

from edgesdk.capture import parse_source
from edgesdk.capture.firmware.packet_times import PacketTimes
from edgesdk.capture.recording.recorder import Recorder
from edgesdk.capture.worker import open_reader
from edgesdk.core.packets import PacketReader, PacketWriter
from edgesdk.errors import CaptureError, RingInvalid
from tests.capture.firmware.encoded_video import FRAME_NS, GOP, encode, number_of, split_sets

NAME = f"test.packets.{os.getpid()}"
ALL_FRAMES = list(range(4 * GOP))


class Drained(Exception):
    pass


def publish(writer, units, start_ns):
    for data, number in units:
        writer.publish(data, start_ns + number * FRAME_NS)


def record(folder, positions=None):
    """Records what has been published, and returns the frames that the reader has yielded."""

    def end_at_first_wait(seconds):
        raise Drained

    recorder = Recorder(folder / "door")
    source = replace(parse_source(f"packets:{NAME}"), timeout=0.1)
    frames = []
    with contextlib.suppress(Drained), contextlib.closing(recorder):
        reader = open_reader(
            source,
            end_at_first_wait,
            recorder,
            is_still=lambda: True,
            positions=positions or {NAME: 0},
        )
        with contextlib.closing(reader):
            frames.extend(reader)
    return frames


def play(folder):
    """Returns the number, the time in its file and the width of each recorded frame."""
    frames = []
    for file in sorted(folder.rglob("*.mp4")):
        with av.open(str(file)) as video:
            for frame in video.decode(video=0):
                frames.append((number_of(frame), frame.time, frame.width))
    return frames


def numbers_in(folder):
    return [number for number, _, _ in play(folder)]


@pytest.mark.parametrize(("codec", "b_frames"), [("h264", 0), ("h264", 3), ("hevc", 2)])
def test_every_frame_is_recorded_with_its_capture_time(tmp_path, codec, b_frames):
    start_ns = time.monotonic_ns()
    with PacketWriter(NAME, codec) as writer:
        publish(writer, encode(codec, b_frames), start_ns)
        frames = record(tmp_path)

    numbers, times_s, _ = zip(*play(tmp_path), strict=True)
    assert list(numbers) == ALL_FRAMES
    assert [round((time_s - times_s[0]) * 1e9 / FRAME_NS, 3) for time_s in times_s] == ALL_FRAMES
    assert len(frames) >= len(ALL_FRAMES) - b_frames
    for number, frame in enumerate(frames):
        assert frame.taken_ns == start_ns + number * FRAME_NS


@pytest.mark.parametrize("codec", ["h264", "hevc"])
def test_a_late_reader_gets_parameter_sets_that_came_once_and_apart(tmp_path, codec):
    units = [(split_sets(codec, data)[1], number) for data, number in encode(codec)]
    start_ns = time.monotonic_ns()
    with PacketWriter(NAME, codec) as writer:
        for parameter_set in split_sets(codec, encode(codec)[0][0])[0]:
            writer.publish(parameter_set)
        publish(writer, units[:3], start_ns)
        positions = {NAME: time.monotonic_ns()}
        publish(writer, units[3:], start_ns)
        record(tmp_path, positions)
    assert numbers_in(tmp_path) == ALL_FRAMES[GOP:]


def test_a_restart_at_another_resolution_begins_a_file(tmp_path):
    start_ns = time.monotonic_ns()
    first_writer = PacketWriter(NAME, "h264")
    publish(first_writer, encode()[:15], start_ns)
    first_writer.close(unlink=False)
    with PacketWriter(NAME, "h264") as writer:
        publish(writer, encode(size=(256, 128))[15:], start_ns)
        record(tmp_path)

    expected = [(number, 128) for number in range(15)] + [(number, 256) for number in range(20, 40)]
    assert [(number, width) for number, _, width in play(tmp_path)] == expected


def test_a_refused_packet_costs_the_video_up_to_the_next_keyframe(tmp_path):
    start_ns = time.monotonic_ns()
    with PacketWriter(NAME, "h264") as writer:
        publish(writer, encode()[:13], start_ns)
        with pytest.raises(RingInvalid, match="Annex B"):
            writer.publish(b"\0\0\0\x09 a length instead of a start code")
        publish(writer, encode()[14:], start_ns)
        record(tmp_path)
    assert numbers_in(tmp_path) == ALL_FRAMES[:13] + ALL_FRAMES[20:]


def test_a_keyframe_is_wanted_until_one_is_published():
    with PacketWriter(NAME, "h264") as writer, PacketReader(NAME) as reader:
        publish(writer, encode()[1:5], 0)
        assert reader.take() is None
        assert writer.is_keyframe_wanted

        publish(writer, encode()[GOP:], 0)
        assert not writer.is_keyframe_wanted
        assert reader.take().is_keyframe


@pytest.mark.parametrize("seed", range(6))
def test_damaged_packets_cost_only_a_part_of_the_video(tmp_path, seed):
    codec = ("h264", "hevc")[seed % 2]
    chance = random.Random(seed)
    start_ns = time.monotonic_ns()
    with PacketWriter(NAME, codec) as writer:
        for data, number in encode(codec)[: 2 * GOP]:
            damaged = bytearray(data)
            damaged[chance.randrange(min(40, len(data)))] = chance.randrange(256)
            with contextlib.suppress(RingInvalid):
                publish(writer, [(damaged, number)], start_ns)
        publish(writer, encode(codec)[2 * GOP :], start_ns)
        with contextlib.suppress(CaptureError):  # a worker then connects again
            record(tmp_path)

    last_file = max(tmp_path.rglob("*.mp4"))
    numbers = []
    with av.open(str(last_file)) as video:
        for packet in video.demux(video=0):
            with contextlib.suppress(av.InvalidDataError):
                numbers += [number_of(frame) for frame in packet.decode()]
    assert numbers[-2 * GOP :] == ALL_FRAMES[2 * GOP :]


@pytest.mark.parametrize("codec", ["h264", "hevc"])
def test_random_bytes_do_not_replace_parameter_sets_that_came_once(codec):
    chance = random.Random(1)
    sets, keyframe = split_sets(codec, encode(codec)[0][0])
    with PacketWriter(NAME, codec) as writer:
        writer.publish(b"".join(sets))
        for _ in range(500):
            writer.publish(b"\0\0\1" + chance.randbytes(chance.randrange(1, 1500)))
        with PacketReader(NAME, after_mono_ns=time.monotonic_ns()) as reader:
            writer.publish(keyframe)
            assert reader.take().data == b"".join(sets) + keyframe


def test_decoding_times_increase_although_the_stream_states_no_reordering():
    times = PacketTimes(reorder_depth=0)
    shown_ns = [(1 + number) * FRAME_NS for _, number in encode(b_frames=3)]
    decoded_ns = [
        times.decoding_time(time_ns, follows_gap=not index)
        for index, time_ns in enumerate(shown_ns)
    ]
    assert decoded_ns == sorted(set(decoded_ns))
    assert all(
        decoded <= shown for decoded, shown in zip(decoded_ns[GOP:], shown_ns[GOP:], strict=True)
    )
