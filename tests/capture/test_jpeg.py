"""JPEGs: their headers, and where each begins and ends in what cameras send."""

from __future__ import annotations

import cv2
import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from edgesdk.capture.jpeg import DamagedJpeg, JpegCheck, JpegSplitter, read_header
from edgesdk.errors import CaptureError


def jpeg(width: int, height: int, quality: int = 90) -> bytes:
    image = np.random.default_rng(0).integers(0, 255, (height, width, 3), dtype=np.uint8)
    return bytes(cv2.imencode(".jpg", image, [cv2.IMWRITE_JPEG_QUALITY, quality])[1])


def test_the_size_of_a_jpeg_is_read_without_decoding_it() -> None:
    header = read_header(jpeg(123, 45))
    assert (header.width, header.height) == (123, 45)


def test_a_coarser_jpeg_has_a_higher_qp() -> None:
    fine, middle, coarse = (read_header(jpeg(64, 64, q)).qp for q in (95, 70, 20))
    assert 1 <= fine < middle < coarse <= 255


@given(st.integers(0, 700))
def test_a_jpeg_cut_anywhere_is_an_error_or_whole(at: int) -> None:
    data = jpeg(64, 48)[:at]
    try:
        header = read_header(data)
    except DamagedJpeg:
        return
    assert (header.width, header.height) == (64, 48)


@given(st.binary(max_size=400))
@example(jpeg(64, 48)[2:])  # random bytes are hardly ever a header
@example(jpeg(64, 48)[2:].replace(b"\x00\x30\x00\x40", b"\x00\x00\x00\x40"))  # no height
def test_garbage_behind_the_mark_of_a_jpeg_raises_nothing_but_our_error(data: bytes) -> None:
    try:
        header = read_header(b"\xff\xd8" + data)
    except DamagedJpeg:
        return
    assert header.width > 0
    assert header.height > 0


PICTURES = [jpeg(64, 48, 80), jpeg(48, 64, 30), jpeg(16, 16)]
BETWEEN = {
    "nothing": "",
    "a boundary and the length": "--frame\r\nX: y\r\nContent-Length: {}\r\n\r\n",
    "lines without returns": "--frame\nContent-Length: {}\n\n",
    "a boundary": "\r\n--frame\r\n\r\n",
    "a length of nought": "--frame\r\nContent-Length: 0\r\n\r\n",
    "a length too small": "--frame\r\nContent-Length: 100\r\n\r\n",
    "a length too large": "--frame\r\nContent-Length: 9{}\r\n\r\n",
    "an endless length": "--frame\r\nContent-Length: 999999999999\r\n\r\n",
    "a part of text": "--frame\r\nContent-Length: 4\r\n\r\n<a/>\r\n--frame\r\n\r\n",
}


@pytest.mark.slow
@given(cuts=st.lists(st.integers(1, 900), min_size=1), between=st.sampled_from(list(BETWEEN)))
def test_jpegs_are_extracted_whole_from_any_framing(cuts: list[int], between: str) -> None:
    body = b"".join(
        BETWEEN[between].format(len(picture)).encode() + picture + b"\r\n" for picture in PICTURES
    )
    splitter, found, at, turn = JpegSplitter(100_000), [], 0, 0
    while at < len(body):
        size = cuts[turn % len(cuts)]
        found += splitter.feed(body[at : at + size])
        at, turn = at + size, turn + 1
    assert [*found, *splitter.finish()] == PICTURES


def test_a_jpeg_is_available_with_its_last_byte() -> None:
    splitter = JpegSplitter(100_000)
    assert list(splitter.feed(PICTURES[0][:-1])) == []
    assert list(splitter.feed(PICTURES[0][-1:])) == PICTURES[:1]


def test_a_truncated_jpeg_does_not_affect_the_next() -> None:
    half = PICTURES[0][: len(PICTURES[0]) // 2]
    boundary = b"\r\n--frame\r\nContent-Type: image/jpeg\r\n\r\n"
    found = list(JpegSplitter(100_000).feed(half + boundary + PICTURES[1] + half + PICTURES[2]))
    assert [picture.rstrip(b"\r") for picture in found] == [half, PICTURES[1], half, PICTURES[2]]


def test_an_embedded_thumbnail_is_not_a_frame() -> None:
    whole = PICTURES[0]
    preview = b"\xff\xe1" + (len(PICTURES[2]) + 2).to_bytes(2, "big") + PICTURES[2]
    picture = whole[:2] + preview + whole[2:]
    assert list(JpegSplitter(100_000).feed(picture * 2)) == [picture] * 2


def test_unbounded_input_is_refused_and_junk_is_discarded() -> None:
    splitter = JpegSplitter(1000)
    for _ in range(100):
        assert list(splitter.feed(b"x" * 900)) == []
    with pytest.raises(CaptureError, match="over the limit of 1000 bytes"):
        list(splitter.feed(PICTURES[0][:700] + b"x" * 900))


def test_a_jpeg_whose_middle_is_overwritten_is_damaged_and_one_that_is_filled_up_is_whole() -> None:
    whole = jpeg(320, 240)
    jpegs = JpegCheck(100_000)
    assert jpegs.is_whole(whole)
    assert jpegs.is_whole(whole[:-2] + bytes(8) + whole[-2:])
    broken = whole[:9000] + bytes(2000) + whole[11000:]
    assert [jpegs.is_whole(picture) for picture in (broken, whole, broken, broken)].count(True) == 1
    assert JpegCheck(1000).is_whole(broken), "too large to be looked at"


def test_a_trailer_on_every_jpeg_is_not_damage() -> None:
    picture, jpegs = jpeg(320, 240), JpegCheck(100_000)
    filled = picture[:-2] + b"Z" * 608 + picture[-2:]
    assert [jpegs.is_whole(filled) for _ in range(9)] == [False, False] + 7 * [True]


def test_an_excessive_content_length_delays_no_jpeg() -> None:
    data = cv2.imencode(".jpg", np.zeros((16, 16, 3), np.uint8))[1].tobytes()
    part = b"\r\n--b\r\nContent-Length: 100000\r\n\r\n" + data
    assert list(JpegSplitter(1 << 20).feed(2 * part)) == [data, data]
