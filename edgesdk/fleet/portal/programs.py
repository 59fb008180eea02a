"""Lists the portal's programs: edgesdk applications, and scripts that authors uploaded."""

from __future__ import annotations

import ast
import hashlib
import importlib
import json
import os
import re
import unicodedata
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from edgesdk.errors import EdgeError, PortalError, UsageError
from edgesdk.graph import Application, compile_applications
from edgesdk.graph.application_params import keyword_parameters
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.runtime.loader import load_application
from edgesdk.runtime.scripts.sandbox import check_sandbox
from edgesdk.support.model_references import is_address, is_path, split_size
from edgesdk.support.private_keys import holds_private_key
from edgesdk.support.toml.structs import format_value

__all__ = ["Program", "Programs", "script_name"]

_BUILT_IN = "edgesdk.programs"
_MAX_PARAMS_BYTES = 32 << 10
_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,40}")
# The file and line of a graph's error are the server's, and do not help a user.
_PLACE = re.compile(r"/[^:]*\.py:\d+: ")


class _NotAName(Exception):
    """A model is a file or an address, which only the job itself may open."""


@dataclass(frozen=True, slots=True)
class Program:
    """A program that jobs can run.

    address: the argument for ``edgesdk run``.
    description: its description.
    script: the file, if it is a sandboxed script.
    application: the application, unless it is a script.
    """

    name: str
    address: str
    description: str
    script: Path | None = None
    application: Application[Any] | None = None

    def parameters(self) -> dict[str, str]:
        """Returns each parameter's default as JSON; empty if it has none that JSON can hold."""
        defaults = {}
        declared = keyword_parameters(self.application.function) if self.application else {}
        for name, parameter in declared.items():
            defaults[name] = ""
            default = parameter.default
            with suppress(TypeError, ValueError):
                defaults[name] = json.dumps(
                    dict(default) if isinstance(default, Mapping) else default
                )
        defaults.pop("**", None)
        if self._is_built_in:
            defaults.pop("fps", None)  # the job's frame rate replaces it
        return defaults

    @property
    def _is_built_in(self) -> bool:
        return self.address.startswith(f"{_BUILT_IN}:")

    def check_rate(self, params: Mapping[str, Any], fps: float) -> None:
        """Raises PortalError if *params* contradict the job's frame rate *fps*."""
        if self._is_built_in and params.get("fps", fps) != fps:
            raise PortalError(
                f"parameter fps = {format_value(params['fps'])}: the job's frame rate, {fps:g}, "
                "replaces it; leave it out, and set that rate"
            )

    def check_models(self, params: Mapping[str, Any]) -> None:
        """Raises PortalError if *params* name a model or a class that this machine lacks."""
        registry = ModelRegistry()

        def resolve(reference: str) -> ModelCard:
            model = split_size(reference)[0]
            if is_path(model) or is_address(model):
                raise _NotAName
            return registry.resolve(reference)

        try:
            if self.application is not None and params:
                with suppress(_NotAName):
                    compile_applications([(self.application.with_params(**params), "c")], resolve)
        except EdgeError as error:
            raise PortalError(_PLACE.sub("", str(error))) from None

    def check_params(self, params: Mapping[str, Any], *, allows_locations: bool) -> None:
        """Raises PortalError unless the program can be built with *params*. Without
        *allows_locations*, no value may be a path or an address, which a job would open."""
        if params and self.application is None:
            raise PortalError(f"{self.name} is a script, which has no parameters")
        if len(json.dumps(params)) > _MAX_PARAMS_BYTES:
            raise PortalError(f"the parameters have more than {_MAX_PARAMS_BYTES >> 10} kB")

        for name, value in _single_values(params):
            if value is None:
                raise PortalError(f"parameter {name} is null; leave it out to use its default")
            text = split_size(value.strip())[0] if isinstance(value, str) else ""
            if (is_path(text) or is_address(text)) and not allows_locations:
                raise PortalError(
                    f"parameter {name} = {format_value(value)}: only an admin may give a path or "
                    "an address; for a model, give its name",
                    status=403,
                )

        try:
            if self.application is not None and params:
                self.application.with_params(**params).build()
        except UsageError as error:
            raise PortalError(_PLACE.sub("", str(error))) from None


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
        self._by_name[application.name] = Program(
            application.name, address, description, application=application
        )

    def all_programs(self) -> list[Program]:
        """Returns all programs, scripts last."""
        scripts = sorted(self._folder.glob("*.py")) if self._folder.is_dir() else []
        return [*self._by_name.values(), *map(_script, scripts)]

    def find(self, name: str, among: Sequence[Program] = ()) -> Program:
        """Returns the program *name*, by default *among* all. Raises PortalError."""
        by_name = {program.name: program for program in among or self.all_programs()}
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
                f"the name {name[:50]!r}: expected up to 41 letters, digits, '-' and '_', and not "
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

    def delete_script(self, name: str) -> None:
        """Deletes the script *name*. Raises PortalError if there is none."""
        scripts = {program.name: program.script for program in self.all_programs()}
        file = scripts.get(name)
        if file is None:
            raise PortalError(f"there is no script {name[:60]!r}", status=404)
        file.unlink()


def _single_values(params: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    """Yields each key and value inside *params* that is no container, with its parameter."""
    pending = list(params.items())
    while pending:
        name, value = pending.pop()
        if isinstance(value, dict):
            value = [*value, *value.values()]
        if isinstance(value, list):
            pending += [(name, item) for item in value]
        else:
            yield name, value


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
