"""Finds the Python files of an application, and unloads the modules whose files have changed."""

from __future__ import annotations

import ast
import hashlib
import importlib.util
import linecache
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from types import ModuleType

from edgesdk.graph.source_analysis import is_library, is_library_at

SourceVersions = Mapping[str, str]
"""The SHA-256 of each file by its absolute path; empty for a file that cannot be read."""

_LOADED_VERSION = "__edgesdk_version__"  # the attribute with the SHA-256 that a module ran from


def program_folder(file: Path) -> Path | None:
    """Returns the folder of *file* if the whole folder is one program, otherwise None.

    That is the case if the file is ``__main__.py``, or if the folder is named by a SHA-256, as
    unpacked programs are.
    """
    if file.name == "__main__.py" or re.fullmatch("[0-9a-f]{64}", file.parent.name):
        return file.parent
    return None


def source_files(file: Path, root: Path, imported: Iterable[Path] = ()) -> set[Path]:
    """Returns *file*, the files that it has *imported*, and the user's modules that these import.

    Import statements are read from the source, because those inside functions have not run yet.
    *root* is the application's folder on the import path. All paths are absolute.
    """
    files = set()
    stack = [file, *imported]
    while stack:
        path = stack.pop()
        if path not in files:
            files.add(path)
            stack += _imported_files(path, root)
    return files


def user_modules() -> dict[str, Path]:
    """Returns the file of each imported Python module that is not installed, by name."""
    files = {}
    for name, module in sys.modules.copy().items():  # other threads import meanwhile
        file = vars(module).get("__file__") if isinstance(module, ModuleType) else None
        if not isinstance(file, str) or is_library_at(name, file):
            continue
        if file.endswith(".py") and name != "__main__":
            files[name] = _absolute_path(file)
    return files


@lru_cache(maxsize=1 << 12)
def _absolute_path(file: str) -> Path:
    return Path(os.path.abspath(file))


def versions_of(files: Iterable[str | Path]) -> dict[str, str]:
    """Reads *files*, and returns their :data:`SourceVersions`."""
    versions = dict.fromkeys(map(str, files), "")
    for file in versions:
        with suppress(OSError, ValueError):
            if os.path.isfile(file):
                versions[file] = hashlib.sha256(Path(file).read_bytes()).hexdigest()
    return versions


def is_current(versions: SourceVersions) -> bool:
    """Returns whether the files still have these *versions*."""
    return versions_of(versions) == versions


def note_versions(versions: SourceVersions) -> None:
    """Records the version of its file in each loaded module that *versions* covers, unless the
    module already has one."""
    for name, file in user_modules().items():
        if str(file) in versions:
            vars(sys.modules[name]).setdefault(_LOADED_VERSION, versions[str(file)])


@contextmanager
def without_outdated_modules(
    versions: SourceVersions, earlier: SourceVersions, root: Path
) -> Iterator[None]:
    """Unloads the modules that were loaded from other *versions* of their files, and those that
    import them, so that the ``with`` block imports them anew. If the block raises, the modules that
    it imported are unloaded, and the old ones are restored.

    *earlier* has the versions at the application's last load, for modules that it imported later.
    """
    old_modules = {name: sys.modules[name] for name in _outdated_modules(versions, earlier, root)}
    for file in versions:  # first, because a running operator may import a module again at once
        discard_cached(file)
    importlib.invalidate_caches()
    for name in old_modules:
        _set_module(name, None)

    modules_before = user_modules()
    try:
        yield
    except BaseException:
        for name in user_modules().keys() - modules_before.keys():
            _set_module(name, None)
        for name, module in old_modules.items():
            _set_module(name, module)
        raise


def _outdated_modules(versions: SourceVersions, earlier: SourceVersions, root: Path) -> list[str]:
    """Returns the names of the modules to import anew, each package before its submodules."""
    files = {name: file for name, file in user_modules().items() if str(file) in versions}
    changed_files = set()
    for name, file in files.items():
        current_version = versions[str(file)]
        assumed_version = earlier.get(str(file), current_version)
        loaded_version = vars(sys.modules[name]).get(_LOADED_VERSION, assumed_version)
        if loaded_version != current_version:
            changed_files.add(file)
    if not changed_files:
        return []

    outdated = [name for name, file in files.items() if changed_files & source_files(file, root)]
    # A new package would lack the submodules that stay loaded.
    prefixes = tuple(f"{name}." for name in outdated)
    return sorted(name for name in list(sys.modules) if f"{name}.".startswith(prefixes))


def _set_module(name: str, module: ModuleType | None) -> None:
    """Sets or removes the module *name*, also in its package, where ``from`` looks first."""
    package_name, _, attribute = name.rpartition(".")
    package = getattr(sys.modules.get(package_name), "__dict__", {})
    if module is None:
        del sys.modules[name]
        package.pop(attribute, None)
    else:
        sys.modules[name] = module
        package[attribute] = module


def discard_cached(file: str) -> None:
    """Discards the cached text of *file*, which ids hash, and its bytecode if that is older. Python
    would keep the bytecode of a file that was rewritten within one second."""
    linecache.checkcache(file)
    with suppress(OSError):
        bytecode = importlib.util.cache_from_source(file)
        if os.stat(bytecode).st_mtime_ns <= os.stat(file).st_mtime_ns:
            os.unlink(bytecode)


def _imported_files(file: Path, root: Path) -> Iterator[Path]:
    """Yields the files of the user's modules that the import statements of *file* name."""
    try:
        tree = ast.parse(file.read_bytes())
    except (OSError, SyntaxError, ValueError, RecursionError):
        return  # reported when it is imported

    for node in ast.walk(tree):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        level = getattr(node, "level", 0)  # the number of leading dots of a relative import
        module = getattr(node, "module", None) or ""
        for alias in node.names:
            parts = f"{module}.{alias.name}".strip(".").split(".")
            if level > len(file.parents) or (not level and parts[0] == "edgesdk"):
                continue
            folder = file.parents[level - 1] if level else _folder_containing(parts[0], root)
            yield from _files_along(folder, parts)


def _files_along(folder: Path, parts: Iterable[str]) -> Iterator[Path]:
    """Yields the file of each package and module along a dotted name, starting in *folder*."""
    for part in parts:
        candidates = folder / f"{part}.py", folder / part / "__init__.py"
        yield from filter(Path.is_file, candidates)
        folder /= part


def _folder_containing(package: str, root: Path) -> Path:
    """Returns the folder on the import path that has *package*: *root*, unless it is one of the
    user's and was imported from elsewhere."""
    module = sys.modules.get(package)
    file = getattr(module, "__dict__", {}).get("__file__")
    is_in_root = (root / f"{package}.py").exists() or (root / package).exists()
    if is_in_root or not isinstance(file, str) or package == "__main__" or is_library(module):
        return root
    folder = Path(os.path.abspath(file)).parent
    return folder.parent if hasattr(module, "__path__") else folder
