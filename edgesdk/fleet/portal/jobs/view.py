"""Reports a job's progress per camera, from its running node or its final summary."""

from __future__ import annotations

import json
import re
import sqlite3
import time
from collections.abc import Mapping
from typing import Any

from edgesdk.fleet.portal.cameras.errors import camera_error, without_addresses
from edgesdk.fleet.portal.cameras.store import Cameras
from edgesdk.fleet.portal.jobs.log import last_output
from edgesdk.fleet.portal.jobs.process import JobProcess
from edgesdk.fleet.portal.jobs.results import course, failures, images_of, newest, numbers_of
from edgesdk.fleet.portal.jobs.rows import ACTIVE, described
from edgesdk.runtime.scripts.sandbox import LAST_OUTPUT

__all__ = ["job_document", "job_log", "names_of"]

_MAX_CAMERAS_LISTED = 300
_LOG_LINES = 500
_LAST_OUTPUT_BYTES = 64 << 10
_PROCESS_LOG_CHARACTERS = 4000
_IDS_PER_QUERY = 1000
# The process announces its own port, which only the portal can use.
_URL_LINE = re.compile(r"^metrics, health and previews: .*\n", re.MULTILINE)
_FINAL_STATES = ("ok", "late", "dropped", "failed")


def names_of(cameras: Cameras, row: sqlite3.Row) -> dict[str, dict[str, Any]]:
    """Returns id, name and position of a job's cameras, by the names that they have in records."""
    ids = json.loads(row["cameras"])
    facts_by_name: dict[str, dict[str, Any]] = {f"c{camera}": {"id": camera} for camera in ids}
    for first in range(0, len(ids), _IDS_PER_QUERY):
        id_list = ",".join(map(str, ids[first : first + _IDS_PER_QUERY]))
        for camera in cameras.find({"ids": id_list, "limit": str(_IDS_PER_QUERY)}):
            facts = {key: camera[key] for key in ("id", "name", "lat", "lon")}
            facts_by_name[f"c{camera['id']}"] = facts
    for deleted in cameras.deleted(ids):
        facts_by_name[f"c{deleted['id']}"] = {
            key: deleted[key] for key in ("id", "name", "lat", "lon")
        }
    return facts_by_name


def job_log(cameras: Cameras, row: sqlite3.Row, process: JobProcess, *, admin: bool) -> str:
    """Returns the end of what the job's script printed, and its errors, with UTC times and camera
    names. Admins also get the end of the log of the job's process."""
    process_log = process.log_tail(_LAST_OUTPUT_BYTES)
    entries = process.log.entries()
    if row["state"] not in ACTIVE and LAST_OUTPUT.search(process_log):
        entries += last_output(process_log, newest(process.results))

    lines = []
    if entries:
        names = names_of(cameras, row)
        reasons = cameras.reasons(json.loads(row["cameras"]), admin=admin)
        for entry in entries:
            text = reasons(entry.text) if entry.failed else entry.text
            name = names.get(entry.camera, {}).get("name", "unknown camera")
            prefix = f"{entry.time:%H:%M:%S}Z [{name}]"
            lines += [f"{prefix} {line}\n" for line in text.splitlines()[-_LOG_LINES:]]

    process_log = LAST_OUTPUT.sub("", _URL_LINE.sub("", process_log))[-_PROCESS_LOG_CHARACTERS:]
    process_log = without_addresses(process_log) if admin else ""
    return process_log + "".join(lines[-_LOG_LINES:])


def job_document(
    cameras: Cameras, row: sqlite3.Row, process: JobProcess, *, admin: bool = False
) -> dict[str, Any]:
    """Describes the job, its frame counts and up to 300 of its cameras, failing ones first.

    ``eta`` is the fraction of the requested frame rate that the job has achieved. With *admin*,
    camera errors include their details.
    """
    names = names_of(cameras, row)
    reasons = cameras.reasons(json.loads(row["cameras"]), admin=admin)
    is_active = row["state"] in ACTIVE
    camera_states = process.camera_states(running=is_active)
    latest_records = newest(process.results)
    failure_reasons = failures(latest_records)
    with_outputs = [record for record in latest_records if record["outputs"]]
    last_records = {record["camera"]: record for record in with_outputs}

    counts = dict.fromkeys(_FINAL_STATES, 0)
    camera_rows = []
    for name, facts in names.items():
        camera_state = camera_states.get(name, {})
        frames = camera_state.get("frames", {})
        for frame_state in _FINAL_STATES:
            counts[frame_state] += frames.get(frame_state, 0)
        record = last_records.get(name)
        camera_reason = camera_error(camera_state.get("reason") or "", admin=admin)
        camera_rows.append(
            {
                **facts,
                "state": camera_state.get("state", "starting" if is_active else "ended"),
                "reason": camera_reason or reasons(failure_reasons.get(name, "")),
                "ok": frames.get("ok", 0),
                "at": record["captured"]["utc_ns"] / 1e9 if record else None,
                "numbers": numbers_of(record) if record else None,
                "pictures": list(images_of(record)) if record else [],
            }
        )
    camera_rows.sort(key=lambda camera: (not camera["reason"], camera["id"]))

    return {
        **described(row),
        "reason": reasons(row["reason"]),
        "frames": counts,
        "eta": _eta(row, process, camera_states, len(names)),
        "has_images": process.frame_counter.has_images,
        "bytes": process.result_bytes(),
        "camera_ids": [facts["id"] for facts in names.values()],
        "series": course(with_outputs),
        "shown": camera_rows[:_MAX_CAMERAS_LISTED],
    }


def _eta(
    row: sqlite3.Row,
    process: JobProcess,
    camera_states: Mapping[str, Mapping[str, Any]],
    cameras: int,
) -> float | None:
    """Returns the fraction of the requested frames that were analysed in time, counting each
    camera from its first record. Returns None if there is no record.

    A frame that a gate held needed no analysis, so it counts like the camera's other frames.
    """
    progress = process.frame_counter.progress()
    if not progress:
        return None
    first_times = [camera.first_s for camera in progress.values()]
    start_s = min(first_times)
    first_times += [start_s] * (cameras - len(progress))  # the cameras without records

    end_s = min(row["ended"] or time.time(), process.ended_at(), start_s + row["seconds"])
    last_s = max(camera.last_s for camera in progress.values())
    if end_s - last_s < process.result_delay_s + 1 / row["fps"]:
        end_s = last_s  # the next frame is not overdue
    expected_count = sum(int(max(0, end_s - first_s) * row["fps"]) + 1 for first_s in first_times)

    count = 0.0
    for name, camera in progress.items():
        # Only the running node knows of the frames held since the last record, and of overruns.
        frames = {**camera.frames, **camera_states.get(name, {}).get("frames", {})}
        finished = sum(frames.get(state, 0) for state in _FINAL_STATES)
        overrun = finished - camera.frames.total()  # these leave gaps between records too
        held = max(camera.held - overrun, frames.get("held", 0))
        count += frames.get("ok", 0) * (1 + held / max(1, finished))
    return round(min(1.0, count / expected_count), 4)
