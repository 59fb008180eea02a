"""Checks and packs an application for deployment, in a separate process.

A fresh process sees the files as they are now, knows exactly which neighbouring modules they
import, and may crash without harm.
"""

from __future__ import annotations

import hashlib
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.errors import EdgeError, ProgramError
from edgesdk.graph import Application, load_application
from edgesdk.runtime.programs import PackedProgram, pack_program

_TIMEOUT_S = 300.0
# `-m` would put the working directory first in the path.
_COMMAND = (
    "import sys; sys.path = [p for p in sys.path if p];"
    "from edgesdk.deployment.packing import main; main()"
)


class PackedApplication(msgspec.Struct, frozen=True):
    """An application's *name*, the camera *patterns* in its code, and its *program*, which has no
    data if it is an installed module."""

    name: str
    patterns: tuple[str, ...]
    program: PackedProgram


def pack_application(address: str) -> PackedApplication:
    """Loads the application at *address*, builds its graph and packs it. Raises ProgramError."""
    with tempfile.NamedTemporaryFile() as file:
        try:
            done = subprocess.run(
                [sys.executable, "-B", "-c", _COMMAND, address, file.name],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise ProgramError(f"{address}: importing it took over {_TIMEOUT_S:g} s") from None
        data = file.read()
    if not data:
        last = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise ProgramError(
            f"{address}: importing it ended the process with code {done.returncode} {last}".strip()
        )
    found: PackedApplication | str = msgspec.msgpack.decode(data, type=PackedApplication | str)
    if isinstance(found, str):
        raise ProgramError(found)
    return found


def _pack(address: str) -> PackedApplication:
    app = load_application(address)
    app.build()
    if ":" not in address:
        address = f"{address}:{_attribute(app)}"
    installed = PackedProgram(hashlib.sha256(address.encode()).hexdigest(), b"", address)
    return PackedApplication(app.name, app.cameras or ("*",), pack_program(address) or installed)


def _attribute(app: Application[Any]) -> str:
    """Returns the name of *app* in its module, or ``script`` for an OpenCV script."""
    names = app.function.__globals__.items()
    return next((name for name, value in names if value is app), app.function.__name__)


def main() -> None:
    """Packs the application that the command line names, into the file that it names."""
    address, file = sys.argv[1:]
    found: PackedApplication | str
    try:
        found = _pack(address)
    except EdgeError as error:
        found = str(error)
    Path(file).write_bytes(msgspec.msgpack.encode(found))
