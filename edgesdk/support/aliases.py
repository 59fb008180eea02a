"""Keeps the former paths of moved modules importable, from the table in ``moved_modules.py``.

``import edgesdk`` installs the import hook, so this module must stay quick to import.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
import warnings
from collections.abc import Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from types import CodeType, FrameType, ModuleType
from typing import Any

from edgesdk.support.moved_modules import MOVED_MODULES, PUBLIC_PATHS

_PREFIX = "edgesdk."


def new_paths(module: str) -> tuple[str, ...]:
    """Returns the modules that now hold the names of *module*; empty if it has not moved."""
    if not module.startswith(_PREFIX):
        return ()
    target = MOVED_MODULES.get(module.removeprefix(_PREFIX), ())
    targets = (target,) if isinstance(target, str) else target
    return tuple(_PREFIX + name for name in targets)


def released_path(module: str) -> str:
    """Returns the path that *module* had before it moved. Operator ids contain that path."""
    for old, new in MOVED_MODULES.items():
        if isinstance(new, str) and _PREFIX + new == module:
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
    """Keeps the names that have left *module*, a key of the table, accessible through it."""
    vars(sys.modules[module])["__getattr__"] = partial(find_moved_name, module)


def find_moved_name(module: str, name: str) -> Any:
    """Returns *name*, which has left *module*, or a submodule. Raises AttributeError."""
    # `from package import submodule` asks here first.
    may_be_submodule = "__path__" in vars(sys.modules[module]) and not name.startswith("__")
    if may_be_submodule and importlib.util.find_spec(f"{module}.{name}") is not None:
        return importlib.import_module(f"{module}.{name}")
    return _moved_attribute(module, name)


def _moved_attribute(module: str, name: str) -> Any:
    if not name.startswith("__"):
        for path in new_paths(module):
            home = importlib.import_module(path)
            if name in vars(home) or name in vars(home).get("__all__", ()):
                _warn(module, f"{module}.{name} is deprecated; use {path}.{name}")
                return getattr(home, name)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def _warn(module: str, text: str) -> None:
    if module.removeprefix(_PREFIX) not in PUBLIC_PATHS:
        warnings.warn(text, DeprecationWarning, stacklevel=outside_caller()[1])


class _AliasImporter:
    """The finder and loader of former paths."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not new_paths(name):
            return None
        # A folder that an upgrade left behind has no loader: it would be a namespace package.
        on_disk = PathFinder.find_spec(name, path)
        if on_disk is not None and on_disk.loader is not None:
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
