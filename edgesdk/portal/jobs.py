"""Jobs: rows in the database, and the thread that sees to their processes.

A job is what its row says. Whatever happened while the portal was away, the thread finds a job's
process, or its outcome, or starts it again for the time that is left.
"""

from __future__ import annotations

import json
import logging
import shutil
import sqlite3
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.errors import PortalError
from edgesdk.planner.prices import builtin_prices
from edgesdk.portal.accounts import User
from edgesdk.portal.camera_errors import without_addresses
from edgesdk.portal.cameras import Cameras
from edgesdk.portal.cluster_jobs import ClusterJob, JobCluster
from edgesdk.portal.database import Database
from edgesdk.portal.estimate import JobEstimate, Need, assumed, estimate, listed_machines
from edgesdk.portal.fetch import with_option
from edgesdk.portal.job_process import JobProcess, Usage
from edgesdk.portal.programs import Programs
from edgesdk.portal.rented_jobs import Rental, RentedJob
from edgesdk.portal.results import failures, newest
from edgesdk.redaction import redact

__all__ = ["ACTIVE", "Jobs", "NewJob", "described"]

_log = logging.getLogger("edgesdk.portal")

ACTIVE = ("starting", "running", "stopping")
"""States of a job whose process is wanted, or on its way out."""

TRIAL_S = 20.0
KEPT_S = 30 * 86400.0
_LOOK_S = 0.5
_STARTS = 5
_MEASURE_S = 6.0
_FORCE_S = 15.0
_VAIN_S = 1800.0  # that machines are paid for without a result
_FREE = 0.05  # of the disk
_SNAPSHOT_FPS = 1.0  # up to this rate single pictures are asked for, where a camera gives them


