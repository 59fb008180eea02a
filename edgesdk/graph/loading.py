"""Imports an application from a file or a module, as its source files are now."""

from __future__ import annotations

import ast
import hashlib
import importlib
import importlib.util
import os
import sys
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, NamedTuple

from edgesdk.errors import EdgeError, GraphError
from edgesdk.graph.application import Application
from edgesdk.graph.place import Place, did_you_mean, format_user_error
from edgesdk.graph.source_analysis import module_location
from edgesdk.graph.source_files import (
    SourceVersions,
    is_current,
    note_versions,
    source_files,
    user_modules,
    versions_of,
    without_outdated_modules,
)

_SOURCES = "__edgesdk_sources__"  # the attribute with the SourceVersions of an application's module


class ImportedApplication(NamedTuple):
    """Holds an *application*, and the *sources* that it was imported from. An installed one has
    none."""

    application: Application[Any]
    sources: SourceVersions


def script_at(address: str) -> str | None:
    """Returns the file of *address* if it names an OpenCV script, otherwise None."""
    where, name = _split(address)
    is_script = _is_file(where) and (name == "script" or (not name and _is_script(where)))
    return where if is_script else None


def import_application(address: str) -> ImportedApplication:
    """Imports the application at *address*, which is no script. Raises GraphError."""
    where, name = _split(address)
    module = _run_file(where) if _is_file(where) else _import_module(where)
    return ImportedApplication(_find(module, where, name), vars(module).get(_SOURCES, {}))


def _split(address: str) -> tuple[str, str]:
    where, _, name = address.rpartition(":") if ":" in address else (address, "", "")
    if not where:
        raise GraphError(f"{address!r}: expected FILE.py:NAME, such as people.py:people")
    return where, name


def _is_file(where: str) -> bool:
    return where.endswith(".py") or os.sep in where


def _find(module: ModuleType, where: str, name: str) -> Application[Any]:
    applications = {
        key: value for key, value in vars(module).items() if isinstance(value, Application)
    }
    if not name:
        if len(applications) == 1:
            return next(iter(applications.values()))
        raise GraphError(f"{where}: {_list_choices(where, applications)}")
    application = applications.get(name)
    if application is not None:
        return application
    other = vars(module).get(name)
    if callable(other) and not isinstance(other, type):
        raise GraphError(f"{where}: {name} is a plain function; write @edge.app above it")
    if other is not None:
        raise GraphError(f"{where}: {name} is {other!r:.40}, not an application")
    suggestion = did_you_mean(name, applications)
    joint = " " if suggestion.endswith("?") else "; "
    raise GraphError(
        f"{where}: has no {name!r}{suggestion}{joint}{_list_choices(where, applications)}"
    )


def _is_script(file: str) -> bool:
    """Returns whether the file imports :mod:`edgesdk.camera`, or OpenCV and nothing of edgesdk,
    without running it."""
    try:
        with open(file, "rb") as text:
            tree = ast.parse(text.read())
    except (OSError, SyntaxError, ValueError, RecursionError):
        return False  # the error is reported when the file is run
    imported = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imported |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and not node.level:
            imported |= {f"{node.module}.{alias.name}" for alias in node.names} | {str(node.module)}
    packages = {name.partition(".")[0] for name in imported}
    return "edgesdk.camera" in imported or ("cv2" in packages and "edgesdk" not in packages)


def _list_choices(where: str, applications: dict[str, Application[Any]]) -> str:
    if not applications:
        return "it has no applications; write @edge.app above a function that takes a camera"
    return "name one of its applications: " + ", ".join(f"{where}:{name}" for name in applications)


