"""YUV frames in the layouts that camera chips deliver."""

import os

import cv2
import numpy as np
import pytest

from edgesdk.capture.readers.ring_images import image_of, padding_advice
from edgesdk.core.ring import FrameProperties, PixelFormat, RingReader, RingWriter
from edgesdk.errors import RingInvalid

WIDTH, HEIGHT = 64, 36
LUMA, U, V = (
    np.random.default_rng(seed).integers(30, 220, (HEIGHT // divisor, WIDTH // divisor), np.uint8)
    for seed, divisor in enumerate((1, 2, 2))
)
PLANAR_FORMATS = [PixelFormat.NV12, PixelFormat.NV21, PixelFormat.I420]


def planes_of(pixel_format, rows=HEIGHT, fill=0):
    """Returns the bytes of the test image, with each plane padded as for a height of *rows*."""
    chroma = {"NV12": [np.dstack([U, V])], "NV21": [np.dstack([V, U])], "I420": [U, V]}
    planes = [LUMA, *chroma[pixel_format.name]]
    return b"".join(p.tobytes().ljust(p.size * rows // HEIGHT, bytes([fill])) for p in planes)


@pytest.fixture
def through_ring():
    name = f"images-{os.getpid()}"
    with RingWriter(name, slot_bytes=1 << 14) as writer, RingReader(name) as reader:

        def send(data, pixel_format, chroma_offset=0, stride=WIDTH):
            layout = WIDTH, HEIGHT, pixel_format, stride
            properties = FrameProperties(*layout, 0, 0, chroma_offset=chroma_offset)
            writer.publish(np.frombuffer(data, np.uint8), properties)
            return reader.take()[0]

        yield send


def assert_is_test_image(frame):
    image = image_of(frame, 1 << 20)
    for plane, expected in zip((image.luma, image.u, image.v), (LUMA, U, V), strict=True):
        assert np.array_equal(plane, expected)
        assert np.shares_memory(plane, frame.data)
    assert frame.pixels().tobytes() == planes_of(frame.properties.format)


@pytest.mark.parametrize("pixel_format", PLANAR_FORMATS)
@pytest.mark.parametrize("rows", [40, 48, 64])
def test_padded_planes_are_found(through_ring, pixel_format, rows):
    declared = through_ring(planes_of(pixel_format, rows, fill=99), pixel_format, rows * WIDTH)
    undeclared = through_ring(planes_of(pixel_format, rows), pixel_format)
    for frame in (declared, undeclared):
        assert_is_test_image(frame)
        assert not padding_advice(frame)
        frame.release()
    assert declared.properties.chroma_offset == rows * WIDTH


@pytest.mark.parametrize("pixel_format", PLANAR_FORMATS)
@pytest.mark.parametrize("size", [WIDTH * 72, 4096, 1 << 14])
@pytest.mark.parametrize("fill", [b"\0", b"c"])
def test_contiguous_planes_in_a_larger_buffer_keep_their_colours(
    through_ring, pixel_format, size, fill
):
    frame = through_ring(planes_of(pixel_format).ljust(size, fill), pixel_format)
    assert_is_test_image(frame)
    is_ambiguous = fill == b"c" and size == WIDTH * 72
    assert ("padded to 48" in padding_advice(frame)) == is_ambiguous


def test_yuyv_has_the_colours_that_opencv_gives_it(through_ring):
    packed = np.zeros((HEIGHT, WIDTH + 8, 2), np.uint8)
    packed[:, :WIDTH] = np.dstack([LUMA, np.tile([80, 190], (HEIGHT, WIDTH // 2))])
    frame = through_ring(packed.tobytes(), PixelFormat.YUYV, stride=packed[0].size)
    expected = cv2.cvtColor(frame.pixels(), cv2.COLOR_YUV2BGR_YUYV).astype(int)
    assert np.abs(image_of(frame, 1 << 20).to_bgr() - expected).max() <= 3


@pytest.mark.parametrize("rows", [1, 50])
def test_a_chroma_offset_that_does_not_fit_fails_the_frame(through_ring, rows):
    frame = through_ring(planes_of(PixelFormat.NV12), PixelFormat.NV12, rows * WIDTH)
    for read in (frame.pixels, frame.planes):
        with pytest.raises(RingInvalid, match=f"chroma offset of {rows * WIDTH}"):
            read()
    with pytest.raises(ValueError, match="chroma offset 99999"):
        through_ring(planes_of(PixelFormat.NV12), PixelFormat.NV12, 99999)
