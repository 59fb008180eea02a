"""Pixels: colours by the formula at sizes that swscale finds awkward; pictures upright."""

from __future__ import annotations

import subprocess
import sys
from fractions import Fraction

import av
import cv2
import numpy as np
import pytest
from numpy.typing import NDArray

from edgesdk.capture.colours import conversion
from edgesdk.capture.colours.conversion import FrameConverter
from edgesdk.capture.frames import SPARE_BYTES, DecodedFrame, row_bytes
from edgesdk.core.ring import ColourRange, ColourSpace

WEIGHTS = {ColourSpace.BT601: (0.299, 0.114), ColourSpace.BT709: (0.2126, 0.0722)}
AV_SPACE = {ColourSpace.BT601: 6, ColourSpace.BT709: 1}
AV_RANGE = {ColourRange.LIMITED: 1, ColourRange.FULL: 2}


def bands(width: int, height: int) -> list[tuple[slice, tuple[int, int, int]]]:
    """Horizontal bands of constant Y, U, V: chroma interpolation has no say within them."""
    values = [(60, 100, 180), (150, 160, 90), (220, 128, 128), (40, 200, 110)]
    step = max(4, height // len(values) // 4 * 4)
    return [
        (slice(i * step, min(height, (i + 1) * step)), value)
        for i, value in enumerate(values)
        if i * step < height
    ]


def coded(width: int, height: int, space: ColourSpace, full: ColourRange) -> av.VideoFrame:
    frame = av.VideoFrame(width, height, "yuv420p")
    for number, plane in enumerate(frame.planes):
        pixels = np.zeros((plane.buffer_size // plane.line_size, plane.line_size), np.uint8)
        for rows, value in bands(width, height):
            scale = 1 if number == 0 else 2
            pixels[rows.start // scale : -(-rows.stop // scale)] = value[number]
        last = bands(width, height)[-1]
        pixels[-(-last[0].stop // (1 if number == 0 else 2)) :] = last[1][number]
        plane.update(pixels.tobytes())
    frame.colorspace, frame.color_range = AV_SPACE[space], AV_RANGE[full]
    return frame


def formula(
    yuv: tuple[int, int, int], space: ColourSpace, full: ColourRange
) -> NDArray[np.float64]:
    red, blue = WEIGHTS[space]
    y, u, v = float(yuv[0]), yuv[1] - 128.0, yuv[2] - 128.0
    if full is ColourRange.LIMITED:
        y, u, v = (y - 16) * 255 / 219, u * 255 / 224, v * 255 / 224
    r, b = y + 2 * (1 - red) * v, y + 2 * (1 - blue) * u
    g = (y - red * r - blue * b) / (1 - red - blue)
    return np.clip([b, g, r], 0, 255)


@pytest.mark.parametrize(
    "size", [(640, 360), (322, 242), (854, 480), (321, 241), (66, 50), (18, 50)]
)
@pytest.mark.parametrize("space", list(WEIGHTS))
@pytest.mark.parametrize("full", list(AV_RANGE))
@pytest.mark.parametrize("direct", [True, False])
def test_pixels_are_those_of_the_formula_up_to_the_last_column(
    size: tuple[int, int],
    space: ColourSpace,
    full: ColourRange,
    direct: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if not direct:
        monkeypatch.setattr(conversion._Scaler, "load", staticmethod(lambda: None))
    width, height = size
    frame = coded(width, height, space, full)
    stride = row_bytes(width)
    slot = np.full(height * stride + SPARE_BYTES + 64, 77, np.uint8)
    converted = FrameConverter().wrap(frame)
    assert (converted.colour_space, converted.colour_range) == (space, full)
    converted.write(slot, stride)
    pixels = slot[: height * stride].reshape(height, stride)[:, : width * 3]
    pixels = pixels.reshape(height, width, 3).astype(float)
    for rows, yuv in bands(width, height):
        inner = pixels[rows.start + 4 : rows.stop - 4]
        assert np.abs(inner - formula(yuv, space, full)).max(initial=0) <= 3
    assert (slot[height * stride + SPARE_BYTES :] == 77).all(), "it wrote beyond the slot"


@pytest.mark.parametrize(
    ("size", "form", "expected"),
    [
        ((1280, 720), "yuv420p", (ColourSpace.BT709, ColourRange.LIMITED)),
        ((640, 480), "yuv420p", (ColourSpace.BT601, ColourRange.LIMITED)),
        ((1280, 720), "yuvj420p", (ColourSpace.BT709, ColourRange.FULL)),
        ((64, 64), "rgb24", (ColourSpace.SRGB, ColourRange.FULL)),
    ],
)
def test_unspecified_stream_properties_get_the_defaults_of_players(
    size: tuple[int, int], form: str, expected: tuple[ColourSpace, ColourRange]
) -> None:
    frame = av.VideoFrame(*size, form)
    frame.colorspace, frame.color_range = 2, 0
    converted = FrameConverter().wrap(frame)
    assert (converted.colour_space, converted.colour_range) == expected


@pytest.mark.parametrize(
    "form", ["nv12", "yuv422p", "yuv444p", "yuv420p10le", "gray", "rgb24", "bgra"]
)
def test_every_layout_of_planes_is_converted(form: str) -> None:
    red = np.zeros((64, 96, 3), np.uint8)
    red[:] = (200, 200, 200) if form == "gray" else (20, 40, 200)
    frame = av.VideoFrame.from_ndarray(red, "bgr24").reformat(format=form, dst_colorspace="ITU601")
    slot = np.zeros(64 * row_bytes(96), np.uint8)
    FrameConverter().wrap(frame).write(slot, row_bytes(96))
    assert np.abs(slot.reshape(64, 96, 3).astype(int) - red).max() <= 6


def test_one_converter_follows_a_stream_that_changes_its_size() -> None:
    converter = FrameConverter()
    for width, height in ((64, 48), (640, 360), (64, 48)):
        frame = coded(width, height, ColourSpace.BT601, ColourRange.LIMITED)
        slot = np.zeros(height * row_bytes(width) + SPARE_BYTES, np.uint8)
        converter.wrap(frame).write(slot, row_bytes(width))
        assert slot[: width * 3].any()
    converter.close()


def pixels_of(converted: DecodedFrame) -> NDArray[np.uint8]:
    stride = row_bytes(converted.width)
    slot = np.zeros(converted.height * stride + SPARE_BYTES, np.uint8)
    converted.write(slot, stride)
    rows = slot[: converted.height * stride].reshape(converted.height, stride)
    return rows[:, : converted.width * 3].reshape(converted.height, converted.width, 3)


def with_orientation(jpeg: bytes, orientation: int) -> bytes:
    """*jpeg* with EXIF's tag 0x0112, as phones and cameras on their side write it."""
    tag = b"\x12\x01\x03\0\x01\0\0\0" + bytes([orientation, 0, 0, 0])
    body = b"Exif\0\0II*\0\x08\0\0\0\x01\0" + tag + b"\0\0\0\0"
    return jpeg[:2] + b"\xff\xe1" + (len(body) + 2).to_bytes(2, "big") + body + jpeg[2:]


@pytest.mark.parametrize("orientation", range(1, 9))
def test_a_jpeg_that_wants_to_be_turned_or_mirrored_is(orientation: int) -> None:
    image = np.zeros((96, 160, 3), np.uint8)
    image[:48, :80], image[:48, 80:], image[48:, :80] = 80, 160, 240
    data = with_orientation(cv2.imencode(".jpg", image)[1].tobytes(), orientation)
    decoder = av.CodecContext.create("mjpeg", "r")
    if orientation in (2, 4, 5, 7) and int(av.__version__.split(".")[0]) == 17:
        pytest.skip("PyAV 17 does not tell that a JPEG is mirrored")
    shown = pixels_of(FrameConverter().wrap(decoder.decode(av.Packet(data))[0]))
    expected = cv2.imdecode(np.frombuffer(data, np.uint8), cv2.IMREAD_COLOR)
    assert shown.shape == expected.shape
    assert np.median(np.abs(shown.astype(int) - expected)) <= 2
    assert np.abs(shown.astype(int) - expected).mean() < 4


@pytest.mark.parametrize(
    ("aspect", "width"),
    [(12 / 11, 768), (16 / 11, 1024), (1.0, 704), (0.0, 704), (1.01, 704), (50.0, 704)],
)
def test_pixels_that_are_not_square_become_so(aspect: float, width: int) -> None:
    frame = coded(704, 576, ColourSpace.BT601, ColourRange.LIMITED)
    converted = FrameConverter().wrap(frame, aspect=aspect)
    assert (converted.width, converted.height) == (width, 576)
    assert pixels_of(converted)[:100].any(2).all()


def test_an_interlaced_frame_shows_one_instant() -> None:
    """A bar that moved between the two fields would have a comb at both of its sides."""
    image = np.zeros((288, 352, 3), np.uint8)
    image[0::2, 100:140], image[1::2, 160:200] = 220, 220
    frame = av.VideoFrame.from_ndarray(image, "bgr24").reformat(format="yuv422p")
    encoder = av.CodecContext.create("mpeg2video", "w")
    encoder.width, encoder.height, encoder.pix_fmt = 352, 288, "yuv422p"
    encoder.time_base, encoder.framerate = Fraction(1, 25), Fraction(25)
    encoder.options = {"flags": "+ildct+ilme", "qmin": "1", "b": "8000000"}
    decoder = av.CodecContext.create("mpeg2video", "r")
    packets = [*encoder.encode(frame), *encoder.encode(None)]
    frames = [found for packet in [*packets, None] for found in decoder.decode(packet)]
    assert frames[0].interlaced_frame
    grey = pixels_of(FrameConverter().wrap(frames[0]))[20:-20].mean(2)
    assert grey[:, 110:130].min() > 180
    assert grey[:, 170:190].max() < 40


@pytest.mark.slow
def test_the_converter_uses_pyavs_ffmpeg_although_opencv_loads_another() -> None:
    # Only PyAV's is silenced: the other warns on stderr about the pixel format of every JPEG.
    code = """import av, cv2
from edgesdk.capture.colours.conversion import FrameConverter
converter = FrameConverter()
assert converter._scaler is not None
converter.pixels(av.VideoFrame(64, 48, "yuvj420p"))"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