def _run_file(file: str) -> ModuleType:
    path = os.path.abspath(file)
    if os.path.isdir(path):
        raise GraphError(f"{file}: is a directory; expected FILE.py:NAME")
    if not os.path.exists(path):
        raise GraphError(f"{file}: no such file (searched in {os.getcwd()})")
    name = "edgesdk_app_" + hashlib.sha256(path.encode()).hexdigest()[:12]
    loaded = sys.modules.get(name)
    earlier = {} if loaded is None else vars(loaded).get(_SOURCES, {})
    if loaded is not None and earlier and is_current(earlier):
        return loaded

    spec = importlib.util.spec_from_file_location(name, path, loader=_AsItIs(name, path))
    if spec is None or spec.loader is None:
        raise GraphError(f"{file}: is not a Python file")
    module, loader = importlib.util.module_from_spec(spec), spec.loader

    def run() -> ModuleType:
        sys.modules[name] = module
        loader.exec_module(module)
        return module

    _prepend_import_path(os.path.dirname(path))
    try:
        return _with_sources(run, Path(path), Path(path).parent, earlier)
    except BaseException as error:
        sys.modules.pop(name, None)
        if loaded is not None:
            sys.modules[name] = loaded
        if isinstance(error, (KeyboardInterrupt, EdgeError)):
            raise
        raise _graph_error(file, path, error) from error


def _import_module(name: str) -> ModuleType:
    """Imports the module *name*. One of the user's own is imported again after a change."""
    before = set(user_modules().values())
    module = _import(name)
    file = user_modules().get(name)
    earlier = vars(module).get(_SOURCES, {})
    if file is None or (earlier and is_current(earlier)):
        return module

    root = file.parents[name.count(".") + hasattr(module, "__path__")]
    earlier = earlier or versions_of({*user_modules().values()} - before)
    return _with_sources(lambda: _import(name), file, root, earlier)


def _with_sources(
    run: Callable[[], ModuleType], file: Path, root: Path, earlier: SourceVersions
) -> ModuleType:
    """Calls *run* to import *file* with current modules, and records its sources in the module.
    *earlier* has those of its last import, which include the dynamically imported ones."""
    versions = versions_of(source_files(file, root, map(Path, earlier)))
    with without_outdated_modules(versions, earlier, root):
        before = user_modules()
        module = run()

    imported = [path for name, path in user_modules().items() if name not in before]
    versions = versions_of(source_files(file, root, imported)) | versions
    note_versions(versions)
    vars(module)[_SOURCES] = versions
    return module


_folders: set[str] = set()


def _prepend_import_path(directory: str) -> None:
    """Puts *directory* first on the import path and unloads other applications' modules with
    conflicting names: two programs may both have a ``tools.py``.
    """
    _folders.add(directory)
    # Located before the path changes, because namespace packages follow it.
    files = {name: module_location(module) for name, module in list(sys.modules.items())}
    if directory in sys.path:
        sys.path.remove(directory)
    sys.path.insert(0, directory)
    for name, file in files.items():
        # The innermost folder: a node's state, with uploaded programs, may be beside its own.
        home = max(
            (folder for folder in _folders if file.startswith(folder + os.sep)), key=len, default=""
        )
        if home not in ("", directory):
            own = os.path.join(directory, name.partition(".")[0])
            if not file.startswith(own) and (os.path.exists(f"{own}.py") or os.path.isdir(own)):
                sys.modules.pop(name, None)


class _AsItIs(SourceFileLoader):
    """Bypasses the bytecode cache, which is stale if a file is rewritten within one second."""

    def get_code(self, fullname: str) -> CodeType:
        code: CodeType = self.source_to_code(self.get_data(self.path), self.path)
        return code


def _import(where: str) -> ModuleType:
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        return importlib.import_module(where)
    except (KeyboardInterrupt, EdgeError):
        raise
    except ModuleNotFoundError as error:
        if error.name and (where == error.name or where.startswith(f"{error.name}.")):
            raise GraphError(
                f"{where}: no such module; expected FILE.py:NAME or package.module:NAME"
            ) from error
        raise _graph_error(where, "", error) from error
    except BaseException as error:
        raise _graph_error(where, "", error) from error


def _graph_error(display_name: str, path: str, error: BaseException) -> GraphError:
    if isinstance(error, SyntaxError):
        place = Place(error.filename or display_name, error.lineno or 1)
        return GraphError(f"{place}: {type(error).__name__}: {error.msg}")
    user_place = Place.of_traceback(error.__traceback__, path) if path else None
    return GraphError(f"{user_place or display_name}: {format_user_error(error)}")
