"""Runs a job as an ``edgesdk run`` process in its own directory.

The process outlives the portal, and a restarted portal adopts it.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import httpx
import msgspec

from edgesdk.config import (
    ApplicationConfig,
    CameraConfig,
    Config,
    ListenAddress,
    NodeConfig,
    WebConfig,
)
from edgesdk.fleet.portal.jobs.log import JobLog
from edgesdk.fleet.portal.jobs.results import FrameCounter
from edgesdk.fleet.portal.programs import Program
from edgesdk.inference.host import cpu_seconds, proportional_bytes
from edgesdk.node.host.process import NodeProcess
from edgesdk.runtime.scripts.sandbox import KEEP_OUTPUT
from edgesdk.support.records import ErrorDocument, RunSummary
from edgesdk.support.web.tokens import TOKEN_FILE, read_token

__all__ = ["JobProcess", "Usage"]

_LOG_TAIL_BYTES = 4000
_FrameCounts = Mapping[str, Mapping[str, int]]  # by camera and final state
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Usage:
    """A job's usage so far, in core-seconds and GB, for the main process and for its capture
    workers.

    readers: the number of capture workers.
    frames: the number of frames processed.
    """

    cpu: float
    memory: float
    readers_cpu: float
    readers_memory: float
    readers: int
    frames: int


class JobOutcome(NamedTuple):
    """Holds how a job's process ended: it *is_complete*, has an *error*, or else was killed.

    A process also completes its work when a signal stops it. *seconds* is for how long it ran;
    infinite if its cameras ended, or if only the portal can end it.
    """

    is_complete: bool = False
    error: str = ""
    seconds: float = math.inf

    @property
    def was_killed(self) -> bool:
        return not self.is_complete and not self.error


class JobProcess:
    """Runs one job in *folder*. Not thread-safe."""

    result_delay_s = 3.0
    """The usual upper limit of the time from a frame's capture until its record is stored."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.results = folder / "results.jsonl"
        self._process = NodeProcess(folder)
        self._summary = self._process.summary
        self.frame_counter = FrameCounter(self.results)
        self.log = JobLog(self.results)

    def write(
        self,
        program: Program,
        fps: float,
        cameras: Mapping[int, str],
        params: dict[str, Any] | None = None,
    ) -> None:
        """Writes the configuration. *cameras*: URIs (with passwords) by id."""
        self._copy_script(program)
        app = ApplicationConfig(
            app=program.address, fps=fps, keyframes=self._samples_keyframes(), params=params
        )
        self._process.configure(
            Config(
                node=NodeConfig(name=f"job-{self.folder.name}", state="state", keep_totals=True),
                # The portal's accounts decide who sees these cameras.
                web=WebConfig(listen=ListenAddress("127.0.0.1:0"), require_token=True),
                apps={program.name: app},
                cameras={f"c{camera}": CameraConfig(uri=uri) for camera, uri in cameras.items()},
            )
        )

    def command(self, seconds: float) -> list[str]:
        """Returns the command of ``edgesdk`` that does the job for *seconds*."""
        arguments = ["run", "--config", self._process.config.name, "--out", self.results.name]
        return [*arguments, "--duration", f"{seconds:.1f}", "--json"]

    def start(self, seconds: float) -> None:
        """Starts the process, which ends by itself after *seconds* of analysis."""
        self._process.start(self.command(seconds), outlives=True)

    def _samples_keyframes(self) -> bool:
        """Marks a new job as sampling keyframes, and returns whether this job does. One that an
        earlier release began has no marker, and so keeps its operator ids."""
        marker = self.folder / "keyframes"
        if not (self._process.config.exists() or self.results.exists()):
            marker.touch()
        return marker.exists()

    def _copy_script(self, program: Program) -> None:
        """Makes the folder. A script that is uploaded later does not change the job."""
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        copy = self.folder / "script.py"
        if program.script is not None and not copy.exists():
            # At the end, so that tracebacks keep the author's line numbers.
            copy.write_bytes(b"\n".join([program.script.read_bytes(), KEEP_OUTPUT, b""]))

    def running(self) -> bool:
        return self._process.pid is not None

    def pids(self) -> Sequence[int]:
        """Returns the job's processes, the main process first."""
        return self._process.pids()

    def stop(self, *, force: bool = False) -> None:
        """Sends SIGTERM to the main process once. With *force*, kills it and all its children."""
        if force:
            self._process.kill()
        else:
            self._process.terminate()

    def usage(self) -> Usage | None:
        """Returns what the processes have used so far; None where none runs."""
        pids = self.pids()
        if not pids:
            return None
        main_cpu, *readers_cpu = [cpu_seconds(pid) for pid in pids]
        main_memory, *readers_memory = [proportional_bytes(pid) / 1e9 for pid in pids]
        frames = 0
        for counts in self.frame_counter.frames().values():
            frames += sum(counts.values()) - counts.get("dropped", 0)
        return Usage(
            cpu=main_cpu,
            memory=main_memory,
            readers_cpu=sum(readers_cpu),
            readers_memory=sum(readers_memory),
            readers=len(readers_cpu),
            frames=frames,
        )

    def has_billed_instances(self) -> bool:
        """Returns whether the job's instances may still be billed although no process manages them.
        The job is then restarted so that it terminates them.
        """
        return False

    def spent(self) -> float | None:
        """Returns the cost of the job's instances in USD; None if it used none."""
        return None

    def outcome(self) -> JobOutcome:
        result = self._read_outcome(RunSummary)
        if isinstance(result, RunSummary):
            have_ended = {camera.state for camera in result.cameras.values()} == {"ended"}
            return JobOutcome(is_complete=True, seconds=math.inf if have_ended else result.seconds)
        return JobOutcome(error=result or "")

    def ended_at(self) -> float:
        """Returns when the process left its outcome, in seconds since 1970; infinite for none."""
        with contextlib.suppress(OSError):
            if (status := self._summary.stat()).st_size:
                return status.st_mtime
        return math.inf

    def camera_states(self, *, running: bool) -> Mapping[str, Mapping[str, Any]]:
        """Returns the job's cameras: state, reason, and how their frames ended."""
        # Frames from before a restart are only in the file; overrun frames are not in it.
        file_counts = self.frame_counter.frames()
        if running:
            states = self._live_states(file_counts)
        else:
            states = self._final_states(file_counts)
        if states is None:
            return {name: {"frames": frames} for name, frames in file_counts.items()}
        return states

    def _live_states(self, file_counts: _FrameCounts) -> dict[str, dict[str, Any]] | None:
        """Returns the camera states from the running node; None if it does not respond."""
        url = self.page()
        if not url:
            return None
        token = read_token(self.folder / "state" / TOKEN_FILE)
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        try:
            response = httpx.get(f"{url}/cameras", headers=headers, timeout=2, trust_env=False)
            response.raise_for_status()
            document = msgspec.json.decode(response.content)
        except (httpx.HTTPError, msgspec.DecodeError):
            return None

        states = {}
        for name, entry in document["cameras"].items():
            results = next(iter(entry["applications"].values()), None)  # a job has one application
            states[name] = _camera_state(entry["camera"], results, file_counts.get(name))
        return states

    def _final_states(self, file_counts: _FrameCounts) -> dict[str, dict[str, Any]] | None:
        """Returns the camera states from the run's summary; None if there is none."""
        summary = self._read_outcome(RunSummary)
        if not isinstance(summary, RunSummary):
            return None
        document = msgspec.to_builtins(summary)
        application: dict[str, Any] = next(iter(document["applications"].values()), {"cameras": {}})
        return {
            name: _camera_state(camera, application["cameras"].get(name), file_counts.get(name))
            for name, camera in document["cameras"].items()
        }

    def _read_outcome(self, kind: type[T]) -> T | str | None:
        """Returns the document that the process left, or why it failed; None where it was
        killed."""
        with contextlib.suppress(OSError, msgspec.DecodeError):
            text = self._summary.read_bytes().strip().rpartition(b"\n")[2]
            if b'"error"' in text[:40]:
                return msgspec.json.decode(text, type=ErrorDocument).error.message
            return msgspec.json.decode(text, type=kind, strict=False)
        return None

    def result_bytes(self) -> int:
        """Returns the size of the results so far."""
        with contextlib.suppress(OSError):
            return self.results.stat().st_size
        return 0

    def page(self) -> str:
        """Returns the URL of the running node's web UI; empty if there is none."""
        return self._process.url or ""

    def log_tail(self, max_bytes: int = _LOG_TAIL_BYTES) -> str:
        """Returns the end of the log, which may contain camera addresses."""
        return self._process.log_end(max_bytes)


def _camera_state(
    camera: Mapping[str, Any],
    results: Mapping[str, Any] | None,
    file_counts: Mapping[str, int] | None,
) -> dict[str, Any]:
    # Of each count, the union takes the larger.
    frames = Counter(results["frames"] if results else {}) | Counter(file_counts)
    return {"state": camera["state"], "reason": camera["reason"], "frames": frames}
