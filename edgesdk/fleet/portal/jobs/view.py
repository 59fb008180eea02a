"""Reports a job's progress per camera, from its running node or its final summary."""

from __future__ import annotations

import json
import re
import sqlite3
from collections.abc import Mapping, Sequence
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
_LAST_OUTPUT_BYTES, _OWN_CHARACTERS = 64 << 10, 4000
# The process announces its own port, which only the portal can use.
_URL_LINE = re.compile(r"^metrics, health and previews: .*\n", re.MULTILINE)
_ENDS = ("ok", "late", "dropped", "failed")


def names_of(cameras: Cameras, row: sqlite3.Row) -> dict[str, dict[str, Any]]:
    """Returns id, name and position of a job's cameras, by the names that they have in records."""
    ids = json.loads(row["cameras"])
    facts_by_name: dict[str, dict[str, Any]] = {f"c{camera}": {"id": camera} for camera in ids}
    for first in range(0, len(ids), 1000):
        id_list = ",".join(map(str, ids[first : first + 1000]))
        for camera in cameras.find({"ids": id_list, "limit": "1000"}):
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
    lines = []
    own = process.log_tail(_LAST_OUTPUT_BYTES)
    entries = process.log.entries()
    if row["state"] not in ACTIVE and LAST_OUTPUT.search(own):
        entries += last_output(own, newest(process.results))
    if entries:
        names = names_of(cameras, row)
        reasons = cameras.reasons(json.loads(row["cameras"]), admin=admin)
        for entry in entries:
            text = reasons(entry.text) if entry.failed else entry.text
            name = names.get(entry.camera, {}).get("name", "unknown camera")
            prefix = f"{entry.time:%H:%M:%S}Z [{name}]"
            lines += [f"{prefix} {line}\n" for line in text.splitlines()[-_LOG_LINES:]]
    own = LAST_OUTPUT.sub("", _URL_LINE.sub("", own))[-_OWN_CHARACTERS:]
    own = without_addresses(own) if admin else ""
    return own + "".join(lines[-_LOG_LINES:])


def job_document(
    cameras: Cameras, row: sqlite3.Row, process: JobProcess, *, admin: bool = False
) -> dict[str, Any]:
    """Describes the job, its frame counts and up to 300 of its cameras, failing ones first.

    *eta* is the fraction of the requested frame rate that was recently achieved. With *admin*,
    camera errors include their details.
    """
    names = names_of(cameras, row)
    reasons = cameras.reasons(json.loads(row["cameras"]), admin=admin)
    active = row["state"] in ACTIVE
    camera_states = process.camera_states(running=active)
    latest_records = newest(process.results)
    wrong = failures(latest_records)
    with_outputs = [record for record in latest_records if record["outputs"]]
    last = {record["camera"]: record for record in with_outputs}
    counts = dict.fromkeys(_ENDS, 0)
    camera_rows = []
    for name, facts in names.items():
        now = camera_states.get(name, {})
        frames = now.get("frames", {})
        for end in _ENDS:
            counts[end] += frames.get(end, 0)
        record = last.get(name)
        camera_rows.append(
            {
                **facts,
                "state": now.get("state", "starting" if active else "ended"),
                "reason": camera_error(now.get("reason") or "", admin=admin)
                or reasons(wrong.get(name, "")),
                "ok": frames.get("ok", 0),
                "at": record and record["captured"]["utc_ns"] / 1e9,
                "numbers": record and numbers_of(record),
                "pictures": list(images_of(record)) if record else [],
            }
        )
    camera_rows.sort(key=lambda camera: (not camera["reason"], camera["id"]))
    return {
        **described(row),
        "reason": reasons(row["reason"]),
        "frames": counts,
        "eta": _eta(with_outputs, row["fps"], len(names)),
        "bytes": process.result_bytes(),
        "camera_ids": [facts["id"] for facts in names.values()],
        "series": course(with_outputs),
        "shown": camera_rows[:_MAX_CAMERAS_LISTED],
    }


def _eta(job_records: Sequence[Mapping[str, Any]], fps: float, cameras: int) -> float | None:
    """Returns the fraction of the requested frame rate that the records achieve, counting each
    camera from its first record. Returns None if there are too few.
    """
    times: dict[str, list[float]] = {}
    for record in job_records:
        if record["state"] == "ok":
            times.setdefault(record["camera"], []).append(record["captured"]["utc_ns"] / 1e9)
    count = sum(map(len, times.values()))
    if count < 2 * cameras:
        return None
    begins, end = (
        [min(camera_times) for camera_times in times.values()],
        max(map(max, times.values())),
    )
    begins += [min(begins)] * (cameras - len(times))
    due = sum(int((end - begin) * fps) + 1 for begin in begins)
    return round(min(1.0, count / due), 4)
