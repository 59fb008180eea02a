"""Draws captions in any script for which the machine has a font.

OpenCV 5 has its own font for Latin, Cyrillic, Hebrew and Arabic, and loads others from files.
OpenCV 4 has only ASCII and the Russian alphabet.
"""

from __future__ import annotations

import logging
import subprocess
import threading
import unicodedata
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import cv2
import numpy as np
from numpy.typing import NDArray

log = logging.getLogger(__name__)

_HAS_UNICODE = hasattr(cv2, "FontFace")
_DARK = (20, 20, 20)
_TEXT_HEIGHT = 12  # in pixels, without zoom
_HERSHEY_SCALE = 0.45  # gives that height
_REGULAR_WEIGHT = 400
_MARGIN = 3
_MAX_CHARACTERS = 200
_FONT_SEARCH_S = 5.0

_font_lock = threading.Lock()  # OpenCV does not say that threads may share a font


def draw_caption(
    canvas: NDArray[np.uint8], text: str, x: int, y: int, colour: Sequence[float], zoom: float
) -> None:
    """Draws *text* on a box of *colour* whose lower left corner is at *x*, *y*.

    The box is moved into *canvas* if necessary. *zoom* is at least 1.
    """
    printable = "".join(c if c.isprintable() else " " for c in text[:_MAX_CHARACTERS])
    text = unicodedata.normalize("NFC", printable)
    pen = _UnicodePen(text, zoom) if _HAS_UNICODE else _HersheyPen(text, zoom)

    width = pen.width + 2 * _MARGIN
    height = pen.ascent + pen.descent + _MARGIN
    left = max(0, min(x, canvas.shape[1] - width))
    top = y - height if y >= height else max(0, y)
    cv2.rectangle(canvas, (left, top), (left + width, top + height), colour, cv2.FILLED)
    pen.write(canvas, (left + _MARGIN, top + pen.ascent + 1))


class _UnicodePen:
    """Measures and writes one text with OpenCV 5."""

    def __init__(self, text: str, zoom: float) -> None:
        self._text = text
        self._size = round(_TEXT_HEIGHT * zoom)
        with _font_lock:
            self._font = _font_for(text)
            bounds = cv2.getTextSize((0, 0), text, (0, 0), self._font, self._size, _REGULAR_WEIGHT)
        self.width = bounds[2]
        self.ascent = self._size
        self.descent = self._size // 4

    def write(self, canvas: NDArray[np.uint8], origin: tuple[int, int]) -> None:
        with _font_lock:
            cv2.putText(canvas, self._text, origin, _DARK, self._font, self._size, _REGULAR_WEIGHT)


class _HersheyPen:
    """Measures and writes one text with OpenCV 4, without its accents."""

    def __init__(self, text: str, zoom: float) -> None:
        letters = unicodedata.normalize("NFD", text)
        self._text = "".join(c for c in letters if not unicodedata.combining(c))
        self._font = cv2.FONT_HERSHEY_SIMPLEX if self._text.isascii() else cv2.FONT_HERSHEY_COMPLEX
        self._scale = _HERSHEY_SCALE * zoom
        self._weight = int(zoom)
        size, self.descent = cv2.getTextSize(self._text, self._font, self._scale, self._weight)
        self.width, self.ascent = size

    def write(self, canvas: NDArray[np.uint8], origin: tuple[int, int]) -> None:
        cv2.putText(
            canvas, self._text, origin, self._font, self._scale, _DARK, self._weight, cv2.LINE_AA
        )


def _font_for(text: str) -> Any:
    """Returns a font for the first character that the built-in one lacks. OpenCV takes those that
    this font lacks from the built-in one."""
    if not text.isascii():
        for character in text:
            if not _has_glyph("sans", character):
                return _load_font(_installed_font_with(character))
    return _load_font("sans")


@lru_cache(maxsize=16)
def _load_font(name: str) -> Any:
    return cv2.FontFace(name)


@lru_cache(maxsize=4096)
def _has_glyph(font: str, character: str) -> bool:
    """OpenCV draws a question mark in place of a missing glyph, and has no other way to tell."""
    drawings = []
    for text in (character, "?"):
        canvas = np.zeros((32, 32), np.uint8)
        cv2.putText(canvas, text, (4, 24), (255,), _load_font(font), _TEXT_HEIGHT)
        drawings.append(canvas)
    return character == "?" or not np.array_equal(drawings[0], drawings[1])


@lru_cache(maxsize=4096)
def _installed_font_with(character: str) -> str:
    """Returns the file of a font with *character*, or the built-in font's name if there is none."""
    command = ["fc-match", "--format=%{file}", f"sans:charset={ord(character):x}"]
    try:
        file = subprocess.check_output(
            command, stderr=subprocess.DEVNULL, text=True, timeout=_FONT_SEARCH_S
        )
    except (OSError, subprocess.SubprocessError):
        file = ""
    if file and _has_glyph(file, character):
        return file
    _warn_of_missing_font()
    return "sans"


@lru_cache(maxsize=1)
def _warn_of_missing_font() -> None:
    log.warning(
        "a label has characters that no installed font has, and they are drawn as question marks; "
        "install fontconfig and a font for that script, such as fonts-noto-core or fonts-noto-cjk"
    )
