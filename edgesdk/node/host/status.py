"""Lets a node subprocess tell its parent the address of its web UI, and stop when that exits."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
from contextlib import AbstractContextManager, nullcontext, redirect_stdout
from pathlib import Path

from edgesdk.support.files import write_atomically

STATUS_VARIABLE = "EDGESDK_STATUS_FILE"
"""Names a file in which ``run`` and ``agent`` write their ``pid`` and ``url`` as JSON."""
LIFELINE_VARIABLE = "EDGESDK_STOP_WITH_STDIN"
"""If set, the command stops when its standard input closes."""

log = logging.getLogger(__name__)


def publish_status(url: str | None) -> None:
    """Writes the status file, if the environment names one. Never raises."""
    import json  # not earlier: this module is loaded before the signal handlers are installed

    if file := os.environ.get(STATUS_VARIABLE):
        status = {"schema": 1, "pid": os.getpid(), "url": url}
        try:
            write_atomically(Path(file), json.dumps(status).encode())
        except OSError as error:
            log.warning("%s: %s; the node's status is not published", file, error.strerror)


def prints_to_log() -> AbstractContextManager[object]:
    """Sends what applications print to standard error, if a parent reads the summary on standard
    output."""
    return redirect_stdout(sys.stderr) if os.environ.get(STATUS_VARIABLE) else nullcontext()


def follow_lifeline() -> None:
    """Sends this process SIGTERM once its standard input closes, if the environment asks for it."""

    def watch() -> None:
        os.read(0, 1)
        os.kill(os.getpid(), signal.SIGTERM)

    if os.environ.pop(LIFELINE_VARIABLE, ""):
        threading.Thread(target=watch, name="lifeline", daemon=True).start()
