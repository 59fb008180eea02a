"""Distributes programs to nodes as zip files, identified by SHA-256 and unpacked once."""

from __future__ import annotations

import hashlib
import io
import os
import re
import shutil
import threading
import zipfile
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Annotated, Any

import msgspec

from edgesdk.errors import ConfigError, ProgramError
from edgesdk.runtime.program_files import (
    MAX_PROGRAM_BYTES,
    MAX_PROGRAM_FILES,
    is_secret,
    select_files,
)
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import check_folder, mark_folder
from edgesdk.support.verbs import read_body

UPLOADED_FOLDER = "programs"
"""The folder in a node's state for the programs of ``edgesdk manage`` and portal jobs."""

CHUNK_BYTES = 512 << 10
MAX_ZIP_BYTES = 64 << 20
_MAX_PROGRAMS = 64  # the latest uploads that are kept besides those in use
_FORMAT = 1
_PREFIX = "program/"
_BAD_ZIP = (zipfile.BadZipFile, zlib.error, RuntimeError, EOFError, ValueError)
_DATE = (1980, 1, 1, 0, 0, 0)


@dataclass(frozen=True, slots=True)
class PackedProgram:
    """Holds a program packed for transfer.

    *address* is the application's address in an assignment. *files* has the size of each file in
    bytes, and *left_out* the reason for each path that was not packed.
    """

    sha256: str
    data: bytes
    address: str
    files: dict[str, int] = field(default_factory=dict, compare=False)
    left_out: dict[str, str] = field(default_factory=dict, compare=False)


def pack_program(address: str, models: Collection[Path] = ()) -> PackedProgram | None:
    """Packs the program behind ``FILE.py:NAME``. Returns None for an installed module.

    The archive holds what :func:`~edgesdk.runtime.program_files.select_files` selects, so never a
    private key. Equal files produce identical bytes. *models* are the resolved paths of files that
    the nodes receive anyway; they are left out if they are large. Raises ProgramError.
    """
    location, _, name = address.rpartition(":")
    if not location.endswith(".py"):
        return None
    file = Path(location).resolve()
    try:
        # Small ones stay, so that a program keeps its version and its code can open them.
        models_inside = {path for path in models if path.is_relative_to(file.parent)}
        are_large = sum(path.stat().st_size for path in models_inside) > MAX_ZIP_BYTES // 2
        contents, left_out = select_files(
            file, is_script=name == "script", models=models if are_large else ()
        )
    except OSError as error:
        raise ProgramError(f"{error.filename or location}: {error.strerror}") from None

    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        for path, content in contents.items():
            archive.writestr(zipfile.ZipInfo(path, _DATE), content, zipfile.ZIP_DEFLATED)
    data = packed.getvalue()
    if len(data) > MAX_ZIP_BYTES:
        raise ProgramError(
            f"{location}: the program is {len(data) >> 20} MB; the transfer limit is "
            f"{MAX_ZIP_BYTES >> 20} MB"
        )
    digest = hashlib.sha256(data).hexdigest()
    sizes = {path: len(content) for path, content in contents.items()}
    return PackedProgram(digest, data, f"{_PREFIX}{digest}/{file.name}:{name}", sizes, left_out)


def upload_program(
    program: PackedProgram,
    put: Callable[[dict[str, Any]], int],
    chunk_bytes: Callable[[], int] = lambda: CHUNK_BYTES,
    progress: Callable[[int, int], object] = lambda done, total: None,
) -> None:
    """Sends *program* in chunks to *put*, which calls a node's :meth:`ProgramStore.put`.

    *chunk_bytes* returns the size of the next chunk. For a large program, *progress* receives the
    bytes sent so far and the total. Raises ProgramError if the node takes nothing of a chunk.
    """
    piece = {"sha256": program.sha256, "size": len(program.data)}
    offset = put(piece)
    while offset < len(program.data):
        data = program.data[offset : offset + min(CHUNK_BYTES, chunk_bytes())]
        received = put({**piece, "offset": offset, "data": data})
        if received == offset:
            raise ProgramError(f"the program's upload stalls at byte {offset}; see the node's log")
        offset = received
        if len(program.data) > CHUNK_BYTES:
            progress(offset, len(program.data))


