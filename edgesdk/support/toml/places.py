"""Finds the line number of each key in TOML or JSON text, and detects excessive nesting."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Literal

from edgesdk.support.toml import loads

KeyPath = tuple[str | int, ...]

_BLANK = re.compile(r"(?:[ \t\r\n]|#[^\n]*)*")
_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")
_STRINGS = (
    r'"""(?:[^"\\]|\\.|"(?!""))*"{3,5}'
    r"|'''(?:[^']|'(?!''))*'{3,5}"
    r'|"[^"\\\n]*(?:\\.[^"\\\n]*)*"'
    r"|'[^'\n]*'"
)
_STRING = re.compile(_STRINGS, re.DOTALL)
_BARE_VALUE = re.compile(r"[^,\]}#\n]+")


@lru_cache(maxsize=2)  # saving a file parses its old and its new text several times
def locate(text: str, form: Literal["toml", "json"] = "toml") -> dict[KeyPath, int]:
    """Finds the line (from 1) of every table, key and array element of *text*, which must be valid.

    Elements of arrays, of tables too, are numbered from 0 in the path. Do not change the result.
    """
    return _Scanner(text, form).scan()


def line_of(lines: dict[KeyPath, int], path: KeyPath) -> int:
    """Returns the line of *path*, or of the nearest table around it; 1 where there is none."""
    for end in range(len(path), 0, -1):
        if path[:end] in lines:
            return lines[path[:end]]
    return 1


class LocatedTable(dict[str, Any]):
    """A table that is validated later, and so remembers where it was written.

    It is at *path* in *file*, and *lines* has the line of each key. These do not affect equality.
    """

    file: str
    path: KeyPath
    lines: dict[KeyPath, int]


def located(
    table: dict[str, Any], file: str, path: KeyPath, lines: dict[KeyPath, int]
) -> LocatedTable:
    """Returns a copy of *table* with its location. It shares the file's *lines*."""
    copy = LocatedTable(table)
    copy.file = file
    copy.path = path
    copy.lines = lines
    return copy


class DuplicateKey(Exception):
    """Reports a key that occurs twice in a JSON object; the parser would keep the last."""

    def __init__(self, path: KeyPath, line: int) -> None:
        super().__init__(path, line)
        self.path = path
        self.line = line


class _Scanner:
    """Scans TOML or JSON. A JSON object is read as an inline table with other punctuation."""

    def __init__(self, text: str, form: Literal["toml", "json"]) -> None:
        self._text = text
        self._form = form
        self._offset = 0
        self._line = 1
        self._counted_to = 0
        self._lines: dict[KeyPath, int] = {}
        self._array_lengths: dict[KeyPath, int] = {}

    def scan(self) -> dict[KeyPath, int]:
        table: KeyPath = ()
        self._skip(_BLANK)
        if self._form == "json":
            self._value(())
            return self._lines
        while self._offset < len(self._text):
            if self._text.startswith("[[", self._offset):
                table = self._header(2, array=True)
            elif self._text[self._offset] == "[":
                table = self._header(1, array=False)
            else:
                self._assignment(table)
            self._skip(_BLANK)
        return self._lines

    def _header(self, brackets: int, *, array: bool) -> KeyPath:
        line = self._current_line()
        self._offset += brackets
        path: KeyPath = ()
        parts = list(self._key())
        for depth, part in enumerate(parts):
            path = (*path, part)
            self._lines.setdefault(path, line)
            if array and depth == len(parts) - 1:
                self._array_lengths[path] = self._array_lengths.get(path, 0) + 1
            if path in self._array_lengths:
                path = (*path, self._array_lengths[path] - 1)
        self._lines[path] = line
        self._offset += brackets
        return path

    def _assignment(self, table: KeyPath) -> None:
        line = self._current_line()
        path = table
        for part in self._key():
            path = (*path, part)
            if self._form == "json" and path in self._lines:
                raise DuplicateKey(path, line)
            self._lines.setdefault(path, line)
        self._offset += 1  # the equals sign, or the colon
        self._skip(_BLANK)
        self._value(path)

    def _key(self) -> Iterator[str]:
        while True:
            self._skip(_BLANK)
            quoted = _STRING.match(self._text, self._offset)
            match = quoted or _BARE_KEY.match(self._text, self._offset)
            assert match is not None, "text that is not TOML"
            self._offset = match.end()
            if quoted and self._form == "json":
                yield json.loads(match[0])
            else:
                yield loads(f"k = {match[0]}")["k"] if quoted else match[0]
            self._skip(_BLANK)
            if self._text[self._offset] != ".":
                return
            self._offset += 1

    def _value(self, path: KeyPath) -> None:
        opening = self._text[self._offset]
        if opening == "[":
            self._elements(path)
        elif opening == "{":
            self._inline_table(path)
        elif opening in "\"'":
            self._skip(_STRING)
        else:
            self._skip(_BARE_VALUE)

    def _elements(self, path: KeyPath) -> None:
        self._offset += 1
        self._skip(_BLANK)
        index = 0
        while self._text[self._offset] != "]":
            element = (*path, index)
            self._lines[element] = self._current_line()
            self._value(element)
            index += 1
            self._skip(_BLANK)
            if self._text[self._offset] == ",":
                self._offset += 1
                self._skip(_BLANK)
        self._offset += 1

    def _inline_table(self, path: KeyPath) -> None:
        self._offset += 1
        self._skip(_BLANK)
        while self._text[self._offset] != "}":
            self._assignment(path)
            self._skip(_BLANK)
            if self._text[self._offset] == ",":
                self._offset += 1
                self._skip(_BLANK)
        self._offset += 1

    def _skip(self, pattern: re.Pattern[str]) -> None:
        match = pattern.match(self._text, self._offset)
        assert match is not None, "text that is not TOML"
        self._offset = match.end()

    def _current_line(self) -> int:
        self._line += self._text.count("\n", self._counted_to, self._offset)
        self._counted_to = self._offset
        return self._line


MAX_LEVELS = 32

_PART = r"""(?:[A-Za-z0-9_-]+|"[^"\\\n]*(?:\\.[^"\\\n]*)*"|'[^'\n]*')"""
_TOKEN = re.compile(
    rf"(?P<deep>{_PART}(?:[ \t]*\.[ \t]*{_PART}){{{MAX_LEVELS}}})"
    rf"|{_STRINGS}|#[^\n]*|[A-Za-z0-9_-]+|[^\"'#A-Za-z0-9_-]+|.",
    re.DOTALL,
)


def deep_key_at(text: str) -> int | None:
    """Returns the position in *text* (TOML or not) of a key with more than MAX_LEVELS parts."""
    if all(line.count(".") < MAX_LEVELS for line in text.split("\n")):
        return None
    for token in _TOKEN.finditer(text):  # a string may contain text that resembles a key
        if token["deep"]:
            return token.start()
    return None


def is_deep(document: object) -> bool:
    """Returns whether tables and arrays are nested more than MAX_LEVELS deep."""
    level: list[object] = [document]
    for _ in range(MAX_LEVELS + 1):
        inner: list[object] = []
        for value in level:
            if isinstance(value, dict):
                inner += value.values()
            elif isinstance(value, list):
                inner += value
        if not inner:
            return False
        level = inner
    return True
