"""Keeps the former paths and names of modules importable, from the tables in ``moved_modules.py``.

``import edgesdk`` installs the import hook, so this module must stay quick to import.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
import warnings
from collections.abc import Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, FrameType, ModuleType
from typing import Any

from edgesdk.support.moved_modules import (
    MOVED_MODULES,
    PATHS_IN_IDS,
    PUBLIC_PATHS,
    RENAMED,
    SPLIT_OFF,
)

_PREFIX = "edgesdk."


def new_paths(module: str) -> tuple[str, ...]:
    """Returns the modules that now hold the names of *module*; empty if it has not moved."""
    if not module.startswith(_PREFIX):
        return ()
    target = MOVED_MODULES.get(module.removeprefix(_PREFIX), ())
    targets = (target,) if isinstance(target, str) else target
    return tuple(_PREFIX + name for name in targets)


def released_path(module: str) -> str:
    """Returns the path by which operator ids name *module*."""
    for origin, parts in SPLIT_OFF.items():
        if module in (_PREFIX + part for part in parts):
            return released_path(_PREFIX + origin)
    for old, new in PATHS_IN_IDS.items():
        if _PREFIX + new == module:
            return _PREFIX + old
    return module


def outside_caller() -> tuple[FrameType, int]:
    """Returns the first frame outside edgesdk, and its ``stacklevel`` as seen by the caller."""
    frame = sys._getframe(1)
    level = 1
    while frame.f_back is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in ("edgesdk", "importlib") and not package.startswith("_frozen_importlib"):
            break
        if "importlib._bootstrap" not in frame.f_code.co_filename:  # warnings.warn skips these
            level += 1
        frame = frame.f_back
    return frame, level


def forward_moved_names(module: str) -> None:
    """Keeps the names that have left *module*, a key of a table, accessible through it.

    A module with a ``__getattr__`` of its own calls :func:`find_moved_name` there.
    """
    vars(sys.modules[module]).setdefault("__getattr__", partial(find_moved_name, module))


def find_moved_name(module: str, name: str) -> Any:
    """Returns *name*, which has left *module*, or a submodule. Raises AttributeError."""
    if name == "__all__" and new_paths(module):
        return _star_names(module)

    # `from package import submodule` asks here first.
    may_be_submodule = "__path__" in vars(sys.modules[module]) and not name.startswith("__")
    if may_be_submodule and importlib.util.find_spec(f"{module}.{name}") is not None:
        return importlib.import_module(f"{module}.{name}")
    return _moved_attribute(module, name)


def _successors(module: str) -> list[str]:
    """Returns the new paths of *module*, and then those of names that have moved on from there."""
    paths = list(new_paths(module))
    for path in paths:
        paths += [later for later in new_paths(path) if later not in (module, *paths)]
    return paths


def _star_names(module: str) -> list[str]:
    """Returns what ``import *`` takes from a *module* without ``__all__``, with the moved names."""
    names = set(vars(sys.modules[module]))
    for path in _successors(module):
        for name, value in vars(importlib.import_module(path)).items():
            if not isinstance(value, ModuleType) and getattr(value, "__module__", path) == path:
                names.add(name)
    return sorted(name for name in names if not name.startswith("_"))


def _moved_attribute(module: str, name: str) -> Any:
    if not name.startswith("__"):
        for path in (module, *_successors(module)):
            home = importlib.import_module(path)
            new_name = RENAMED.get(path.removeprefix(_PREFIX), {}).get(name, name)
            is_exported = path != module and name in vars(home).get("__all__", ())
            if new_name != name or name in vars(home) or is_exported:
                _warn(module, f"{module}.{name} is deprecated; use {path}.{new_name}")
                return getattr(home, new_name)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def _warn(module: str, text: str) -> None:
    if module.removeprefix(_PREFIX) not in PUBLIC_PATHS:
        warnings.warn(text, DeprecationWarning, stacklevel=outside_caller()[1])


class _ForwardingLoader(SourceFileLoader):
    """Loads a module that still exists, but has lost names."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        forward_moved_names(module.__name__)


class _AliasImporter:
    """The finder and loader of former paths."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        has_renamed = name.startswith(_PREFIX) and name.removeprefix(_PREFIX) in RENAMED
        if not new_paths(name) and not has_renamed:
            return None

        # A folder that an upgrade left behind has no loader: it would be a namespace package.
        on_disk = PathFinder.find_spec(name, path)
        if on_disk is not None and on_disk.loader is not None:
            if isinstance(on_disk.loader, SourceFileLoader):
                on_disk.loader = _ForwardingLoader(name, on_disk.loader.path)
            return on_disk
        if has_renamed:  # it exists, so another finder has it
            return None

        child_prefix = name.removeprefix(_PREFIX) + "."
        was_package = any(old.startswith(child_prefix) for old in MOVED_MODULES)
        return importlib.util.spec_from_loader(name, self, is_package=was_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, alias: ModuleType) -> None:
        old = alias.__name__
        paths = new_paths(old)
        _warn(old, f"{old} is deprecated; use {' and '.join(paths)}")
        home = importlib.import_module(paths[0])
        moved_whole = isinstance(MOVED_MODULES[old.removeprefix(_PREFIX)], str)
        if moved_whole and not hasattr(alias, "__path__"):
            sys.modules[old] = home  # the same object, so that patching it still takes effect
            return
        # A package stays an object of its own: importing its former submodules sets attributes on
        # it, which would hide the new package's submodules of the same name.
        forward_moved_names(old)
        alias.__doc__ = home.__doc__
        if "__all__" in vars(home):
            vars(alias)["__all__"] = home.__all__

    def get_code(self, name: str) -> CodeType:
        """Lets ``python -m`` run a former path."""
        new = new_paths(name)[0]
        spec: Any = importlib.util.find_spec(new)
        code: CodeType = spec.loader.get_code(new)
        return code


def install() -> None:
    """Installs the import hook."""
    sys.meta_path.insert(0, _AliasImporter())