def version_of_address(address: str) -> str:
    """Returns the SHA-256 of the uploaded program at *address*; empty for any other application."""
    match = re.search(r"/([0-9a-f]{64})/[^/]+\Z", address)
    return match[1] if match else ""


def unpack_program(data: bytes, folder: Path) -> None:
    """Unpacks the regular files of the zip *data* into the new *folder*, within the size limits.

    Raises ProgramError, and then leaves nothing behind.
    """
    temporary = folder.with_name(f".{folder.name}.new")
    shutil.rmtree(temporary, ignore_errors=True)
    try:
        remaining_bytes = MAX_PROGRAM_BYTES
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            for entry, path in _entries(archive):
                file = temporary / path
                file.parent.mkdir(parents=True, exist_ok=True)
                with archive.open(entry) as packed, file.open("xb") as out:
                    while part := packed.read(min(1 << 20, remaining_bytes + 1)):
                        remaining_bytes -= len(part)
                        if remaining_bytes < 0:
                            raise ProgramError(
                                f"the program has more than {MAX_PROGRAM_BYTES >> 20} MB"
                            )
                        out.write(part)
                    # A folder that exists counts as complete, also after a power cut.
                    out.flush()
                    os.fsync(out.fileno())
        temporary.replace(folder)
    except _BAD_ZIP as error:
        raise ProgramError(f"not a readable zip file: {error}") from None
    except OSError as error:
        raise ProgramError(f"cannot unpack a program: {error.strerror}") from None
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def _entries(archive: zipfile.ZipFile) -> Iterator[tuple[zipfile.ZipInfo, PurePosixPath]]:
    files = [entry for entry in archive.infolist() if not entry.is_dir()]
    if not files or len(files) > MAX_PROGRAM_FILES:
        raise ProgramError(f"the program has {len(files)} files; expected 1 to {MAX_PROGRAM_FILES}")
    for entry in files:
        path = PurePosixPath(entry.filename)
        if path.is_absolute() or ".." in path.parts or "\\" in entry.filename:
            raise ProgramError(f"the program has a file {entry.filename!r} outside its folder")
        yield entry, path


def _secrets_in_zip(data: bytes) -> list[str]:
    """Returns the files with secrets among those that :func:`unpack_program` would write."""
    names = []
    remaining_bytes = MAX_PROGRAM_BYTES
    with suppress(*_BAD_ZIP, OSError), zipfile.ZipFile(io.BytesIO(data)) as archive:
        for entry in archive.infolist():
            remaining_bytes -= entry.file_size
            if remaining_bytes >= 0 and is_secret(entry.filename, archive.read(entry)):
                names.append(entry.filename)
    return names


class _Piece(msgspec.Struct, frozen=True):
    sha256: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    size: Annotated[int, msgspec.Meta(ge=1, le=MAX_ZIP_BYTES)]
    offset: Annotated[int, msgspec.Meta(ge=0)] = 0
    data: Annotated[bytes, msgspec.Meta(max_length=CHUNK_BYTES)] = b""


