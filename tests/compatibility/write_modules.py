"""Adds the public modules of the installed edgesdk to ``modules.json``.

Run it with the Python of an installation of the release, with its ``test`` extra::

    VENV/bin/python tests/compatibility/write_modules.py

Each path has the ``names`` that must import from it, and the path by which an operator ``id`` names
its functions and classes. The file also has the internal paths of releases up to 0.7.
"""

import importlib
import inspect
import json
import sys
import warnings
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType

import edgesdk
from edgesdk.support.aliases import released_path

# Last, so that edgesdk is the installed one.
sys.path.append(str(Path(__file__).resolve().parents[2]))
from tests.compatibility.interface import MODULES

FILE = Path(__file__).with_name("modules.json")


def exported_modules(package: ModuleType) -> set[str]:
    """Returns the modules below *package* that its ``__all__`` lists, or takes a name from.

    Operator ids name a function or class by the module that defines it, so that path counts too.
    """
    paths = set()
    for name in vars(package).get("__all__", ()):
        # Unlike getattr, this imports a listed submodule.
        value = getattr(__import__(package.__name__, fromlist=[name]), name)
        if inspect.ismodule(value):
            paths.add(value.__name__)
        elif inspect.isclass(value) or inspect.isroutine(value):
            paths.add(value.__module__)
    return {path for path in paths if path.startswith(f"{package.__name__}.")}


def public_modules(root: ModuleType, documented: Iterable[str]) -> set[str]:
    """Returns the *documented* modules, and those that any package in *root* exports."""
    paths = set(documented)
    folder = Path(root.__file__).parent
    for file in folder.rglob("__init__.py"):
        package = ".".join(file.parent.relative_to(folder.parent).parts)
        paths |= exported_modules(importlib.import_module(package))
    return paths


def main() -> None:
    warnings.simplefilter("ignore", DeprecationWarning)
    modules = json.loads(FILE.read_text())

    # A test ensures that MODULES has every module that the manual documents.
    for path in public_modules(edgesdk, MODULES):
        module = importlib.import_module(path)
        entry = modules.setdefault(path, {})
        if module.__name__ == path and module.__spec__.has_location:  # not a former path
            entry.setdefault("id", released_path(path))
        if exported := vars(module).get("__all__"):
            entry["names"] = sorted({*entry.get("names", ()), *exported})

    lines = [f'"{path}": {json.dumps(modules[path], sort_keys=True)}' for path in sorted(modules)]
    FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
