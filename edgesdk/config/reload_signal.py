"""Lets a command that has edited a configuration file make the agent of that file reload it.

An agent locks a file with its process id, so a stale one never leads to a signal.
"""

from __future__ import annotations

import hashlib
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from edgesdk.support.locks import lock_descriptor, open_locked


@contextmanager
def accepting_reloads(config_file: Path, state: Path) -> Iterator[None]:
    """Names this process as the agent of *config_file* during the block.

    It does not if SIGHUP would end it, or if the node's folder *state* cannot be written.
    """
    if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:
        yield
        return

    pid_file = _pid_file(config_file, state)
    with ExitStack() as closing:
        with suppress(OSError):
            state.mkdir(parents=True, exist_ok=True)
            descriptor = open_locked(pid_file, wait=False)
            closing.callback(os.close, descriptor)
            closing.callback(_remove, pid_file)
            os.ftruncate(descriptor, 0)
            os.write(descriptor, b"%d\n" % os.getpid())
        yield


def request_reload(config_file: Path, state: Path) -> bool:
    """Sends SIGHUP to the agent of *config_file*. Returns whether one is running."""
    with suppress(OSError, ValueError), _pid_file(config_file, state).open("rb") as file:
        try:
            lock_descriptor(file.fileno(), wait=False)
        except BlockingIOError:
            os.kill(int(file.read(32)), signal.SIGHUP)
            return True
    return False


def _pid_file(config_file: Path, state: Path) -> Path:
    digest = hashlib.sha256(os.fsencode(os.path.realpath(config_file))).hexdigest()
    return state / f"agent-{digest[:16]}.pid"


def _remove(file: Path) -> None:
    with suppress(OSError):
        file.unlink()
