"""Checks and packs an application for deployment, in a separate process.

A fresh process sees the files as they are now, knows exactly which neighbouring modules they
import, and may crash without harm.
"""

from __future__ import annotations

import hashlib
import os
from typing import Any

import msgspec

from edgesdk.errors import EdgeError, ProgramError
from edgesdk.graph import Application, load_application
from edgesdk.runtime.programs import PackedProgram, pack_program
from edgesdk.support.child import Child, ChildFailure, ChildTimeout

_TIMEOUT_S = 300.0


class PackedApplication(msgspec.Struct, frozen=True):
    """An application's *name*, the camera *patterns* in its code, and its *program*, which has no
    data if it is an installed module."""

    name: str
    patterns: tuple[str, ...]
    program: PackedProgram


def pack_application(address: str) -> PackedApplication:
    """Loads the application at *address*, builds its graph and packs it. Raises ProgramError."""
    try:
        child = Child(f"{__name__}:_reply", {"PYTHONDONTWRITEBYTECODE": "1"})
        reply = child.call(os.fsencode(address), _TIMEOUT_S)
    except ChildTimeout:
        raise ProgramError(f"{address}: importing it took over {_TIMEOUT_S:g} s") from None
    except ChildFailure as failure:
        exit_text = f"code {failure.exit_code} {failure.last_error}".strip()
        raise ProgramError(f"{address}: importing it ended the process with {exit_text}") from None
    packed: PackedApplication | str = msgspec.msgpack.decode(reply, type=PackedApplication | str)
    if isinstance(packed, str):
        raise ProgramError(packed)
    return packed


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


def _reply(address: bytes) -> bytes:
    """Returns the packed application, or the whole message of its error."""
    try:
        return msgspec.msgpack.encode(_pack(os.fsdecode(address)))
    except EdgeError as error:
        return msgspec.msgpack.encode(str(error))
