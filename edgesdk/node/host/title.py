"""Hides credentials in the process's command line, which ``ps`` shows to every local user."""

from __future__ import annotations

import contextlib
from pathlib import Path

_PROC = Path("/proc/self")
# Fields 48 and 49 of proc(5), as indices among the fields that follow the process's name.
_ARG_START = 45
_ARG_END = 46


def conceal_arguments() -> None:
    """Overwrites credentials in the process's own command line, if possible.

    Linux only. ``sys.argv`` is a separate copy and is not changed.
    """
    import ctypes

    with contextlib.suppress(OSError, ValueError, IndexError):
        stat = (_PROC / "stat").read_text(errors="replace")
        fields = stat[stat.rindex(")") + 2 :].split()
        start = int(fields[_ARG_START])
        end = int(fields[_ARG_END])
        command_line = (_PROC / "cmdline").read_bytes()
        if not start or len(command_line) != end - start:
            return

        arguments = [
            _redact_argument(argument.decode(errors="surrogateescape"))
            for argument in command_line.split(b"\0")
        ]
        concealed = "\0".join(arguments).encode(errors="surrogateescape")
        # The last byte must stay zero, or the kernel would read on into the environment.
        concealed = concealed[: len(command_line) - 1].ljust(len(command_line), b"\0")
        ctypes.memmove(start, concealed, len(concealed))


def _redact_argument(argument: str) -> str:
    from edgesdk.support.redaction import redact, redact_url

    # A URL extends to the end of the argument, whatever characters its password contains.
    name, equals, url = argument.partition("=")
    if equals and "://" in url and "://" not in name:
        return f"{redact(name)}={redact_url(url)}"
    return redact_url(argument) if "://" in argument else redact(argument)
