"""Imports an application by its address: ``FILE.py:NAME`` or ``package.module:NAME``.

The part before the colon is the *location*. It is imported again if one of its source files has
changed since the last import.
"""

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

_application_folders: set[str] = set()  # of all application files that this process has run


class ImportedApplication(NamedTuple):
    """Holds an *application*, and the *sources* that it was imported from. An installed one has
    none."""

    application: Application[Any]
    sources: SourceVersions


def script_at(address: str) -> str | None:
    """Returns the file of *address* if it names an OpenCV script, otherwise None."""
    location, name = _split(address)
    if not _is_file(location):
        return None
    is_script = name == "script" or (not name and _is_script(location))
    return location if is_script else None


def import_application(address: str) -> ImportedApplication:
    """Imports the application at *address*, which must not be a script. Raises GraphError."""
    location, name = _split(address)
    module = _run_file(location) if _is_file(location) else _import_current(location)
    application = _find_application(module, location, name)
    return ImportedApplication(application, vars(module).get(_SOURCES, {}))


def _split(address: str) -> tuple[str, str]:
    """Returns the location and the application's name, which may be empty."""
    location, _, name = address.rpartition(":") if ":" in address else (address, "", "")
    if not location:
        raise GraphError(f"{address!r}: expected FILE.py:NAME, such as people.py:people")
    return location, name


def _is_file(location: str) -> bool:
    return location.endswith(".py") or os.sep in location


def _find_application(module: ModuleType, location: str, name: str) -> Application[Any]:
    """Returns the application *name* of *module*, or its only one if *name* is empty."""
    applications = {
        key: value for key, value in vars(module).items() if isinstance(value, Application)
    }
    if not name:
        if len(applications) == 1:
            return next(iter(applications.values()))
        raise GraphError(f"{location}: {_list_choices(location, applications)}")
    if name in applications:
        return applications[name]

    attribute = vars(module).get(name)
    if callable(attribute) and not isinstance(attribute, type):
        raise GraphError(f"{location}: {name} is a plain function; write @edge.app above it")
    if attribute is not None:
        raise GraphError(f"{location}: {name} is {attribute!r:.40}, not an application")

    suggestion = did_you_mean(name, applications)
    separator = " " if suggestion.endswith("?") else "; "
    choices = _list_choices(location, applications)
    raise GraphError(f"{location}: has no {name!r}{suggestion}{separator}{choices}")


def _is_script(file: str) -> bool:
    """Returns whether the file imports :mod:`edgesdk.camera`, or OpenCV and nothing of edgesdk,
    without running it."""
    try:
        with open(file, "rb") as text:
            tree = ast.parse(text.read())
    except (OSError, SyntaxError, ValueError, RecursionError):
        return False  # the error is reported when the file is run

    imported: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imported.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            imported.add(str(node.module))
            imported.update(f"{node.module}.{alias.name}" for alias in node.names)
    packages = {name.partition(".")[0] for name in imported}
    return "edgesdk.camera" in imported or ("cv2" in packages and "edgesdk" not in packages)


def _list_choices(location: str, applications: dict[str, Application[Any]]) -> str:
    if not applications:
        return "it has no applications; write @edge.app above a function that takes a camera"
    addresses = ", ".join(f"{location}:{name}" for name in applications)
    return f"name one of its applications: {addresses}"


def _run_file(file: str) -> ModuleType:
    """Runs *file* as a module, unless it has already run and its sources are unchanged. After a
    failure, the previous module stays loaded."""
    path = os.path.abspath(file)
    if os.path.isdir(path):
        raise GraphError(f"{file}: is a directory; expected FILE.py:NAME")
    if not os.path.exists(path):
        raise GraphError(f"{file}: no such file (searched in {os.getcwd()})")

    name = "edgesdk_app_" + hashlib.sha256(path.encode()).hexdigest()[:12]
    previous_module = sys.modules.get(name)
    previous_versions = {} if previous_module is None else vars(previous_module).get(_SOURCES, {})
    if previous_module is not None and previous_versions and is_current(previous_versions):
        return previous_module

    spec = importlib.util.spec_from_file_location(name, path, loader=_UncachedLoader(name, path))
    if spec is None or spec.loader is None:
        raise GraphError(f"{file}: is not a Python file")
    module = importlib.util.module_from_spec(spec)
    loader = spec.loader

    def run() -> ModuleType:
        sys.modules[name] = module
        loader.exec_module(module)
        return module

    _prepend_import_path(os.path.dirname(path))
    try:
        return _import_with_sources(run, Path(path), Path(path).parent, previous_versions)
    except BaseException as error:
        sys.modules.pop(name, None)
        if previous_module is not None:
            sys.modules[name] = previous_module
        if isinstance(error, (KeyboardInterrupt, EdgeError)):
            raise
        raise _graph_error(file, path, error) from error


