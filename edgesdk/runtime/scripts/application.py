"""Wraps an OpenCV script as an application: ``SCRIPT.py:script``."""

from __future__ import annotations

import hashlib
import logging
import re
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

import edgesdk as edge
from edgesdk.camera import FrameHeader
from edgesdk.errors import ProgramError
from edgesdk.graph.place import deployed_version
from edgesdk.graph.source_files import program_folder, source_files, versions_of
from edgesdk.runtime.scripts.sandbox import ScriptProcess, check_sandbox

log = logging.getLogger(__name__)

RESTARTS = 3
_FORGOTTEN_S = 3600.0
_DEADLINE = "20s"
_files: dict[str, Path] = {}


def application(file: str) -> edge.Application[Any]:
    """Returns the application that runs the script *file* on a camera. Raises ProgramError where
    there is no such file."""
    path = Path(file).absolute()
    try:
        digest = hashlib.sha256(path.read_bytes()).hexdigest() + deployed_version(str(path))
    except OSError as error:
        raise ProgramError(f"{file}: {error.strerror}") from None
    if program_folder(path) is not None and not deployed_version(str(path)):
        modules = sorted(source_files(path, path.parent) - {path})
        own_modules = [module for module in modules if module.is_relative_to(path.parent)]
        digest += "".join(versions_of(own_modules).values())
    _files[digest] = path

    def script(camera: edge.Camera) -> Any:
        return camera.sample(fps=5).apply(Script, script=digest)

    called = path.parent.name if path.name == "__main__.py" else path.stem
    name = re.sub(r"[^\w.-]", "_", called).lstrip(".-")[:64] or "script"
    return edge.app(name=name, deadline=_DEADLINE)(script)


# The source of this class is part of the operator id of every script, so even a rename changes it.
@edge.operator(version=1, stateful=True)
class Script:
    """Runs a script in its sandbox, and gives what it saves for each frame.

    One that fails is begun again for the next frame, three times an hour; then every further frame
    fails with its last error.
    """

    def __init__(self, script: str) -> None:
        check_sandbox()
        self._path = _files[script]
        self._process: ScriptProcess | None = None
        self._end: Callable[[], object] = lambda: None
        self._failures: list[float] = []
        self._last = ""

    def step(self, image: np.ndarray, info: edge.FrameInfo) -> edge.Measurement:
        if len(self._failures) > RESTARTS:
            raise ProgramError(f"restarted {RESTARTS} times and failed again: {self._last}")
        header = FrameHeader(
            info.sequence,
            info.capture_utc_ns / 1e9,
            info.frame_rate,
            image.shape[1],
            image.shape[0],
        )
        try:
            if self._process is None or self._process.ended:
                self._end()
                self._process = ScriptProcess(self._path, program_folder(self._path) or self._path)
                self._end = weakref.finalize(self, self._process.finish)
            return edge.Measurement("script", self._process.look(header, image))
        except ProgramError as error:
            now = time.monotonic()
            self._failures = [t for t in self._failures if now - t < _FORGOTTEN_S] + [now]
            self._last = str(error)
            log.warning("%s", error)
            raise
