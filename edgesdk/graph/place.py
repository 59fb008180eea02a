"""Finds the location in the user's code that an error refers to."""

from __future__ import annotations

import difflib
import os
import re
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from types import FrameType, TracebackType

from edgesdk.errors import GraphError

_GRAPH_FOLDER = os.path.dirname(sys._getframe().f_code.co_filename) + os.sep
DEPLOYED_FOLDER = "deployed"
"""The folder in a node's state that holds each deployed program, under its SHA-256."""


@dataclass(frozen=True)
class Place:
    """Names a line of a file; prints as ``people.py:9``, relative to the working directory."""

    file: str
    line: int

    def __str__(self) -> str:
        if not os.path.isabs(self.file):
            return f"{self.file}:{self.line}"
        try:
            relative = os.path.relpath(self.file)
        except (ValueError, OSError):  # another drive, or a working directory that is gone
            relative = self.file
        display_path = self.file if relative.startswith("..") else relative
        return f"{display_path}:{self.line}"

    @classmethod
    def of_caller(cls) -> Place:
        """Returns the innermost line of the call stack that lies outside edgesdk.graph."""
        frame: FrameType | None = sys._getframe(1)
        while frame is not None:
            file = frame.f_code.co_filename
            if not file.startswith(_GRAPH_FOLDER) and not file.startswith("<frozen "):
                return cls(file, frame.f_lineno)
            frame = frame.f_back
        return cls("<unknown>", 0)

    @classmethod
    def of_traceback(cls, traceback: TracebackType | None, file: str) -> Place | None:
        """Returns the innermost line of *file* in *traceback*: where the user's code failed."""
        place = None
        while traceback is not None:
            if traceback.tb_frame.f_code.co_filename == file:
                place = cls(file, traceback.tb_lineno)
            traceback = traceback.tb_next
        return place


def deployed_version(file: str) -> str:
    """Returns the digest of the deployed program that *file* belongs to, or an empty text.

    It enters the ids of the program's operators. Otherwise an update that changes only a
    neighbouring module would keep the running operators, their stored values and their peers.
    """
    match = re.search(rf"/{DEPLOYED_FOLDER}/([0-9a-f]{{64}})/", file)
    return match[1] if match else ""


def graph_error(operator: str, text: str, place: Place | None = None) -> GraphError:
    """Builds a GraphError with the location, operator and message: ``people.py:9: track: ...``."""
    return GraphError(f"{place or Place.of_caller()}: {operator}: {text}")


def format_user_error(error: BaseException) -> str:
    """Formats an exception from user code on one line: ``ValueError: no such door``."""
    return f"{type(error).__name__}: {(str(error) or 'no message').splitlines()[0]}"


def did_you_mean(text: str, candidates: Iterable[str]) -> str:
    """Returns ``"; did you mean 'threshold'?"``, or an empty text if no known word is similar."""
    matches = difflib.get_close_matches(text, list(candidates), n=1, cutoff=0.6)
    return f"; did you mean {matches[0]!r}?" if matches else ""
