"""Any buffered frame decodes to the pixels that a sequential decoder gives it."""

import random

import av
import numpy as np
import pytest

from edgesdk.capture.readers.packet_buffer import PacketBuffer
from tests.capture.live_camera import SIZE, image

SECOND = 10**9
GOP = "keyint=10:min-keyint=10:scenecut=0"
ENCODINGS = {
    "h264": ("libx264", "h264", {"x264-params": f"{GOP}:bframes=0"}),
    "h264 B-frames": ("libx264", "h264", {"x264-params": f"{GOP}:b-adapt=0"}),
    "h265 open GOP": (
        "libx265",
        "hevc",
        {"x265-params": f"{GOP}:b-adapt=0:log-level=none:repeat-headers=1"},
    ),
}


def buffered(encoding, frames=40, lost=()):
    """Returns a buffer of a stream at 10 FPS, and its packets and true pixels by frame."""
    encoder_name, codec, options = ENCODINGS[encoding]
    encoder = av.CodecContext.create(encoder_name, "w")
    encoder.width, encoder.height = SIZE
    encoder.pix_fmt = "yuv420p"
    encoder.options = options
    packets = []
    for index in range(frames):
        frame = av.VideoFrame.from_ndarray(image(index), "bgr24")
        frame.pts = index
        packets += encoder.encode(frame)
    packets += encoder.encode(None)

    decoder = av.CodecContext.create(codec, "r")
    pixels = {f.pts: f.to_ndarray() for packet in [*packets, None] for f in decoder.decode(packet)}
    decoder = av.CodecContext.create(codec, "r")
    decoder.thread_count = 1
    buffer = PacketBuffer(decoder)
    entries = {}
    for number, packet in enumerate(packets):
        if packet.is_keyframe:
            keyframe_pts = packet.pts
        entries[packet.pts] = buffer.add(
            packet,
            number * SECOND // 10,
            is_leading=packet.pts < keyframe_pts,
            follows_loss=packet.pts in lost,
        )
    return buffer, entries, pixels


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("order", ["all", "sampled", "random"])
def test_frames_decode_in_any_order(encoding, order):
    buffer, entries, pixels = buffered(encoding)
    indices = {
        "all": range(40),
        "sampled": range(1, 40, 3),
        "random": random.Random(0).choices(range(40), k=60),
    }[order]
    for index in indices:
        assert np.array_equal(buffer.decode(entries[index]).to_ndarray(), pixels[index]), index
    assert buffer.damaged == 0


def test_old_frames_are_forgotten_but_not_those_of_the_last_seconds():
    buffer, entries, pixels = buffered("h264", frames=150)
    assert buffer.decode(entries[5]) is None
    assert np.array_equal(buffer.decode(entries[71]).to_ndarray(), pixels[71])


def test_frames_after_a_loss_are_withheld_until_the_next_keyframe():
    buffer, entries, _ = buffered("h264", lost={14})
    is_whole = [buffer.decode(entries[index]) is not None for index in (13, 14, 19, 20)]
    assert is_whole == [True, False, False, True]
    assert buffer.damaged == 2


def test_an_idle_decoder_is_replaced_once_and_its_frames_decode_again():
    _, entries, pixels = buffered("h264")
    decoders = []

    def new_decoder():
        decoders.append(av.CodecContext.create("h264", "r"))
        return decoders[-1]

    buffer = PacketBuffer(new_decoder(), new_decoder)
    added = []
    for number in range(40):
        packet = entries[number].packet
        added.append(buffer.add(packet, number, is_leading=False, follows_loss=False))
        if number == 5:
            buffer.decode(added[5])
    assert len(decoders) == 2
    for number in (6, 5, 39):
        assert np.array_equal(buffer.decode(added[number]).to_ndarray(), pixels[number])