def _import_current(name: str) -> ModuleType:
    """Imports the module *name*. One of the user's own is imported again after a change."""
    files_before = set(user_modules().values())
    module = _import(name)
    file = user_modules().get(name)
    previous_versions = vars(module).get(_SOURCES, {})
    if file is None or (previous_versions and is_current(previous_versions)):
        return module

    depth = name.count(".")
    if hasattr(module, "__path__"):  # a package, whose file is NAME/__init__.py
        depth += 1
    root = file.parents[depth]
    if not previous_versions:
        previous_versions = versions_of(set(user_modules().values()) - files_before)
    return _import_with_sources(lambda: _import(name), file, root, previous_versions)


def _import_with_sources(
    run: Callable[[], ModuleType], file: Path, root: Path, previous_versions: SourceVersions
) -> ModuleType:
    """Unloads outdated modules, calls *run* to import *file*, and records the module's sources.

    *previous_versions* has the sources of its last import, including dynamically imported ones.
    """
    versions = versions_of(source_files(file, root, map(Path, previous_versions)))
    with without_outdated_modules(versions, previous_versions, root):
        modules_before = user_modules()
        module = run()

    new_files = [path for name, path in user_modules().items() if name not in modules_before]
    versions = versions_of(source_files(file, root, new_files)) | versions
    note_versions(versions)
    vars(module)[_SOURCES] = versions
    return module


def _prepend_import_path(directory: str) -> None:
    """Puts *directory* first on the import path and unloads other applications' modules with
    conflicting names: two programs may both have a ``tools.py``.
    """
    _application_folders.add(directory)
    modules = sys.modules.copy()
    packages = {name.partition(".")[0] for name in modules}
    conflicts = {package for package in packages if _has_package(directory, package)}

    # Located before the path changes, because namespace packages follow it.
    files = {}
    for name, module in modules.items():
        if name.partition(".")[0] in conflicts:
            files[name] = module_location(module)
    if directory in sys.path:
        sys.path.remove(directory)
    sys.path.insert(0, directory)

    for name, file in files.items():
        belongs_to_other_application = _application_folder_of(file) not in ("", directory)
        own_path = os.path.join(directory, name.partition(".")[0])
        if belongs_to_other_application and not file.startswith(own_path):
            sys.modules.pop(name, None)


def _application_folder_of(file: str) -> str:
    """Returns the folder of the application that *file* belongs to; empty if there is none."""
    # The innermost folder: a node's state, with uploaded programs, may be beside its own.
    folder = file.rpartition(os.sep)[0]
    while folder and folder not in _application_folders:
        folder = folder.rpartition(os.sep)[0]
    return folder


def _has_package(directory: str, package: str) -> bool:
    """Returns whether *directory* has a top-level module or folder named *package*."""
    package_path = os.path.join(directory, package)
    return os.path.exists(f"{package_path}.py") or os.path.isdir(package_path)


class _UncachedLoader(SourceFileLoader):
    """Bypasses the bytecode cache, which is stale if a file is rewritten within one second."""

    def get_code(self, fullname: str) -> CodeType:
        code: CodeType = self.source_to_code(self.get_data(self.path), self.path)
        return code


def _import(name: str) -> ModuleType:
    """Imports the module *name*, also from the working directory. Raises GraphError."""
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        return importlib.import_module(name)
    except (KeyboardInterrupt, EdgeError):
        raise
    except ModuleNotFoundError as error:
        if error.name and (name == error.name or name.startswith(f"{error.name}.")):
            raise GraphError(
                f"{name}: no such module; expected FILE.py:NAME or package.module:NAME"
            ) from error
        raise _graph_error(name, "", error) from error
    except BaseException as error:
        raise _graph_error(name, "", error) from error


def _graph_error(display_name: str, path: str, error: BaseException) -> GraphError:
    """Converts an *error* from importing the user's code, with its line in *path* if possible."""
    if isinstance(error, SyntaxError):
        place = Place(error.filename or display_name, error.lineno or 1)
        return GraphError(f"{place}: {type(error).__name__}: {error.msg}")
    user_place = Place.of_traceback(error.__traceback__, path) if path else None
    return GraphError(f"{user_place or display_name}: {format_user_error(error)}")
