"""Recognises the failures of scripts in the reasons of frames, and in logs. Pure."""

from __future__ import annotations

import re

LAST_ERROR_PREFIX = "a script failed after its last frame: "
"""Precedes, in a log, the error of a script whose stream had ended."""

# A frame's reason begins with its node.
_SCRIPT_ERROR = re.compile(r"[\w.-]+: (restarted \d+ times and failed again: )?script\.py: ")


def is_script_error(reason: str) -> bool:
    """Returns whether *reason* comes from an uploaded script."""
    return _SCRIPT_ERROR.match(reason) is not None


def has_given_up(reason: str) -> bool:
    """Returns whether *reason* says that an uploaded script is not restarted any more."""
    match = _SCRIPT_ERROR.match(reason)
    return bool(match and match[1])


def last_error(log: str) -> str:
    """Returns the first error in *log* of a script whose stream had ended; empty if it has none."""
    return log.partition(LAST_ERROR_PREFIX)[2].partition("\n")[0]
