"""Changes a configuration file in place, and keeps its comments, layout and permissions."""

from __future__ import annotations

import codecs
import os
import stat
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import tomlkit
from tomlkit.exceptions import TOMLKitError

from edgesdk.config.reading import load_config, parse_config
from edgesdk.errors import ConfigError
from edgesdk.support.files import write_atomically
from edgesdk.support.locks import locked_folder
from edgesdk.support.toml.places import KeyPath, locate


def check_editable(file: Path) -> None:
    """Raises ConfigError unless *file* is a valid configuration that this process can replace."""
    load_config(file, warns=False)
    target = file.resolve()
    is_writable = os.access(target, os.W_OK) and target.stat().st_mode & stat.S_IWUSR
    if not (target.is_file() and is_writable and os.access(target.parent, os.W_OK)):
        raise ConfigError(f"{file} or its folder is read-only; make both writable for this user")


def edit_config(
    file: Path,
    change: Callable[[tomlkit.TOMLDocument], None],
    check: Callable[[str], None] = lambda text: None,
    table: KeyPath = (),
) -> None:
    """Applies *change* to the document in *file*, and replaces the file atomically. If it changes
    only one *table*, the document may lack the others, which is much faster.

    *check* receives the new text first, and may raise. Raises ConfigError, also if the result would
    be invalid. The file is then unchanged. Concurrent edits are made one after the other.
    """
    check_editable(file)
    with ExitStack() as lock:
        with suppress(OSError):  # a folder can be writable without being readable
            lock.enter_context(locked_folder(file.resolve().parent))
        try:
            original = file.read_bytes()
        except OSError as error:
            raise ConfigError(f"{file} cannot be edited: {error}") from None
        replace_config(file, edited_content(file, original, change, check, table))


def edited_content(
    file: Path,
    original: bytes,
    change: Callable[[tomlkit.TOMLDocument], None],
    check: Callable[[str], None],
    table: KeyPath = (),
) -> bytes:
    """Returns what :func:`edit_config` makes of *file* if that holds *original*."""
    before, part, after = _split_around(table, original.decode("utf-8-sig").replace("\r\n", "\n"))
    try:
        document = tomlkit.parse(part)
        change(document)
    except TOMLKitError as error:
        raise ConfigError(f"{file} cannot be edited: {error}") from None
    text = before + tomlkit.dumps(document) + after
    parse_config(text, file=str(file), warns=False)
    check(text)

    if b"\r\n" in original:
        text = text.replace("\n", "\r\n")
    prefix = codecs.BOM_UTF8 if original.startswith(codecs.BOM_UTF8) else b""
    return prefix + text.encode()


def _split_around(table: KeyPath, text: str) -> tuple[str, str, str]:
    """Returns the text before the first header of *table*, that up to its end, and the rest. The
    middle is all of *text* unless *table* begins with a header."""
    lines = text.split("\n")
    places = locate(text) if table else {}
    own = [line for key, line in places.items() if key[: len(table)] == table]
    if not own or not lines[min(own) - 1].lstrip().startswith("["):
        return "", text, ""

    last_own = max(own)
    next_line = min((line for line in places.values() if line > last_own), default=len(lines) + 1)
    start, end = (sum(len(line) + 1 for line in lines[: n - 1]) for n in (min(own), next_line))
    return text[:start], text[start:end], text[end:]


def set_values(file: Path, values: Mapping[tuple[str, ...], Any]) -> None:
    """Sets the keys or whole tables at the paths of *values*, and removes those that are None.

    Raises ConfigError, and *file* is then unchanged.
    """
    expected: dict[str, Any] = {}

    def change(is_inline: bool, document: tomlkit.TOMLDocument) -> None:
        expected.clear()
        expected.update(document.unwrap())
        for path, value in values.items():
            _set_value(expected, path, value, dict)
            if is_inline and isinstance(value, dict):
                table = tomlkit.inline_table()
                table.update(value)
                _set_value(document, path, table, _section)
            else:
                _set_value(document, path, value, _section)

    def check(text: str) -> None:
        if parse_config(text, warns=False) != parse_config(tomlkit.dumps(expected), warns=False):
            raise ConfigError(f"{file} cannot be edited: write its tables with [headers]")

    try:
        edit_config(file, partial(change, False), check)
    except ConfigError:  # tomlkit misplaces a table with a header among dotted keys
        edit_config(file, partial(change, True), check)


def _section() -> Any:
    return tomlkit.table(is_super_table=True)


def _set_value(parent: Any, path: Sequence[str], value: Any, new_table: Callable[[], Any]) -> None:
    for name in path[:-1]:
        parent = parent.setdefault(name, new_table())
    if value is None:
        parent.pop(path[-1], None)
    else:
        parent[path[-1]] = value


def replace_config(file: Path, content: bytes) -> None:
    """Gives *file* the *content*, with its owner and permissions. Raises ConfigError."""
    target = file.resolve()  # a link stays a link
    try:
        status = target.stat()
        write_atomically(target, content, mode=0o600, durable=True)
        with suppress(PermissionError):
            os.chown(target, status.st_uid, status.st_gid)
        target.chmod(stat.S_IMODE(status.st_mode))
    except OSError as error:
        raise ConfigError(f"{file} cannot be written: {error.strerror}") from None
