"""Lists the portal's programs: edgesdk applications, and scripts that authors uploaded."""

from __future__ import annotations

import ast
import hashlib
import importlib
import os
import re
import unicodedata
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from edgesdk.errors import PortalError
from edgesdk.graph import Application, load_application
from edgesdk.runtime.scripts.sandbox import check_sandbox
from edgesdk.support.private_keys import holds_private_key

__all__ = ["Program", "Programs", "script_name"]

_BUILT_IN = "edgesdk.programs"
_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,40}")


@dataclass(frozen=True, slots=True)
class Program:
    """A program that jobs can run.

    address: the argument for ``edgesdk run``.
    description: its description.
    script: the file, if it is a sandboxed script.
    """

    name: str
    address: str
    description: str
    script: Path | None = None


class Programs:
    """The built-in programs, the trusted applications at *addresses* (``FILE.py:NAME``), and the
    scripts in *folder*, which only run in the sandbox. Thread-safe.

    Raises GraphError if an address does not name an application.
    """

    def __init__(self, folder: Path, addresses: Iterable[str] = ()) -> None:
        self._folder = folder
        self._by_name: dict[str, Program] = {}
        module = importlib.import_module(_BUILT_IN)
        for name in module.__all__:
            self._add(f"{_BUILT_IN}:{name}", getattr(module, name))
        for address in addresses:
            file, _, name = address.rpartition(":")
            # A job runs in a folder of its own.
            absolute_address = (
                f"{os.path.abspath(file)}:{name}" if file.endswith(".py") else address
            )
            self._add(absolute_address, load_application(absolute_address))

    def _add(self, address: str, application: object) -> None:
        assert isinstance(application, Application)
        description = " ".join((application.__doc__ or "").split())
        title, colon, rest = description.partition(": ")
        if colon and title.lower() == application.name.replace("_", " "):
            description = rest[:1].upper() + rest[1:]  # the page already shows the name
        self._by_name[application.name] = Program(application.name, address, description)

    def all_programs(self) -> list[Program]:
        """Returns all programs, scripts last."""
        scripts = sorted(self._folder.glob("*.py")) if self._folder.is_dir() else []
        return [*self._by_name.values(), *map(_script, scripts)]

    def find(self, name: str) -> Program:
        """Returns the program *name*. Raises PortalError."""
        by_name = {program.name: program for program in self.all_programs()}
        if name not in by_name:
            available = ", ".join(by_name)
            raise PortalError(
                f"there is no program {name[:60]!r}; available programs: {available}", status=404
            )
        return by_name[name]

    def add_script(self, name: str, text: bytes) -> None:
        """Stores an OpenCV script under *name* without running it, replacing an earlier version.

        Raises PortalError for an invalid name, invalid Python or a private key in it, and
        ProgramError if this machine has no sandbox.
        """
        check_sandbox()
        if not _NAME.fullmatch(name) or name in self._by_name:
            raise PortalError(
                f"the name {name[:50]!r}: expected up to 40 letters, digits, '-' and '_', and not "
                "the name of a built-in program"
            )
        try:
            ast.parse(text)
        except (SyntaxError, ValueError, RecursionError, MemoryError) as error:
            line = f"line {error.lineno}: " if isinstance(error, SyntaxError) else ""
            raise PortalError(f"{name}.py, {line}{error.args[0]}") from None
        if holds_private_key(text):
            raise PortalError(
                f"{name}.py contains a private key, which jobs would copy to other machines; "
                "remove it from the script"
            )
        self._folder.mkdir(mode=0o700, exist_ok=True)
        temporary = self._folder / f"{name}.new"
        temporary.write_bytes(text)
        temporary.replace(self._folder / f"{name}.py")


def script_name(file_name: str) -> str:
    """Returns the program name for an uploaded file: ``edges (1).py`` becomes ``edges_1``. A valid
    name, an empty one and a path are returned unchanged."""
    stem = re.sub(r"\.py\Z", "", file_name.strip(), flags=re.IGNORECASE)
    if not stem or _NAME.fullmatch(stem) or "/" in stem:
        return stem
    unaccented = "".join(
        c for c in unicodedata.normalize("NFKD", stem) if not unicodedata.combining(c)
    )
    name = "_".join(re.findall(r"[A-Za-z0-9_-]+", unaccented))
    if not name[:1].isalpha():
        name = f"script_{name}".rstrip("_")
    if len(name) > 41 or any(c.isalnum() and not c.isascii() for c in unaccented):
        # Dropping characters must not make two files replace each other.
        name = f"{name[:34]}_{hashlib.sha256(stem.encode()).hexdigest()[:6]}"
    return name


def _script(file: Path) -> Program:
    description = "An uploaded script; it runs in a sandbox"
    # The job uses a copy, so a later upload does not affect it.
    return Program(file.stem, "script.py:script", description, file)
