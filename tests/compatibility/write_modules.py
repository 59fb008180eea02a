"""Adds the module paths of the installed edgesdk to ``modules.json``, which has all released ones.

Run it with the Python of an installation of the release, with its ``test`` extra::

    VENV/bin/python tests/compatibility/write_modules.py

Each path has the ``names`` that must import from it, and the path by which an operator ``id`` names
its functions and classes.
"""

import importlib
import json
import warnings
from pathlib import Path

import edgesdk
from edgesdk.support.aliases import released_path
from edgesdk.support.moved_modules import MOVED_MODULES

FILE = Path(__file__).with_name("modules.json")


def main() -> None:
    warnings.simplefilter("ignore", DeprecationWarning)
    modules = json.loads(FILE.read_text())

    package = Path(edgesdk.__file__).parent
    for file in package.rglob("*.py"):
        parts = file.relative_to(package.parent).with_suffix("").parts
        path = ".".join(parts).removesuffix(".__init__")
        if file.stem != "__main__" and file.stem.isidentifier():  # not PyInstaller's hook
            modules.setdefault(path, {}).setdefault("id", released_path(path))

    former_paths = {f"edgesdk.{path}" for path in MOVED_MODULES}
    for path in former_paths | {path for path in modules if "id" in modules[path]}:
        entry = modules.setdefault(path, {})
        if exported := vars(importlib.import_module(path)).get("__all__"):
            entry["names"] = sorted({*entry.get("names", ()), *exported})

    lines = [f'"{path}": {json.dumps(modules[path], sort_keys=True)}' for path in sorted(modules)]
    FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