class ProgramStore:
    """Stores the programs that administrators upload to this node, in *folder*. Thread-safe.

    *needed* returns the digests of the programs that must not be evicted.
    """

    def __init__(self, folder: Path, needed: Callable[[], Collection[str]] = tuple) -> None:
        self._folder = folder
        self._needed = needed
        self._lock = threading.Lock()
        self._secrets: dict[str, list[str]] = {}

    def put(self, document: Any) -> int:
        """Accepts a chunk of a zip, and returns the number of bytes received so far.

        *document* has the ``sha256`` and ``size`` of the whole file, and ``offset`` and ``data``.
        The result is the offset to resume at. For a program that is already stored, that is its
        size. Raises ProgramError.
        """
        piece = read_body(document, _Piece, ProgramError, "malformed program.put")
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
                    received = out.tell()
                if received < piece.size:
                    return received
                data = part.read_bytes()
                part.unlink()
            except OSError as error:
                raise ProgramError(f"cannot store a program: {error.strerror}") from None
            self._add(piece.sha256, data)
            return piece.size

    def has_program(self, digest: str) -> bool:
        return (self._folder / digest).is_dir()

    def add(self, digest: str, data: bytes) -> None:
        """Stores the whole zip *data*, whose SHA-256 must be *digest*. Raises ProgramError."""
        with self._lock:
            check_folder(self._folder, _FORMAT, ProgramError)
            if not self.has_program(digest):
                self._add(digest, data)

    def read(self, digest: str, offset: int, length: int = CHUNK_BYTES) -> bytes:
        """Returns a chunk of up to *length* bytes of the zip of a stored program.

        Raises ProgramError, also if the program contains secrets.
        """
        try:
            if self._secret_files(digest):
                raise ProgramError(
                    f"the program {digest[:12]} contains a private key or other credentials, so it "
                    "is not passed on; deploy it again from its source"
                )
            with self._archive(digest).open("rb") as file:
                file.seek(offset)
                return file.read(min(length, CHUNK_BYTES))
        except OSError as error:
            raise ProgramError(f"the program {digest[:12]}: {error.strerror}") from None

    def _secret_files(self, digest: str) -> list[str]:
        """Returns the files of a program that hold secrets. Raises OSError.

        It reads the zip if there is one: that is what peers get, and it outlives a file that was
        deleted from the folder.
        """
        if digest not in self._secrets:
            archive = self._archive(digest)
            folder = self._folder / digest
            if archive.exists() or not folder.is_dir():
                self._secrets[digest] = _secrets_in_zip(archive.read_bytes())
            else:
                paths = filter(Path.is_file, folder.rglob("*"))
                files = {str(path.relative_to(folder)): path for path in paths}
                names = [name for name, path in files.items() if is_secret(name, path.read_bytes())]
                self._secrets[digest] = sorted(names)
        return self._secrets[digest]

    def shortened(self, message: str) -> str:
        """Returns *message* with the paths of stored files as their authors know them."""
        return re.sub(rf"[^\s(\"']*{re.escape(self._folder.name)}/[0-9a-f]{{64}}/", "", message)

    def _archive(self, digest: str) -> Path:
        return self._folder / f".{digest}.zip"

    def _add(self, digest: str, data: bytes) -> None:
        if hashlib.sha256(data).hexdigest() != digest:
            raise ProgramError("the program does not match its declared SHA-256")
        if secrets := _secrets_in_zip(data):
            raise ProgramError(
                f"the program was refused, because {secrets[0]!r} in it holds a private key or "
                "other credentials. Leave that file out"
            )
        self._secrets[digest] = []
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_atomically(self._archive(digest), data, durable=True)
            unpack_program(data, self._folder / digest)
        except OSError as error:
            raise ProgramError(f"cannot store a program: {error.strerror}") from None
        except ProgramError:
            self._archive(digest).unlink(missing_ok=True)
            raise
        with suppress(OSError):  # unmarked is version 1 too
            mark_folder(self._folder, _FORMAT, ProgramError)
        self._discard_oldest()

    def address(self, app: str) -> str:
        """Resolves ``program/SHA256/FILE:NAME`` to the application's file.

        Other addresses are returned unchanged. Raises ConfigError if the program is not stored.
        """
        if not re.match(rf"{_PREFIX}[0-9a-f]{{64}}/", app):
            return app
        check_folder(self._folder, _FORMAT, ConfigError)
        digest, _, rest = app.removeprefix(_PREFIX).partition("/")
        if not (self._folder / digest).is_dir():
            raise ConfigError(f"the program {digest[:12]} of {rest} is not on this node")
        return str(self._folder.absolute() / digest / rest)

    def _discard_oldest(self) -> None:
        """Evicts the least recently used programs beyond 64, not counting needed ones."""
        needed = self._needed()
        programs = [path for path in self._folder.iterdir() if not path.name.startswith(".")]
        evictable = [path for path in programs if path.name not in needed]
        evictable.sort(key=lambda path: path.stat().st_mtime, reverse=True)
        for path in evictable[_MAX_PROGRAMS:]:
            with suppress(OSError):
                shutil.rmtree(path)
                self._archive(path.name).unlink()
