"""An image's size is known before it is decoded, and captions can be read in any script."""

import shutil
import struct
import subprocess

import cv2
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgesdk.errors import CaptureError
from edgesdk.support.images import captions
from edgesdk.support.images.files import decode_image, read_image
from edgesdk.support.images.stated_size import stated_size

SUFFIXES = [
    "jpg",
    "png",
    "bmp",
    "webp",
    "tif",
    "avif",
    "gif",
    "jp2",
    "ras",
    "ppm",
    "pam",
    "pfm",
    "hdr",
]
IMAGE = np.random.default_rng(0).integers(0, 256, (40, 70, 3), np.uint8)


def encoded(suffix):
    pixels = IMAGE.astype(np.float32) if suffix in ("pfm", "hdr") else IMAGE
    return cv2.imencode(f".{suffix}", pixels)[1].tobytes()


FILES = [encoded(suffix) for suffix in SUFFIXES]


@pytest.mark.parametrize("data", FILES, ids=SUFFIXES)
def test_an_image_above_the_limit_is_refused_without_decoding(data, monkeypatch):
    assert decode_image(data, 70 * 40).shape == (40, 70, 3)
    monkeypatch.delattr(cv2, "imdecode")
    with pytest.raises(CaptureError, match="70 x 40 pixels are over the limit of 2799"):
        decode_image(data, 70 * 40 - 1)


@pytest.mark.parametrize(
    "header",
    [
        b"MM\0*"
        + struct.pack(">IH", 8, 2)
        + struct.pack(">HHIH2xHHII", 256, 3, 1, 300, 257, 4, 1, 200),
        b"II+\0"
        + struct.pack("<4xQQ", 16, 2)
        + struct.pack("<HHQQHHQQ", 256, 16, 1, 300, 257, 3, 1, 200),
        b"P5 # 1 1\n300\n#\n200 255\n",
        b"BM" + struct.pack("<12xIii", 40, 300, -200),
    ],
    ids=["big-endian TIFF", "BigTIFF", "PGM with comments", "top-down BMP"],
)
def test_rarer_headers_are_read(header):
    assert stated_size(header) == (300, 200)


@given(st.sampled_from(FILES), st.integers(0, 300), st.binary(max_size=8), st.integers(0, 400))
def test_a_damaged_header_gives_a_size_or_none(data, position, damage, length):
    size = stated_size((data[:position] + damage + data[position + len(damage) :])[:length])
    assert size is None or min(size) >= 0


def test_the_content_decides_the_format_except_for_raw_photos(tmp_path):
    for name, suffix in ("a.jpg", "png"), ("a.HEIC", "jpg"):
        (tmp_path / name).write_bytes(encoded(suffix))
        assert read_image(tmp_path / name, 10_000).shape == (40, 70, 3)

    (tmp_path / "a.dng").write_bytes(encoded("tif"))
    with pytest.raises(CaptureError, match=r"a\.dng: this format is not supported; convert it"):
        read_image(tmp_path / "a.dng", 10_000)


def drawn(text):
    canvas = np.zeros((40, 200, 3), np.uint8)
    captions.draw_caption(canvas, text, 0, 30, (255, 255, 255), 1.0)
    return canvas.tobytes()


@pytest.mark.parametrize("words", [("Tür", "Tär", "T?r"), ("кот", "дом", "???"), ("אדם", "???")])
def test_names_in_other_scripts_are_distinct(words):
    assert len({drawn(word) for word in words}) == len(words)


def test_an_installed_font_supplies_what_the_built_in_one_lacks():
    if not shutil.which("fc-list") or not subprocess.check_output(["fc-list", ":lang=el"]):
        pytest.skip("needs fontconfig and a Greek font")
    assert len({drawn("γάτα"), drawn("δρόμ"), drawn("????")}) == 3


def test_a_missing_font_is_reported_once(caplog, monkeypatch):
    monkeypatch.setenv("PATH", "")
    captions._warn_of_missing_font.cache_clear()
    assert drawn("\U00013000") == drawn("\U00013001") == drawn("?")  # Egyptian hieroglyphs
    assert caplog.text.count("no installed font") == 1


def test_without_unicode_accents_are_dropped(monkeypatch):
    monkeypatch.setattr(captions, "_HAS_UNICODE", False)
    assert drawn("Tür") == drawn("Tur") != drawn("T?r")


def test_control_characters_are_spaces():
    assert drawn("a\n\0\ud800b") == drawn("a   b")
