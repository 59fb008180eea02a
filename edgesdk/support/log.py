"""Sets up the CLI's logging: one line per event on standard error, with credentials redacted.

Only the commands call :func:`log_to_stderr`. Used as a library, edgesdk configures no logging.
"""

from __future__ import annotations

import logging
import sys
import threading
from dataclasses import dataclass

from edgesdk.support.durations import format_count
from edgesdk.support.redaction import redact


class RedactingFormatter(logging.Formatter):
    """Redacts every log record, from edgesdk or from a library."""

    def format(self, record: logging.LogRecord) -> str:
        return redact(super().format(record))


def log_to_stderr(*, verbose: bool) -> None:
    """Logs warnings, and progress if *verbose*. A second call replaces the earlier set-up."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(RedactingFormatter("%(levelname).1s %(name)s: %(message)s"))
    handler.set_name("edgesdk")
    root = logging.getLogger()
    for previous_handler in [h for h in root.handlers if h.get_name() == "edgesdk"]:
        root.removeHandler(previous_handler)
    root.addHandler(handler)
    logging.getLogger("edgesdk").setLevel(logging.INFO if verbose else logging.WARNING)
    logging.getLogger("edgesdk.frame_rate").setLevel(logging.INFO)  # a file may state a wrong one


def log_for_owners() -> None:
    """Switches to a log for NVR owners: nodes joining and leaving, and failures, with timestamps
    and without module names.
    """
    logging.getLogger("edgesdk").setLevel(logging.WARNING)
    cluster = ("edgesdk.cluster.member", "edgesdk.cluster.models.sync")
    for name in ("edgesdk.integrations", "edgesdk.node.web.remote", *cluster):
        logging.getLogger(name).setLevel(logging.INFO)
    # The model chosen for a requirement matters only to the application's author.
    logging.getLogger("edgesdk.models.registry").setLevel(logging.ERROR)
    for handler in logging.getLogger().handlers:
        if handler.get_name() == "edgesdk":
            handler.setFormatter(RedactingFormatter("%(asctime)s %(message)s", "%H:%M:%S"))


_BURST = 3
_EVERY_NS = 30_000_000_000
_MAX_MESSAGES = 256


@dataclass(slots=True)
class _MessageCount:
    count: int = 0
    logged_ns: int = 0
    suppressed: int = 0


class ThrottledLogger:
    """Logs warnings with a traceback, rate-limited per message. Thread-safe.

    The first three are logged, then one every 30 s with the number of suppressed ones.
    """

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._lock = threading.Lock()
        self._counts: dict[str, _MessageCount] = {}

    def warn(self, message: str, error: BaseException, now_ns: int) -> None:
        """Logs *message* with *error*, at *now_ns* (CLOCK_MONOTONIC)."""
        with self._lock:
            if len(self._counts) >= _MAX_MESSAGES and message not in self._counts:
                del self._counts[next(iter(self._counts))]
            entry = self._counts.setdefault(message, _MessageCount())
            entry.count += 1
            if entry.count > _BURST and now_ns - entry.logged_ns < _EVERY_NS:
                entry.suppressed += 1
                return
            suppressed = entry.suppressed
            entry.suppressed = 0
            entry.logged_ns = now_ns
        suffix = (
            f" (repeated {format_count(suppressed, 'time')} since the last report)"
            if suppressed
            else ""
        )
        self._log.warning("%s%s", message, suffix, exc_info=error)
