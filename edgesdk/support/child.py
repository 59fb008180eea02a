"""Calls a function in a new Python process, whose reply has a pipe of its own.

Libraries, ``sitecustomize`` and users' code all write to standard output, so it carries no reply.
"""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
import threading
from collections.abc import Mapping

from edgesdk.errors import EdgeError

# `-m` would put the working directory first in the path.
_PROGRAM = (
    "import sys; sys.path = [p for p in sys.path if p];"
    "from edgesdk.support.child import main; main()"
)


class ChildFailure(Exception):
    """A child ended without a reply. The message is the last line of its standard error."""


class ChildTimeout(ChildFailure):
    """A child was killed at its time limit."""


class Child:
    """Starts a process for one call of *function*, ``module:name``, which takes and returns bytes.

    *environment* is added to this process's. Raises OSError.
    """

    def __init__(self, function: str, environment: Mapping[str, str] | None = None) -> None:
        self._reply, writer = os.pipe()
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-c", _PROGRAM, function, str(writer)],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                pass_fds=[writer],
                env={**os.environ, **(environment or {})},
            )
        except BaseException:
            os.close(self._reply)
            raise
        finally:
            os.close(writer)

    def call(self, request: bytes, timeout: float) -> bytes:
        """Returns the reply to *request* within *timeout* seconds. Call it exactly once.

        The request travels through a pipe, so it may hold secrets. Raises ChildFailure.
        """
        replies: list[bytes] = []

        def read_reply() -> None:
            with open(self._reply, "rb") as pipe:
                replies.append(pipe.read())

        reader = threading.Thread(target=read_reply, name="child reply", daemon=True)
        reader.start()
        with self._process:
            try:
                _, errors = self._process.communicate(request, timeout)
            except subprocess.TimeoutExpired:
                raise ChildTimeout(f"no reply within {timeout:g} s") from None
            finally:
                self._process.kill()
        reader.join()
        if code := self._process.returncode:
            last_line = errors.decode(errors="replace").strip().rpartition("\n")[2]
            raise ChildFailure(last_line if last_line and code > 0 else "its process was killed")
        return replies[0]

    def kill(self) -> None:
        """Makes :meth:`call` raise ChildFailure. Any thread."""
        self._process.kill()


def main() -> None:
    """Runs in the child. An EdgeError becomes the message of the ChildFailure."""
    function, descriptor = sys.argv[1], int(sys.argv[2])
    os.set_inheritable(descriptor, False)
    module, _, name = function.partition(":")
    try:
        reply = getattr(importlib.import_module(module), name)(sys.stdin.buffer.read())
    except EdgeError as error:
        sys.exit("\n" + str(error).partition("\n")[0])
    with open(descriptor, "wb") as pipe:
        pipe.write(reply)
