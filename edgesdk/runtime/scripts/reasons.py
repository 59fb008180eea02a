"""Recognises the failures of scripts in the reasons of frames. Pure."""

from __future__ import annotations

import re

# A frame's reason begins with its node.
_SCRIPT_ERROR = re.compile(r"[\w.-]+: (restarted \d+ times and failed again: )?script\.py: ")


def is_script_error(reason: str) -> bool:
    """Returns whether *reason* comes from an uploaded script."""
    return _SCRIPT_ERROR.match(reason) is not None


def has_given_up(reason: str) -> bool:
    """Returns whether *reason* says that an uploaded script is not restarted any more."""
    match = _SCRIPT_ERROR.match(reason)
    return bool(match and match[1])
