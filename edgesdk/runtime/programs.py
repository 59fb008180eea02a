"""Distributes programs to nodes as zip files, identified by SHA-256 and unpacked once."""

from __future__ import annotations

import hashlib
import io
import re
import shutil
import sys
import threading
import zipfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Annotated, Any

import msgspec

from edgesdk.errors import ConfigError, ProgramError
from edgesdk.graph.application import program_folder
from edgesdk.stores import check_folder, mark_folder

CHUNK_BYTES = 512 << 10
MAX_ZIP_BYTES = 64 << 20
_MAX_BYTES = 512 << 20
_MAX_FILES = 2000
_MAX_PROGRAMS = 64
_FORMAT = 1
_PREFIX = "program/"
_DATE = (1980, 1, 1, 0, 0, 0)


@dataclass(frozen=True, slots=True)
class PackedProgram:
    """Holds a program packed for transfer. *address* is the application's address in an
    assignment.
    """

    sha256: str
    data: bytes
    address: str


def pack_program(address: str) -> PackedProgram | None:
    """Packs the program behind ``FILE.py:NAME``. Returns None for an installed module.

    The archive holds the file and the neighbouring modules that it has imported in this process, or
    the whole folder if that is a program (see :func:`~edgesdk.graph.application.program_folder`).
    Equal files produce identical bytes. Raises ProgramError.
    """
    where, _, name = address.rpartition(":")
    if not where.endswith(".py"):
        return None
    file = Path(where).resolve()
    folder = program_folder(file)
    try:
        if folder is not None:
            files = [path for path in folder.rglob("*") if path.is_file()]
        else:
            files = [file] if name == "script" else _imported(file)
        packed = io.BytesIO()
        with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
            for path in sorted(files):
                if "__pycache__" not in path.parts:
                    entry = zipfile.ZipInfo(path.relative_to(file.parent).as_posix(), _DATE)
                    archive.writestr(entry, path.read_bytes(), zipfile.ZIP_DEFLATED)
    except OSError as error:
        raise ProgramError(f"{where}: {error.strerror}") from None
    data = packed.getvalue()
    if len(data) > MAX_ZIP_BYTES:
        raise ProgramError(
            f"{where}: the program is {len(data) >> 20} MB; the transfer limit is "
            f"{MAX_ZIP_BYTES >> 20} MB"
        )
    digest = hashlib.sha256(data).hexdigest()
    return PackedProgram(digest, data, f"{_PREFIX}{digest}/{file.name}:{name}")


def _imported(file: Path) -> list[Path]:
    """Returns *file*, and what this process has imported from its folder."""
    found = {file}
    for module in list(sys.modules.values()):
        path = getattr(module, "__file__", None)
        if path and path.endswith(".py"):
            here = Path(path).resolve()
            if here.is_relative_to(file.parent) and "site-packages" not in here.parts:
                found.add(here)
    return list(found)


def unpack_program(data: bytes, folder: Path) -> None:
    """Unpacks the zip *data* into the new *folder*, regular files only, bounded. Raises
    ProgramError, and leaves nothing then."""
    beside = folder.with_name(f".{folder.name}.new")
    shutil.rmtree(beside, ignore_errors=True)
    try:
        left = _MAX_BYTES
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            for entry, path in _entries(archive):
                file = beside / path
                file.parent.mkdir(parents=True, exist_ok=True)
                with archive.open(entry) as packed, file.open("xb") as out:
                    while part := packed.read(min(1 << 20, left + 1)):
                        left -= len(part)
                        if left < 0:
                            raise ProgramError(f"the program has more than {_MAX_BYTES >> 20} MB")
                        out.write(part)
        beside.replace(folder)
    except (zipfile.BadZipFile, NotImplementedError, RuntimeError, EOFError, ValueError) as error:
        raise ProgramError(f"not a readable zip file: {error}") from None
    except OSError as error:
        raise ProgramError(f"cannot unpack a program: {error.strerror}") from None
    finally:
        shutil.rmtree(beside, ignore_errors=True)


def _entries(archive: zipfile.ZipFile) -> Iterator[tuple[zipfile.ZipInfo, PurePosixPath]]:
    found = [entry for entry in archive.infolist() if not entry.is_dir()]
    if not found or len(found) > _MAX_FILES:
        raise ProgramError(f"the program has {len(found)} files; expected 1 to {_MAX_FILES}")
    for entry in found:
        path = PurePosixPath(entry.filename)
        if path.is_absolute() or ".." in path.parts or "\\" in entry.filename:
            raise ProgramError(f"the program has a file {entry.filename!r} outside its folder")
        yield entry, path


class _Piece(msgspec.Struct, frozen=True):
    sha256: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    size: Annotated[int, msgspec.Meta(ge=1, le=MAX_ZIP_BYTES)]
    offset: Annotated[int, msgspec.Meta(ge=0)] = 0
    data: Annotated[bytes, msgspec.Meta(max_length=CHUNK_BYTES)] = b""


class ProgramStore:
    """Stores the programs that administrators upload to this node, in *folder*. Thread-safe."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lock = threading.Lock()

    def put(self, document: Any) -> int:
        """Accepts a chunk of a zip: ``sha256`` and ``size`` of the whole file, ``offset`` and
        ``data``.

        Returns the number of bytes received so far, which is the offset to resume at. For a program
        that is already stored, that is its size. Raises ProgramError.
        """
        try:
            piece = msgspec.convert(document, _Piece)
        except msgspec.ValidationError as error:
            raise ProgramError(f"malformed program.put: {error}") from None
        folder = self._folder / piece.sha256
        part = self._folder / f".{piece.sha256}.part"
        with self._lock:
            check_folder(self._folder, _FORMAT, ProgramError)
            if folder.is_dir():
                folder.touch()
                return piece.size
            try:
                self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                with part.open("ab") as out:
                    if piece.data and out.tell() == piece.offset:
                        out.write(piece.data)
                    there = out.tell()
                if there < piece.size:
                    return there
                data = part.read_bytes()
                part.unlink()
            except OSError as error:
                raise ProgramError(f"cannot store a program: {error.strerror}") from None
            if hashlib.sha256(data).hexdigest() != piece.sha256:
                raise ProgramError("the program does not match its declared SHA-256")
            unpack_program(data, folder)
            with suppress(OSError):  # unmarked is version 1 too
                mark_folder(self._folder, _FORMAT, ProgramError)
            self._discard_oldest()
            return piece.size

    def address(self, app: str) -> str:
        """Resolves ``program/SHA256/FILE:NAME`` to the application's file, and returns other
        addresses unchanged. Raises ConfigError if the program is not stored.
        """
        if not re.match(rf"{_PREFIX}[0-9a-f]{{64}}/", app):
            return app
        check_folder(self._folder, _FORMAT, ConfigError)
        digest, _, rest = app.removeprefix(_PREFIX).partition("/")
        if not (self._folder / digest).is_dir():
            raise ConfigError(f"the program {digest[:12]} of {rest} is not on this node")
        return str(self._folder.absolute() / digest / rest)

    def _discard_oldest(self) -> None:
        """Evicts the least recently used programs beyond 64."""
        found = [path for path in self._folder.iterdir() if not path.name.startswith(".")]
        found.sort(key=lambda path: path.stat().st_mtime, reverse=True)
        for path in found[_MAX_PROGRAMS:]:
            with suppress(OSError):
                shutil.rmtree(path)
