"""Runs the camera test of ``edgesdk doctor`` for a running node.

The test decodes whatever the camera sends, so it runs in a process of its own, as capture does.
"""

from __future__ import annotations

import threading
import time

import msgspec

from edgesdk.errors import EdgeError, UsageError
from edgesdk.node.diagnostics.camera import CameraDoctorDocument, diagnose_camera
from edgesdk.support.child import Child, ChildFailure

_TIMEOUT_S = 120
_MAX_CONCURRENT = 2
# Repeated attempts with a wrong password make many cameras lock the account.
_REUSE_S = 15.0


class CameraDiagnosis(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a camera's latest test. All fields are empty before the first."""

    running: bool = False
    report: CameraDoctorDocument | None = None
    error: str = ""


class CameraDiagnoses:
    """Runs tests in the background, and remembers each camera's latest. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # By camera: the URI that was tested, when the test ended, and its state.
        self._latest: dict[str, tuple[str, float, CameraDiagnosis]] = {}
        self._processes: dict[str, Child] = {}

    def state(self, camera: str, uri: str) -> CameraDiagnosis:
        """Returns the latest test of *camera*, unless it was made with another *uri*."""
        tested_uri, _, diagnosis = self._latest.get(camera, ("", 0.0, CameraDiagnosis()))
        return diagnosis if tested_uri == uri else CameraDiagnosis()

    def start(self, camera: str, uri: str) -> None:
        """Starts a test, unless one is running or has just failed to log in. Raises UsageError."""
        with self._lock:
            tested_uri, ended_at, latest = self._latest.get(camera, ("", 0.0, CameraDiagnosis()))
            is_recent = tested_uri == uri and time.monotonic() - ended_at < _REUSE_S
            steps = latest.report.steps if latest.report and is_recent else []
            was_refused = any((step.name, step.state) == ("login", "broken") for step in steps)
            if camera in self._processes or was_refused:
                return
            if len(self._processes) >= _MAX_CONCURRENT:
                busy = " and ".join(self._processes)
                raise UsageError(f"the cameras {busy} are being tested; try again in a minute")
            try:
                process = Child(f"{__name__}:_diagnose")
            except OSError as error:
                raise UsageError(f"the test cannot be started: {error.strerror}") from None
            self._processes[camera] = process
            self._latest[camera] = uri, 0.0, CameraDiagnosis(running=True)
        arguments = camera, uri, process
        threading.Thread(target=self._wait, args=arguments, name="diagnosis", daemon=True).start()

    def close(self) -> None:
        """Ends the running tests."""
        with self._lock:
            for process in self._processes.values():
                process.kill()

    def _wait(self, camera: str, uri: str, process: Child) -> None:
        try:
            reply = process.call(msgspec.json.encode(uri), _TIMEOUT_S)
            diagnosis = msgspec.json.decode(reply, type=CameraDiagnosis)
        except ChildFailure:  # its message is not shown: FFmpeg's may contain the password
            diagnosis = CameraDiagnosis(
                error="the test did not finish; on the camera's node, run: edgesdk doctor URI"
            )
        with self._lock:
            self._latest[camera] = uri, time.monotonic(), diagnosis
            del self._processes[camera]


def _diagnose(request: bytes) -> bytes:
    try:
        uri = msgspec.json.decode(request, type=str)
        diagnosis = CameraDiagnosis(report=diagnose_camera(uri))
    except EdgeError as error:
        diagnosis = CameraDiagnosis(error=str(error))
    return msgspec.json.encode(diagnosis)
