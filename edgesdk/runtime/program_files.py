"""Selects the files of a program that may be uploaded, and says why the others may not."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from edgesdk.errors import ProgramError
from edgesdk.graph.source_files import program_folder, source_files, user_modules
from edgesdk.support.private_keys import holds_private_key

MAX_PROGRAM_BYTES = 512 << 20
MAX_PROGRAM_FILES = 2000

_PRIVATE_KEY = "contains a private key"
_OUTSIDE = "a link that leads outside the folder"
_NODE_STATE = "node state"
_MODEL = "uploaded separately, as a model"
# A folder is recognised by any of these paths in it, whatever its name.
_FOLDER_MARKS = {
    "a virtual environment": ("pyvenv.cfg", "conda-meta"),
    "version control": ("objects/pack", "hashed_inventory"),
    _NODE_STATE: (
        *("history-owner", "web.token", "web.sqlite", "portal.sqlite", "pool/node.bundle"),
        *(f"{name}-{'[0-9a-f]' * 16}.json" for name in ("roster", "deployments")),
        *(".format-version", ".owner.json", "deployed/.format-version", "programs/.format-version"),
        *("ledger/*.open", "outbox/*.sqlite.lock", "jobs/*.sqlite.lock"),
    ),
}
# What a node with state = "." writes beside the application.
_STATE_ENTRIES = re.compile(
    r"history-owner|history(-clock)?\.json|assignment\.json|home-assistant\.json|web\.token"
    r"|(web|portal)\.sqlite.*|(roster|deployments)-[0-9a-f]{16}\.json|ledger|outbox|jobs|pool"
    r"|site|agent-[0-9a-f]{16}\.pid"
)
_CAMERA_PASSWORD = re.compile(rb"""\buri\s*=\s*["']\w+://[^/\s"':]*:[^\s"']+@""")
_CREDENTIAL_FILES = re.compile(r"\.env(\.(?!example|sample|template).*)?|\.netrc|web\.token")


class ProgramFiles(NamedTuple):
    """Holds the content of each file to upload, and the reason for each file or folder that is
    *left_out*. Both are keyed by the path in the program; a folder's ends in ``/``."""

    contents: dict[str, bytes]
    left_out: dict[str, str]


def is_secret(name: str, data: bytes) -> bool:
    """Returns whether the file at the path *name* holds a private key or other credentials."""
    return bool(_CREDENTIAL_FILES.fullmatch(name.rpartition("/")[2])) or holds_private_key(data)


def select_files(file: Path, *, is_script: bool, models: Collection[Path] = ()) -> ProgramFiles:
    """Reads the application's *file*, a resolved path, and the neighbouring modules that it
    imports; or its whole folder if that is a program. The resolved paths *models* are left out.

    Raises ProgramError if the program is too large, or if code that it needs may not be uploaded,
    and OSError.
    """
    root = file.parent
    code = {file} if is_script else _imported_files(file)
    rules = _Rules(file)
    selected, size = ProgramFiles({}, {}), 0
    for path in sorted(code) if program_folder(file) is None else rules.walk(root):
        name = path.relative_to(root).as_posix()
        reason = _MODEL if path.is_file() and path.resolve() in models else rules.reason(path)
        if not reason:
            size += path.stat().st_size
            _check_size(file, size, len(selected.contents) + 1)
            data = path.read_bytes()
            reason = _reason_in_content(path, data)
        if not reason:
            selected.contents[name] = data
        elif path in code and reason in (_PRIVATE_KEY, _OUTSIDE):
            raise ProgramError(f"{path} is not uploaded: {_remedy(reason)}")
        else:
            selected.left_out[_printable(name) + "/" * path.is_dir()] = reason
    return selected


def _remedy(reason: str) -> str:
    if reason == _OUTSIDE:
        return f"it is {reason}, and the application imports it; replace it with a copy"
    return (
        f"it {reason}, and every node could read it. Install the key on the nodes that need it, "
        "and let the application read it there"
    )


def _check_size(file: Path, size: int, count: int) -> None:
    if size > MAX_PROGRAM_BYTES or count > MAX_PROGRAM_FILES:
        raise ProgramError(
            f"{file.parent} has more than {MAX_PROGRAM_FILES} files or {MAX_PROGRAM_BYTES >> 20} "
            f"MB to upload; move {file.name} and its data to a folder of their own"
        )


def _reason_in_content(path: Path, data: bytes) -> str:
    if holds_private_key(data):
        return _PRIVATE_KEY
    if path.suffix == ".toml" and _CAMERA_PASSWORD.search(data):
        return "contains camera passwords"
    return ""


def _printable(name: str) -> str:
    return name if name.isprintable() else ascii(name)[1:-1]


class _Rules:
    """Judges the paths below the folder of the application's *file* by name and location."""

    def __init__(self, file: Path) -> None:
        self._file, self._root = file, file.parent
        self._folders: dict[Path, str] = {}
        self._root_is_state = _has_mark(self._root, _NODE_STATE)

    def walk(self, folder: Path) -> Iterator[Path]:
        """Yields the files below *folder* in order, and the folders that are left out whole."""
        for path in sorted(folder.iterdir()):
            if path.name == "__pycache__":
                continue
            if path.is_dir() and not self.reason(path):
                yield from self.walk(path)
            else:
                yield path

    def reason(self, path: Path) -> str:
        """Returns why *path* is left out; empty if it is not."""
        if path == self._file:
            return ""
        if reason := self._reason_in_location(path):
            return reason
        if not path.exists():
            return "a broken link"
        target = path.resolve()
        if not target.is_relative_to(self._root):
            return _OUTSIDE
        if target != path and (reason := self._reason_in_location(target)):
            return f"a link to {_printable(str(target.relative_to(self._root)))} ({reason})"
        if path.is_dir():
            return "a link to a folder" if path.is_symlink() else ""
        return "" if path.is_file() else "not a regular file"

    def _reason_in_location(self, path: Path) -> str:
        current = self._root
        for name in path.relative_to(self._root).parts:
            if current == self._root and self._root_is_state and _STATE_ENTRIES.fullmatch(name):
                return _NODE_STATE
            if name in (".git", ".hg", ".svn", "CVS"):
                return "version control"
            if name.startswith("."):
                return "hidden"
            if "\\" in name or re.search("[\x00-\x1f\ud800-\udfff]", name):
                return "its name has a backslash or a control character, or is not UTF-8"
            current /= name
            if reason := self._kind_of_folder(current):
                return reason
        return ""

    def _kind_of_folder(self, path: Path) -> str:
        if path not in self._folders:
            kinds = _FOLDER_MARKS if path.is_dir() and not path.is_symlink() else ()
            self._folders[path] = next((kind for kind in kinds if _has_mark(path, kind)), "")
        return self._folders[path]


def _has_mark(folder: Path, kind: str) -> bool:
    return any(next(folder.glob(pattern), None) for pattern in _FOLDER_MARKS[kind])


def _imported_files(file: Path) -> set[Path]:
    """Returns the source files of *file* below its folder, and all that this process has imported
    from there."""
    root = file.parent
    imported = [path.resolve() for path in user_modules().values()]
    files = source_files(file, root, [path for path in imported if path.is_relative_to(root)])
    return {path for path in files if path.is_relative_to(root)}
