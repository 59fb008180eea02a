"""Pictures on the wire: what comes back, and what hostile bytes can and cannot do."""

from __future__ import annotations

import struct

import cv2
import numpy as np
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from edgesdk.cluster.transport import group_format
from edgesdk.cluster.transport.group_format import (
    EncodedImage,
    decode_images,
    encode_images,
    jpeg_size,
    split,
)
from edgesdk.errors import WireError

TOKEN = bytes(range(16))
CODECS = ["simplejpeg", "opencv"]


@pytest.fixture(params=CODECS)
def library(request, monkeypatch):
    """Both ways to code a JPEG: with the wheel, and where there is none."""
    if request.param == "opencv":
        monkeypatch.setattr(group_format, "_simplejpeg", lambda: None)
    return request.param


def scene(height=120, width=160, channels=3):
    """A smooth picture with edges, in which each channel differs."""
    rng = np.random.default_rng(height * width)
    small = rng.integers(0, 255, (height // 20, width // 20, 3), np.uint8)
    picture = cv2.resize(small, (width, height), interpolation=cv2.INTER_CUBIC)
    picture[20:40, 30:90] = (250, 20, 90)
    return {3: picture, 1: picture[:, :, :1].copy(), 0: picture[:, :, 0].copy()}[channels]


def round_trip(pictures, codec):
    pictures, parts = encode_images(pictures, codec)
    return decode_images(parts, pictures, codec)


@pytest.mark.parametrize(
    ("side", "exact", "colour", "codec"),
    [
        (300, False, "RGB", group_format.DEFAULT_CODEC),
        (300, False, "BGR", f"{group_format.DEFAULT_CODEC}-bgr"),
        (300, True, "BGR", "raw"),
        (64, False, "RGB", "raw"),  # a crop for a classifier: nothing to save
    ],
)
def test_images_are_compressed_if_that_saves_bytes_and_exactness_is_not_required(
    side, exact, colour, codec
):
    assert group_format.choose_codec(3 * side * side, exact=exact, colour=colour) == codec


@pytest.mark.parametrize("channels", [3, 1, 0])
def test_raw_images_round_trip_exactly(channels):
    pictures = [scene(100 + 20 * i, 160, channels) for i in range(3)]
    pictures[1] = pictures[1][::-1]  # not contiguous
    for sent, got in zip(pictures, round_trip(pictures, "raw"), strict=True):
        np.testing.assert_array_equal(sent, got)
        assert got.flags.writeable


@pytest.mark.parametrize("codec", ["jpeg-90", "jpeg-95-bgr", "jpeg-75"])
@pytest.mark.parametrize("channels", [3, 1, 0])
def test_jpeg_comes_back_nearly_the_same_in_the_same_form(library, channels, codec):
    sent = scene(channels=channels)
    (got,) = round_trip([sent], codec)
    assert (got.shape, got.dtype) == (sent.shape, np.uint8)
    assert np.abs(got.astype(int) - sent).mean() < (2 if codec == "jpeg-90" else 6)


def test_either_library_reads_the_output_of_the_other(monkeypatch):
    sent = scene()
    pictures, parts = encode_images([sent], "jpeg-90")
    ours = decode_images(parts, pictures, "jpeg-90")[0]
    monkeypatch.setattr(group_format, "_simplejpeg", lambda: None)
    theirs = decode_images(parts, pictures, "jpeg-90")[0]
    assert np.abs(ours.astype(int) - theirs).max() <= 2


def test_quality_is_the_codecs_name_and_pays_in_bytes():
    sizes = [sum(map(len, encode_images([scene()], f"jpeg-{q}")[1])) for q in (50, 80, 95)]
    assert sizes == sorted(sizes)
    assert 10 * sizes[0] < scene().nbytes


@pytest.mark.parametrize("codec", ["", "jpeg", "jpeg-0", "jpeg-101", "JPEG-85", "png", "raw2"])
def test_an_unknown_codec_is_refused_on_both_sides(codec):
    with pytest.raises(WireError, match="codec"):
        encode_images([scene()], codec)
    with pytest.raises(WireError, match="codec"):
        decode_images([b"x"], (EncodedImage(1, 1, 0, 1),), codec)


@pytest.mark.parametrize(
    "picture",
    [np.zeros((4, 4), np.float32), np.zeros((4, 4, 2), np.uint8), np.zeros((0, 4), np.uint8)],
)
def test_an_invalid_image_is_not_sent(picture):
    with pytest.raises(ValueError, match="an image must be"):
        encode_images([picture], "raw")


def test_a_jpeg_of_another_size_never_reaches_the_decoder(library, monkeypatch):
    pictures, (part,) = encode_images([scene()], "jpeg-90")
    at = part.index(b"\xff\xc0") + 5
    bomb = part[:at] + struct.pack(">HH", 65000, 65000) + part[at + 4 :]
    monkeypatch.setattr(cv2, "imdecode", lambda *a: pytest.fail("decoded"))
    with pytest.raises(WireError, match="65000 x 65000"):
        decode_images([bomb], pictures, "jpeg-90")
    assert jpeg_size(part) == (120, 160, 3)


def test_progressive_truncated_and_damaged_jpegs_are_refused(library):
    picture = scene()
    options = [cv2.IMWRITE_JPEG_PROGRESSIVE, 1]
    progressive = cv2.imencode(".jpg", picture, options)[1].tobytes()
    with pytest.raises(WireError, match="baseline"):
        decode_images([progressive], (EncodedImage(120, 160, 3, len(progressive)),), "jpeg-90")
    pictures, (part,) = encode_images([picture], "jpeg-90")
    for bad in (part[:-2], part[: len(part) // 2], part[:3], b"\xff\xd8\xff\xd9", b"\xff" * 500):
        with pytest.raises(WireError):
            decode_images([bad], pictures, "jpeg-90")


def test_a_group_that_would_unpack_to_too_much_is_refused_before():
    pictures = tuple(EncodedImage(4000, 4000, 3, 10) for _ in range(8))
    with pytest.raises(WireError, match="more than"):
        decode_images([b"x" * 10] * 8, pictures, "jpeg-90")


@pytest.mark.slow
@settings(suppress_health_check=list(HealthCheck))
@given(data=st.data())
def test_arbitrary_bytes_as_an_image_only_raise_an_error(data):
    pictures, (part,) = encode_images([scene()], "jpeg-90")
    bad = bytearray(part)
    for _ in range(data.draw(st.integers(1, 8))):
        bad[data.draw(st.integers(0, len(bad) - 1))] = data.draw(st.integers(0, 255))
    bad = bytes(bad[: data.draw(st.none() | st.integers(0, len(bad)))])
    try:
        (got,) = decode_images([bad], pictures, "jpeg-90")
    except WireError:
        pass
    else:
        assert got.shape == (120, 160, 3)


@given(st.binary(max_size=300))
@example(bytes.fromhex("ffc0 000b 08 0030 0040 01 011100"))  # random bytes are hardly ever a header
def test_any_bytes_have_a_size_or_are_no_jpeg(data):
    for start in (b"", b"\xff\xd8", b"\xff\xd8\xff\xe0"):
        try:
            height, width, components = jpeg_size(start + data)
        except WireError:
            continue
        assert struct.pack(">HHB", height, width, components) in data
        assert components in (1, 3)


def test_parts_are_views_of_the_payload():
    payload = b"aabbb"
    parts = split(payload, (2, 3))
    assert [bytes(part) for part in parts] == [b"aa", b"bbb"]
    assert all(part.obj is payload for part in parts)


@pytest.mark.parametrize("codec", ["raw", "jpeg-90"])
def test_the_memory_of_a_decoded_image_is_reused_only_after_its_release(codec):
    def decoded(brightness):
        headers, parts = encode_images([np.full((24, 40, 3), brightness, np.uint8)], codec)
        return decode_images(parts, headers, codec)[0]

    images = [decoded(brightness) for brightness in (10, 100, 200)]
    assert [image.mean() for image in images] == pytest.approx([10, 100, 200], abs=1)

    addresses = {image.ctypes.data for image in images}
    images.clear()
    assert decoded(0).ctypes.data in addresses
