"""Reads user-written TOML and JSON files into structs, with size and encoding checks."""

from __future__ import annotations

import sys
from pathlib import Path

from edgesdk.errors import ConfigError

if sys.version_info >= (3, 11):
    from tomllib import TOMLDecodeError, loads
else:
    from tomli import TOMLDecodeError, loads

__all__ = ["TOMLDecodeError", "loads", "read_text"]


def read_text(path: str | Path, *, most_mib: int, expected: str) -> str:
    """Reads the UTF-8 file at *path*, normalizing line endings.

    Raises ConfigError, which mentions *expected*, if the file is unreadable, larger than *most_mib*
    MiB, or not text.
    """
    try:
        with Path(path).open("rb") as file:
            data = file.read((most_mib << 20) + 1)
    except OSError as error:
        reason = error.strerror or type(error).__name__
        raise ConfigError(f"{path}: {reason}: expected {expected} that can be read") from None
    if len(data) > most_mib << 20:
        raise ConfigError(f"{path}: larger than {most_mib} MiB: expected {expected}")
    try:
        return data.decode("utf-8-sig").replace("\r\n", "\n")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        byte = f"byte 0x{data[error.start]:02x} is not UTF-8"
        raise ConfigError(f"{path}:{line}: {byte}: expected {expected} in UTF-8") from None
