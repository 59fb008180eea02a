"""Measures what programs need from their running jobs, for the estimates of later ones."""

from __future__ import annotations

import json
import sqlite3
import time
from typing import NamedTuple

from edgesdk.fleet.portal.database import Database
from edgesdk.fleet.portal.jobs.estimate import Need, assumed
from edgesdk.fleet.portal.jobs.process import JobProcess, Usage

_MEASURE_S = 6.0  # the interval at which a running job's usage is measured


class _Measurement(NamedTuple):
    """A job's usage is compared with the *baseline* taken at *start_s*, next at *due_s*."""

    due_s: float
    start_s: float
    baseline: Usage | None


class ProgramNeeds:
    """Stores the needs in *database*. Any thread may read them, and one measures."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._measurements: dict[int, _Measurement] = {}

    def measured(self, program: str, params: str = "{}") -> Need | None:
        """Returns the measured usage of *program* with *params* (JSON); None if there is none."""
        row = self._database.read.execute(
            "SELECT * FROM need WHERE program = ?", [_need_key(program, params)]
        ).fetchone()
        if row is None:
            return None
        return Need(row["camera_cpu"], row["frame_cpu"], row["camera_memory"], row["base_memory"])

    def of_job(self, row: sqlite3.Row) -> Need:
        return self.measured(row["program"], row["params"]) or assumed(row["program"])

    def local_cores(self, row: sqlite3.Row) -> float:
        """Returns the cores that the job *row* uses on this machine."""
        if row["on_nodes"] or row["rented_usd"] is not None:
            return 0.0
        return self.of_job(row).cpu(row["fps"]) * len(json.loads(row["cameras"]))

    def measure(self, row: sqlite3.Row, process: JobProcess) -> None:
        """Measures a program's resource usage from a job that has been running for a while."""
        now = time.monotonic()
        due_s, start_s, baseline = self._measurements.get(row["id"], _Measurement(0.0, now, None))
        if now < due_s:
            return
        usage = process.usage()
        if usage is None or not usage.frames:
            return  # still loading models and opening cameras
        if baseline is None or baseline.readers != usage.readers:
            # Restart the measurement: an exited capture worker would distort the totals.
            self._measurements[row["id"]] = _Measurement(now + _MEASURE_S, now, usage)
            return
        self._measurements[row["id"]] = _Measurement(now + _MEASURE_S, start_s, baseline)

        elapsed_s = max(now - start_s, 1e-3)
        cameras = len(json.loads(row["cameras"]))
        frame_cpu = (usage.cpu - baseline.cpu) / max(1, usage.frames - baseline.frames)
        camera_cpu = (usage.readers_cpu - baseline.readers_cpu) / elapsed_s / cameras
        camera_memory = usage.readers_memory / cameras
        key = _need_key(row["program"], row["params"])
        self._database.read.execute(
            "INSERT INTO need VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (program) DO UPDATE SET "
            "cameras = excluded.cameras, camera_cpu = excluded.camera_cpu, "
            "frame_cpu = excluded.frame_cpu, camera_memory = excluded.camera_memory, "
            "base_memory = excluded.base_memory WHERE excluded.cameras >= need.cameras",
            [key, cameras, max(0.0, camera_cpu), max(1e-4, frame_cpu), camera_memory, usage.memory],
        )

    def end_measurement(self, job: int) -> None:
        self._measurements.pop(job, None)


def _need_key(program: str, params: str) -> str:
    """Returns the key of a program's measured usage, which its *params* (JSON) may change."""
    return program if params == "{}" else f"{program} {params}"
