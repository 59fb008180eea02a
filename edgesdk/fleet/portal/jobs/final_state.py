"""Judges a job that has run to its end. It is done only if its results show that."""

from __future__ import annotations

import sqlite3

from edgesdk.fleet.portal.jobs.process import JobProcess
from edgesdk.fleet.portal.jobs.results import MIN_GAP_S, failures, newest
from edgesdk.support.durations import format_seconds
from edgesdk.support.problems.script_errors import last_error

_LOG_BYTES = 64 << 10


def final_state(row: sqlite3.Row, process: JobProcess) -> tuple[str, str]:
    """Returns the state and the reason of the job *row*, whose *process* has ended in order."""
    cameras = process.frame_counter.progress().values()
    for camera in cameras:
        if camera.script_error:
            return "failed", camera.script_error
    if error := last_error(process.log_tail(_LOG_BYTES)):
        return "failed", (
            f"{row['program']}: script.py: {error} (this happened at the job's end, when read() "
            "returns False; its results are kept)"
        )

    # All results count: after a restart, the last run may have covered only a second.
    last_records = newest(process.results)
    if not last_records:
        return "failed", "no camera delivered a frame"
    if not any(record["outputs"] for record in last_records):
        too_late = "no frame was processed in time: choose fewer cameras or a lower frame rate"
        return "failed", next(iter(failures(last_records).values()), too_late)

    missed_s = min((camera.missed_s for camera in cameras), default=0.0)
    if missed_s >= MIN_GAP_S:
        return "done", f"it was interrupted, so {format_seconds(round(missed_s))} have no results"
    was_restarted = row["starts"] > 1 and not row["on_nodes"] and row["rented_usd"] is None
    return "done", "it was interrupted, and has no results for that time" if was_restarted else ""