class NewJob(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Describes a job to be: *fps* pictures a second of each camera, for *seconds*. *trial*: on the
    first camera only, for 20 s."""

    program: str
    cameras: list[int]
    fps: float
    seconds: float
    trial: bool = False


class Jobs:
    """Starts, watches and stops jobs, each in a folder of its own in *folder*: on this machine,
    what it does not hold on the nodes of *cluster*, and the rest on machines rented by *rental*.
    Thread-safe."""

    def __init__(
        self,
        database: Database,
        cameras: Cameras,
        programs: Programs,
        folder: Path,
        cluster: JobCluster | None = None,
        rental: Rental | None = None,
    ) -> None:
        self._database = database
        self._cameras = cameras
        self._programs = programs
        self._folder = folder
        self._cluster = cluster
        self._rental = rental
        prices = builtin_prices()
        self._machines = listed_machines(prices) if rental is None else rental.machines
        self._prices = f"{prices.source}, {prices.date}" if rental is None else ""
        self._processes: dict[int, JobProcess] = {}
        self._measured: dict[int, tuple[float, float, Usage | None]] = {}
        self._lock = threading.Lock()
        self._adding = threading.Lock()
        self._ended = threading.Event()
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._look_after, name="jobs", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self, *, end_jobs: bool = False) -> None:
        """Ends the thread. Jobs go on, unless *end_jobs*."""
        self._ended.set()
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join()
        if end_jobs:
            running = [self.process(row["id"]) for row in self._active()]
            for process in running:
                process.stop()
            end = time.monotonic() + 5
            while any(p.running() for p in running) and time.monotonic() < end:
                time.sleep(0.05)
            for process in running:
                process.stop(force=True)
        if self._cluster is not None:
            self._cluster.close()

    def estimate(self, wanted: NewJob) -> JobEstimate:
        """Says what a job needs and costs. Raises PortalError for one that cannot be."""
        self._check(wanted)
        busy = sum(self._busy(row) for row in self._active())
        need = self._need(wanted.program)
        return estimate(
            need or assumed(wanted.program),
            measured=need is not None,
            cameras=1 if wanted.trial else len(wanted.cameras),
            fps=wanted.fps,
            seconds=TRIAL_S if wanted.trial else wanted.seconds,
            busy=busy,
            memory=_memory_gb(),
            nodes={} if self._cluster is None or wanted.trial else self._cluster.room(),
            machines=self._machines,
            rents=self._rental is not None and not wanted.trial,
            prices=self._prices,
        )

    def add(self, wanted: NewJob, user: User) -> int:
        """Begins a job and returns its id. Raises PortalError where it is not allowed, or nothing
        that is there holds it."""
        with self._adding:  # one at a time, so that together they keep to the limits too
            return self._add(wanted, user, self.estimate(wanted))

    def _add(self, wanted: NewJob, user: User, found: JobEstimate) -> int:
        cameras = sorted(set(wanted.cameras[:1] if wanted.trial else wanted.cameras))
        active = sum(
            len(json.loads(row["cameras"])) for row in self._active() if row["user"] == user.id
        )
        if len(cameras) + active > user.most_cameras and not user.may("admin"):
            raise PortalError(
                f"{len(cameras)} cameras beside {active} that run: this account may use "
                f"{user.most_cameras} at once",
                status=403,
            )
        price = found.usd or 0.0
        if user.most_usd is not None and price > (
            left := user.most_usd - self._cost("user = ?", user.id)
        ):
            raise PortalError(
                f"it would cost ${price:.2f} on rented machines, by which all jobs are counted: "
                f"${max(0.0, left):.2f} are left for this account",
                status=403,
            )
        if found.place == "rented" and self._rental is not None:
            left = self._rental.usd - self._cost("rented_usd IS NOT NULL")
            if price > left:
                raise PortalError(
                    f"it needs rented machines for ${price:.2f}: ${max(0.0, left):.2f} are left of "
                    "what the portal may spend in 30 days",
                    status=409,
                )
        if found.place == "nowhere" and not wanted.trial:
            nodes = (
                "" if self._cluster is None else f", {found.node_cores:g} on the cluster's nodes"
            )
            raise PortalError(
                f"there is no room for it: {found.cores:g} cores are needed, and "
                f"{found.free_cores:g} are free here{nodes}. Choose fewer cameras or a lower rate",
                status=409,
            )
        missing = set(cameras) - self._cameras.addresses(cameras).keys()
        if missing:
            raise PortalError(f"there is no camera {min(missing)}", status=404)
        with self._database.write() as rows:
            done = rows.execute(
                "INSERT INTO job (user, program, fps, seconds, cameras, trial, state, created, "
                "on_nodes, usd_per_hour, rented_usd) "
                "VALUES (?, ?, ?, ?, ?, ?, 'starting', ?, ?, ?, ?)",
                [
                    *(user.id, wanted.program, wanted.fps),
                    *(TRIAL_S if wanted.trial else wanted.seconds, json.dumps(cameras)),
                    *(wanted.trial, time.time()),
                    *(found.place == "nodes", found.usd_per_hour or 0.0),
                    price if found.place == "rented" else None,
                ],
            )
        self._wake.set()
        return done.lastrowid or 0

    def stop(self, job: int) -> None:
        """Asks a job to end; what it has found stays."""
        with self._database.write() as rows:
            rows.execute(
                "UPDATE job SET state = 'stopping', ended = ? WHERE id = ? "
                "AND state IN ('starting', 'running')",
                [time.time(), job],
            )
        self._wake.set()

    def row(self, job: int) -> sqlite3.Row:
        """Returns the row of *job*. Raises PortalError where there is none."""
        query = (
            "SELECT job.*, name AS owner FROM job LEFT JOIN user ON user.id = user WHERE job.id = ?"
        )
        found: sqlite3.Row | None = self._database.read.execute(query, [job]).fetchone()
        if found is None:
            raise PortalError(f"there is no job {job}", status=404)
        return found

    def listed(self, cameras: Cameras, *, admin: bool = False) -> list[dict[str, Any]]:
        """Describes the newest 200 jobs, but those on others than *cameras*. admin: with the
        details of camera errors."""
        rows = self._database.read.execute(
            "SELECT job.*, name AS owner FROM job LEFT JOIN user ON user.id = user "
            "ORDER BY job.id DESC LIMIT 200"
        )
        return [
            {**described(row), "reason": cameras.reasons(ids, admin=admin)(row["reason"])}
            for row in rows.fetchall()
            if cameras.has(ids := json.loads(row["cameras"]))
        ]

    def process(self, job: int) -> JobProcess:
        """Returns the process of *job*, or what stands for it on other nodes, whether it runs or
        not."""
        with self._lock:
            if job not in self._processes:
                folder, row = self._folder / str(job), self.row(job)
                need = self._need(row["program"]) or assumed(row["program"])
                self._processes[job] = JobProcess(folder)
                if row["rented_usd"] is not None:
                    self._processes[job] = RentedJob(folder, self._rental, need, row["rented_usd"])
                elif row["on_nodes"] and self._cluster is not None:
                    self._processes[job] = ClusterJob(folder, self._cluster, need.cpu(row["fps"]))
            return self._processes[job]

    def _cost(self, which: str, *values: object) -> float:
        """Returns what *which* jobs of 30 days have cost, and will; for those whose machines were
        not rented, what these would have cost."""
        (found,) = self._database.read.execute(
            "SELECT total(coalesce(rented_usd, "
            "usd_per_hour * min(seconds, coalesce(ended - created, seconds)) / 3600)) "
            f"FROM job WHERE {which} AND created > ?",
            [*values, time.time() - KEPT_S],
        ).fetchone()
        return float(found)

    def _check(self, wanted: NewJob) -> None:
        self._programs.named(wanted.program)
        if not wanted.cameras:
            raise PortalError("choose a camera first")
        if not 0.001 <= wanted.fps <= 30:
            raise PortalError(f"{wanted.fps:g} pictures a second: expected 0.001 to 30")
        if not 1 <= wanted.seconds <= 366 * 86400:
            raise PortalError(f"a job of {wanted.seconds:g} s: expected 1 s to a year")

    def _active(self) -> Sequence[sqlite3.Row]:
        query = f"SELECT * FROM job WHERE state IN {ACTIVE}"
        return self._database.read.execute(query).fetchall()

    def _busy(self, row: sqlite3.Row) -> float:
        if row["on_nodes"] or row["rented_usd"] is not None:
            return 0.0
        need = self._need(row["program"]) or assumed(row["program"])
        return need.cpu(row["fps"]) * len(json.loads(row["cameras"]))

    def _need(self, program: str) -> Need | None:
        row = self._database.read.execute(
            "SELECT * FROM need WHERE program = ?", [program]
        ).fetchone()
        return None if row is None else Need(*tuple(row)[2:])

    def _look_after(self) -> None:
        forgotten = 0.0
        if self._cluster is not None:
            for row in self._active():
                self._see_to(row)  # before it takes for leftovers what nodes do
            self._cluster.start()
        while not self._ended.is_set():
            for row in self._active():
                self._see_to(row)
            if time.monotonic() > forgotten:
                forgotten = time.monotonic() + 3600
                self._forget()
            self._wake.wait(_LOOK_S)
            self._wake.clear()

    def _see_to(self, row: sqlite3.Row) -> None:
        """Does what is due for a job. What goes wrong ends this job, and no other."""
        try:
            self._advance(row)
        except Exception as error:
            _log.exception("job %s", row["id"])
            if not self.process(row["id"]).owes():
                self._end(row["id"], "failed", redact(str(error)))

    def _advance(self, row: sqlite3.Row) -> None:
        job, now = row["id"], time.time()
        process = self.process(job)
        if process.running():
            if row["state"] == "stopping":
                process.stop(force=now > row["ended"] + _FORCE_S)
            elif row["state"] == "starting":
                if process.result_bytes():  # its time begins with the first result
                    self._set(job, state="running", started=now)
                elif row["rented_usd"] is not None and now > row["created"] + _VAIN_S:
                    words = "no camera gave a picture: can the rented machines reach them?"
                    self._set(job, state="stopping", ended=now, reason=words)
            elif _is_full(self._folder):
                words = "the disk is nearly full: download results and free some of it"
                self._set(job, state="stopping", ended=now, reason=words)
            else:
                self._measure(row, process)
            return
        if process.owes():
            if why := process.outcome():
                _log.warning("machines rented for job %s cost on: %s", job, redact(why))
            self._begin(row, process, now)
            return
        if row["state"] == "stopping":
            self._end(job, "stopped", row["reason"])
            return
        outcome = process.outcome() if row["starts"] else None
        if outcome:
            self._end(job, "failed", outcome)
        elif outcome is not None:
            # Not by this run's frames: of a job that was broken off it had the last second only.
            self._end(job, *_judged(newest(process.results)))
        elif row["on_nodes"]:
            self._begin(row, process, now)  # they went on with it while the portal was away
        elif row["started"] and now >= row["started"] + row["seconds"]:
            self._end(job, "done", "it was interrupted before its end")
        elif row["starts"] >= _STARTS:
            self._end(job, "failed", f"it broke off {_STARTS} times")
        else:
            self._begin(row, process, now)

    def _begin(self, row: sqlite3.Row, process: JobProcess, now: float) -> None:
        left = row["seconds"] - (now - row["started"] if row["started"] else 0)
        if row["state"] == "stopping":
            left = 0.0
        found = self._cameras.addresses(json.loads(row["cameras"]))
        if not found and not process.owes():
            self._end(row["id"], "failed", "its cameras are gone")
            return
        if row["on_nodes"] and self._cluster is None:
            words = "it is on a cluster's nodes: begin the portal with --bundle to have its results"
            self._end(row["id"], "failed", words)
            return
        cameras = {camera: _at_rate(*about, row["fps"]) for camera, about in found.items()}
        process.write(self._programs.named(row["program"]), row["fps"], cameras)
        self._set(row["id"], starts=row["starts"] + 1)
        process.start(left)

    def _measure(self, row: sqlite3.Row, process: JobProcess) -> None:
        """Learns from a job that has run for a while what its program needs."""
        now = time.monotonic()
        due, begun, before = self._measured.get(row["id"], (0.0, now, None))
        if now < due:
            return
        used = process.usage()
        if used is None or not used.frames:
            return  # models are loaded, cameras opened
        if before is None or before.readers != used.readers:
            # What readers that have ended had used would count as this moment's.
            self._measured[row["id"]] = now + _MEASURE_S, now, used
            return
        self._measured[row["id"]] = now + _MEASURE_S, begun, before
        past, cameras = max(now - begun, 1e-3), len(json.loads(row["cameras"]))
        frame = (used.cpu - before.cpu) / max(1, used.frames - before.frames)
        camera = (used.readers_cpu - before.readers_cpu) / past / cameras
        memory = used.readers_memory / cameras
        self._database.read.execute(
            "INSERT INTO need VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (program) DO UPDATE SET "
            "cameras = excluded.cameras, camera_cpu = excluded.camera_cpu, "
            "frame_cpu = excluded.frame_cpu, camera_memory = excluded.camera_memory, "
            "base_memory = excluded.base_memory WHERE excluded.cameras >= need.cameras",
            [row["program"], cameras, max(0.0, camera), max(1e-4, frame), memory, used.memory],
        )

    def _end(self, job: int, state: str, reason: str = "") -> None:
        self._measured.pop(job, None)
        words, spent = without_addresses(reason)[:1000], self.process(job).spent()
        self._set(job, state=state, reason=words, ended=time.time(), rented_usd=spent)

    def _set(self, job: int, **fields: object) -> None:
        names = ", ".join(f"{name} = ?" for name in fields)
        # What was asked to stop stays so, whatever the thread was doing.
        kept = "" if "ended" in fields else " AND state != 'stopping'"
        query = f"UPDATE job SET {names} WHERE id = ?{kept}"
        self._database.read.execute(query, [*fields.values(), job])

    def _forget(self) -> None:
        """Deletes the results of jobs that ended long ago."""
        rows = self._database.read.execute(
            "SELECT id FROM job WHERE ended < ? AND state != 'deleted'", [time.time() - KEPT_S]
        ).fetchall()
        for row in rows:
            shutil.rmtree(self._folder / str(row["id"]), ignore_errors=True)
            self._set(row["id"], state="deleted", ended=None)


def _judged(last: Sequence[Mapping[str, Any]]) -> tuple[str, str]:
    """Returns the state and the reason of a job that has run to its end, by its *last* records."""
    if any(record["outputs"] for record in last):
        return "done", ""
    late = "no picture was analysed in time: choose fewer cameras, or a lower rate"
    why = next(iter(failures(last).values()), late)
    return "failed", why if last else "no camera gave a picture"


def described(row: sqlite3.Row) -> dict[str, Any]:
    """Describes a job in a few words."""
    names = (
        "id",
        "program",
        "fps",
        "seconds",
        "state",
        "reason",
        "created",
        "started",
        "ended",
        "owner",
        "rented_usd",
    )
    return {
        **{name: row[name] for name in names},
        "trial": bool(row["trial"]),
        "on_nodes": bool(row["on_nodes"]),
        "cameras": len(json.loads(row["cameras"])),
        "kept_until": row["ended"] and row["ended"] + KEPT_S,
    }


def _at_rate(uri: str, snapshot: str, trusted: bool, fps: float) -> str:
    """Returns where a camera's pictures come from: single ones, as often as they are needed, where
    that is seldom. What no admin stands for may not lead into a private network."""
    address = snapshot if snapshot and fps <= _SNAPSHOT_FPS else uri
    if address.startswith(("http://", "https://")) and "edge.interval=" not in address:
        address = with_option(address, f"interval={max(0.03, 1 / fps):.3f}s")
    return address if trusted else with_option(address, "private=0")


def _is_full(folder: Path) -> bool:
    """Returns whether pictures must not take more of the disk: others need the rest."""
    disk = shutil.disk_usage(folder)
    return disk.free < _FREE * disk.total


def _memory_gb() -> float:
    with open("/proc/meminfo") as file:
        return int(file.readline().split()[1]) / 1e6
