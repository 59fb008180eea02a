"""Encodes small videos in which each frame shows its number."""

import re
from fractions import Fraction
from functools import cache

import av
import numpy as np

GOP = 10
FRAME_NS = 40_000_000
FIRST_LEVEL = 20
LEVEL_STEP = 5
SET_TYPES = {"h264": {7, 8}, "hevc": {32, 33, 34}}


def image_of(number, width, height):
    planes = np.full((height * 3 // 2, width), 128, np.uint8)
    planes[:height] = FIRST_LEVEL + LEVEL_STEP * number
    return planes


def number_of(frame):
    luma = frame.to_ndarray()[: frame.height]
    return round((float(luma.mean()) - FIRST_LEVEL) / LEVEL_STEP)


@cache
def encode(codec="h264", b_frames=0, size=(128, 96), frames=4 * GOP):
    """Returns the access units in decoding order, each with the number of its frame."""
    encoder = av.CodecContext.create("libx264" if codec == "h264" else "libx265", "w")
    encoder.width, encoder.height = size
    encoder.pix_fmt = "yuv420p"
    encoder.time_base = Fraction(1, 25)
    settings = f"bframes={b_frames}:b-adapt=0:keyint={GOP}:scenecut=0:open-gop=0:qp=10"
    encoder.options = {"x264-params": settings, "x265-params": f"{settings}:log-level=0"}

    packets = []
    for number in range(frames):
        frame = av.VideoFrame.from_ndarray(image_of(number, *size), "yuv420p")
        frame.pts = number
        packets += encoder.encode(frame)
    return [(bytes(packet), packet.pts) for packet in packets + encoder.encode(None)]


def split_sets(codec, data):
    """Returns the parameter sets of an access unit, and its other NAL units as one."""
    sets = []
    others = b""
    for unit in re.split(b"\0?\0\0\1", data)[1:]:
        unit_type = unit[0] & 0x1F if codec == "h264" else unit[0] >> 1 & 0x3F
        if unit_type in SET_TYPES[codec]:
            sets.append(b"\0\0\0\1" + unit)
        else:
            others += b"\0\0\0\1" + unit
    return sets, others
