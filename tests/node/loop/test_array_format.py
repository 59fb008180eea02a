"""Arrays in a stated pixel format."""

import numpy as np
import pytest

import edgesdk as edge
from edgesdk.errors import UsageError
from edgesdk.node.loop.array_format import ArrayFormat
from tests.node.loop.test_run import levels

ORANGE = 48, 113, 243  # BGR of Y=140, U=80 and V=190


def padded(pixel, columns, rows, row_bytes):
    return (bytes(pixel) * columns).ljust(row_bytes, b"\0") * rows


def orange(pixel_format):
    """Returns an image of 48x32 in rows of 64 pixels, shaped as picamera2's make_array does."""
    if pixel_format == "YUYV":
        data = padded([140, 80, 140, 190], 24, 32, 128)
        return np.frombuffer(data, np.uint8).reshape(32, 64, 2)
    chroma = {
        "YUV420": padded([80], 24, 16, 32) + padded([190], 24, 16, 32),
        "NV12": padded([80, 190], 24, 16, 64),
        "NV21": padded([190, 80], 24, 16, 64),
    }
    data = padded([140], 48, 32, 64) + chroma[pixel_format]
    return np.frombuffer(data, np.uint8).reshape(48, 64)


@pytest.mark.parametrize("pixel_format", ["YUV420", "NV12", "NV21", "YUYV"])
def test_each_format_is_converted_without_its_padding(pixel_format):
    image = ArrayFormat.parse(pixel_format, 48).to_bgr(orange(pixel_format), "frame 0")
    assert image.shape == (32, 48, 3)
    assert np.allclose(image, ORANGE, atol=6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pixel_format", "live"), [("YUV420", False), ("YUV420", True), ("YUYV", True)]
)
def test_a_loop_takes_yuv_arrays(pixel_format, live):
    frames = iter([orange(pixel_format)])
    (result,) = edge.run(levels, frames, pixel_format=pixel_format, width=48, live=live)
    assert result.frame.shape == (32, 48, 3)
    assert np.allclose(result.frame, ORANGE, atol=6)


@pytest.mark.parametrize(
    ("pixel_format", "width", "shape", "message"),
    [
        ("NV12", None, (48, 64, 3), r"frame 0 is uint8 \[48, 64, 3\]; expected .* NV12"),
        ("NV12", None, (47, 64), r"height \* 3 / 2"),
        ("I420", None, (48, 63), "even width"),
        ("YUYV", None, (48, 64, 3), r"\[height, width, 2\]"),
        ("NV21", 80, (48, 64), "rows of 64 pixels, but width is 80"),
        ("NV12", 0, (48, 64), "width is 0"),
        ("BGR", 48, (48, 64, 3), "width is for YUV"),
        ("YUV", None, (48, 64), "expected BGR, RGB, YUV420"),
    ],
)
def test_a_wrong_format_or_shape_is_explained(pixel_format, width, shape, message):
    with pytest.raises(UsageError, match=message):
        ArrayFormat.parse(pixel_format, width).describe(np.zeros(shape, np.uint8), "frame 0")
