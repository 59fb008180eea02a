"""Jobs: their database rows and the thread that supervises their processes.

The row is the source of truth. After a portal restart, the thread finds each job's process or
outcome, or restarts the job for its remaining time.
"""

from __future__ import annotations

import json
import logging
import shutil
import sqlite3
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.core.limits import memory_bytes
from edgesdk.errors import PortalError
from edgesdk.fleet.portal.accounts import Accounts, User
from edgesdk.fleet.portal.cameras.errors import without_addresses
from edgesdk.fleet.portal.cameras.fetch import with_option
from edgesdk.fleet.portal.cameras.store import Cameras
from edgesdk.fleet.portal.database import Database
from edgesdk.fleet.portal.jobs.estimate import JobEstimate, assumed, estimate, listed_machines
from edgesdk.fleet.portal.jobs.final_state import final_state
from edgesdk.fleet.portal.jobs.needs import ProgramNeeds
from edgesdk.fleet.portal.jobs.on_cluster import ClusterJob, JobCluster
from edgesdk.fleet.portal.jobs.on_launched_machines import LaunchedJob, LaunchSettings
from edgesdk.fleet.portal.jobs.process import JobOutcome, JobProcess
from edgesdk.fleet.portal.jobs.quotas import check_account, check_budget, check_capacity
from edgesdk.fleet.portal.jobs.retention import ResultAges, lacks_reserve
from edgesdk.fleet.portal.jobs.rows import (
    ACTIVE,
    described,
    described_without_results,
    is_of_others,
)
from edgesdk.fleet.portal.programs import Programs
from edgesdk.planner.prices import builtin_prices
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.problems.script_errors import has_given_up, is_script_error
from edgesdk.support.redaction import redact

__all__ = ["ACTIVE", "Jobs", "NewJob", "described"]

_log = logging.getLogger("edgesdk.fleet.portal")

TRIAL_S = 20.0
_POLL_S = 0.5
_MAX_STARTS = 5
_MAX_LISTED = 200
_DURATION_ROUNDING_S = 0.1
_CONNECT_S = 60.0  # a camera without a result after this long does not keep a failed job running
_KILL_AFTER_S = 15.0  # for a job that was asked to stop
_FIRST_RESULT_TIMEOUT_S = 1800.0  # instances are terminated after this long without a result
_CLEANUP_INTERVAL_S = 3600
_WITH_OWNERS = (
    "SELECT job.*, name AS owner, CASE role WHEN 'admin' THEN '' ELSE user.tag END AS owner_tag "
    "FROM job LEFT JOIN user ON user.id = user"
)
_SNAPSHOT_FPS = 1.0  # up to this rate, poll the snapshot URL if the camera has one


class NewJob(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A job request: *fps* frames per second from each camera, for *seconds*.

    trial: run on the first camera only, for 20 s.
    params: values for the program's parameters.
    """

    program: str
    cameras: list[int]
    fps: float
    seconds: float
    trial: bool = False
    params: dict[str, Any] = {}


class Jobs:
    """Starts, supervises and stops jobs, each in its own directory under *folder*. Thread-safe.

    A job runs locally if it fits, otherwise on the nodes of *cluster*, and otherwise on instances
    launched through *launch_settings*.
    """

    def __init__(
        self,
        database: Database,
        cameras: Cameras,
        programs: Programs,
        folder: Path,
        cluster: JobCluster | None = None,
        launch_settings: LaunchSettings | None = None,
    ) -> None:
        self._database = database
        self._accounts = Accounts(database)
        self._cameras = cameras
        self._programs = programs
        self._folder = folder
        self._cluster = cluster
        self._launch_settings = launch_settings
        prices = builtin_prices()
        if launch_settings is None:
            self._machines = listed_machines(prices)
            self._prices = f"{prices.source}, {prices.date}"
        else:
            self._machines = launch_settings.machines
            self._prices = ""

        self._processes: dict[int, JobProcess] = {}
        self._needs = ProgramNeeds(database)
        self._lock = threading.Lock()
        self._adding = threading.Lock()
        self._next_cleanup_s = 0.0
        self._ages = ResultAges(folder.with_name("clock.json"))
        self._loop = BackgroundLoop("job supervisor", self._supervise, _POLL_S)

    def start(self) -> None:
        self._loop.start()

    def close(self, *, end_jobs: bool = False) -> None:
        """Stops the supervisor thread. Jobs keep running unless *end_jobs* is true."""
        self._loop.stop(timeout_s=None)
        self._ages.save()
        if end_jobs:
            processes = [self.process(row["id"]) for row in self._active()]
            for process in processes:
                process.stop()
            deadline_s = time.monotonic() + 5
            while any(process.running() for process in processes) and time.monotonic() < deadline_s:
                time.sleep(0.05)
            for process in processes:
                process.stop(force=True)
        if self._cluster is not None:
            self._cluster.close()

    def estimate(self, new_job: NewJob) -> JobEstimate:
        """Estimates a job's usage and cost. Raises PortalError for an invalid job."""
        self._check(new_job)
        busy = sum(self._needs.local_cores(row) for row in self._active())
        need = self._needs.measured(new_job.program, json.dumps(new_job.params))
        job_estimate = estimate(
            need or assumed(new_job.program),
            measured=need is not None,
            cameras=1 if new_job.trial else len(new_job.cameras),
            fps=new_job.fps,
            seconds=TRIAL_S if new_job.trial else new_job.seconds,
            busy=busy,
            memory=memory_bytes() / 1e9,
            nodes={} if self._cluster is None or new_job.trial else self._cluster.room(),
            machines=self._machines,
            may_launch=self._launch_settings is not None and not new_job.trial,
            prices=self._prices,
        )
        if new_job.trial or job_estimate.place == "here":  # other machines have their own models
            self._programs.find(new_job.program).check_models(new_job.params)
        return job_estimate

    def add(self, new_job: NewJob, user: User) -> int:
        """Starts a job and returns its id. Raises PortalError if it exceeds a limit or fits
        nowhere.
        """
        with self._adding:  # so that concurrent requests cannot exceed the limits together
            return self._add(new_job, user, self.estimate(new_job))

    def _add(self, new_job: NewJob, user: User, estimate: JobEstimate) -> int:
        cameras = sorted(set(new_job.cameras[:1] if new_job.trial else new_job.cameras))
        price = estimate.usd or 0.0
        check_account(self._database, self._active(), user, len(cameras), price)
        if estimate.place == "rented" and self._launch_settings is not None:
            check_budget(self._database, self._launch_settings.usd, price)
        if not new_job.trial:
            check_capacity(estimate, has_cluster=self._cluster is not None)

        with self._database.write() as connection:  # so that no camera is deleted meanwhile
            missing = set(cameras) - self._cameras.addresses(cameras).keys()
            if missing:
                raise PortalError(f"there is no camera {min(missing)}", status=404)
            cursor = connection.execute(
                "INSERT INTO job (user, program, fps, seconds, cameras, trial, state, created, "
                "on_nodes, usd_per_hour, rented_usd, params, tag) "
                "VALUES (?, ?, ?, ?, ?, ?, 'starting', ?, ?, ?, ?, ?, ?)",
                [
                    user.id,
                    new_job.program,
                    new_job.fps,
                    TRIAL_S if new_job.trial else new_job.seconds,
                    json.dumps(cameras),
                    new_job.trial,
                    time.time(),
                    estimate.place == "nodes",
                    estimate.usd_per_hour or 0.0,
                    price if estimate.place == "rented" else None,
                    json.dumps(new_job.params),
                    user.tag,
                ],
            )
        self._loop.wake()
        return cursor.lastrowid or 0

    def stop(self, job: int, reason: str = "") -> None:
        """Requests that a job stops. Its results are retained."""
        with self._database.write() as connection:
            connection.execute(
                "UPDATE job SET state = 'stopping', ended = ?, reason = ? WHERE id = ? "
                "AND state IN ('starting', 'running')",
                [time.time(), reason, job],
            )
        self._loop.wake()

    def stop_all_of(self, user: int, reason: str) -> None:
        """Requests that the jobs of the account *user* stop."""
        for row in self._active():
            if row["user"] == user:
                self.stop(row["id"], reason)

    def check_unused(self, program: str) -> None:
        """Raises PortalError (409) if a job is using *program*."""
        for row in self._active():
            if row["program"] == program:
                raise PortalError(
                    f"job {row['id']} is using {program}: stop the job first", status=409
                )

    def delete(self, job: int) -> None:
        """Hides a job and deletes its files. A running one is stopped first, in the background.
        Its cost still counts towards the spending limits.
        """
        with self._database.write() as connection:
            connection.execute("UPDATE job SET hidden = 1 WHERE id = ?", [job])
            self.stop(job)
        self._delete_files()

    def row(self, job: int) -> sqlite3.Row:
        """Returns the row of *job*. Raises PortalError where there is none."""
        query = f"{_WITH_OWNERS} WHERE job.id = ?"
        job_row: sqlite3.Row | None = self._database.read.execute(query, [job]).fetchone()
        if job_row is None:
            raise PortalError(f"there is no job {job}", status=404)
        return job_row

    def describe_all(
        self, cameras: Cameras, *, user: int | None = None, admin: bool = False
    ) -> list[dict[str, Any]]:
        """Describes the latest 200 jobs, the latest 200 of the account *user*, and the active
        ones, except other customers', and those on cameras that *cameras* hides. If such a camera
        has lost the tag under which the user started the job, its state is still described.

        admin: include the details of camera errors.
        """
        rows = self._database.read.execute(f"{_WITH_OWNERS} WHERE NOT hidden ORDER BY job.id DESC")
        jobs: list[dict[str, Any]] = []
        own_count = 0
        for row in rows:
            is_own = row["user"] == user
            position = own_count if is_own else len(jobs)
            if position >= _MAX_LISTED and row["state"] not in ACTIVE:
                continue
            if is_of_others(row, user, cameras.tag):
                continue
            camera_ids = json.loads(row["cameras"])
            if cameras.are_visible(camera_ids):
                own_count += is_own
                filter_reason = cameras.reasons(camera_ids, admin=admin)
                jobs.append({**described(row), "reason": filter_reason(row["reason"])})
            elif is_own and row["tag"] == cameras.tag:
                own_count += 1
                jobs.append(described_without_results(row))
        return jobs

    def process(self, job: int) -> JobProcess:
        """Returns the local process or remote proxy of *job*, whether or not it is running."""
        with self._lock:
            if job not in self._processes:
                folder = self._folder / str(job)
                row = self.row(job)
                need = self._needs.of_job(row)
                self._processes[job] = JobProcess(folder)
                if row["rented_usd"] is not None:
                    self._processes[job] = LaunchedJob(
                        folder, self._launch_settings, need, row["rented_usd"]
                    )
                elif row["on_nodes"] and self._cluster is not None:
                    self._processes[job] = ClusterJob(folder, self._cluster, need.cpu(row["fps"]))
                self._processes[job].frame_counter.fps = row["fps"]
            return self._processes[job]

    def _check(self, new_job: NewJob) -> None:
        self._programs.find(new_job.program)
        if not new_job.cameras:
            raise PortalError("choose a camera first")
        if not 0.001 <= new_job.fps <= 30:
            raise PortalError(f"{new_job.fps:g} frames per second: expected 0.001 to 30")
        if not 1 <= new_job.seconds <= 366 * 86400:
            raise PortalError(f"a job of {new_job.seconds:g} s: expected 1 s to a year")

    def _active(self) -> Sequence[sqlite3.Row]:
        query = f"SELECT * FROM job WHERE state IN {ACTIVE}"
        return self._database.read.execute(query).fetchall()

    def _supervise(self) -> None:
        self._ages.observe_clock()
        for row in self._active():
            self._advance_or_fail(row)
        if self._cluster is not None:
            self._cluster.start()  # any earlier, it would stop the running jobs as leftovers
        if loop_time() > self._next_cleanup_s:
            query = f"SELECT id, ended FROM job WHERE ended AND state NOT IN {(*ACTIVE, 'deleted')}"
            self._delete_files(self._ages.expired(self._database.read.execute(query)))
            self._next_cleanup_s = loop_time() + _CLEANUP_INTERVAL_S

    def _advance_or_fail(self, row: sqlite3.Row) -> None:
        """Advances a job. An exception fails only that job, unless it is the database's."""
        try:
            self._advance(row)
        except sqlite3.Error:
            raise
        except Exception as error:
            _log.exception("job %s", row["id"])
            if not self.process(row["id"]).has_billed_instances():
                self._end(row["id"], "failed", redact(str(error)))

    def _advance(self, row: sqlite3.Row) -> None:
        job = row["id"]
        now = time.time()
        process = self.process(job)
        if row["state"] != "stopping" and self._is_hidden_from_owner(row):
            self.stop(job, "its owner lost access to one of its cameras")
        elif process.running():
            self._advance_running(row, process, now)
        elif process.has_billed_instances():
            if failure := process.outcome().error:
                _log.warning(
                    "the instances of job %s are still running and billed: %s", job, redact(failure)
                )
            self._start_process(row, process, now)
        elif row["state"] == "stopping":
            self._end(job, "failed" if is_script_error(row["reason"]) else "stopped", row["reason"])
        else:
            self._end_or_restart(row, process, now)

    def _is_hidden_from_owner(self, row: sqlite3.Row) -> bool:
        """Returns whether tags have changed so that the owner may not see the job's results."""
        owner = self._accounts.of_id(row["user"])
        if owner is None or not owner.tag:
            return False
        cameras = self._cameras.tagged(owner.tag)  # a doubt only withholds the results
        return not cameras.are_visible(json.loads(row["cameras"]), once_confirmed=True)

    def _advance_running(self, row: sqlite3.Row, process: JobProcess, now: float) -> None:
        job = row["id"]
        if row["state"] == "stopping":
            process.stop(force=now > row["ended"] + _KILL_AFTER_S)
        elif row["state"] == "starting":
            if process.result_bytes():  # the duration counts from the first result
                self._set(job, state="running", started=now)
            elif row["rented_usd"] is not None and now > row["created"] + _FIRST_RESULT_TIMEOUT_S:
                message = (
                    "no camera delivered a frame: check that the job's machines can reach "
                    "the cameras"
                )
                self._set(job, state="stopping", ended=now, reason=message)
        elif lacks_reserve(self._folder):
            message = "the disk is nearly full: download the results and free some space"
            self._set(job, state="stopping", ended=now, reason=message)
        elif failure := _lasting_failure(row, process, now):
            self.stop(job, failure)
        else:
            self._needs.measure(row, process)

    def _end_or_restart(self, row: sqlite3.Row, process: JobProcess, now: float) -> None:
        """Advances a job that has no process: it has ended, has crashed or has not started yet."""
        job = row["id"]
        outcome = process.outcome() if row["starts"] else JobOutcome()
        if outcome.error:
            self._end(job, "failed", outcome.error)
        elif outcome.is_complete and _ran_to_its_end(row, outcome, process.ended_at()):
            self._end(job, *final_state(row, process))
        elif row["on_nodes"]:
            # The nodes kept running it while the portal was down.
            self._start_process(row, process, now)
        elif row["started"] and now >= row["started"] + row["seconds"]:
            self._end(job, "stopped", "it was interrupted, and its time ran out before it resumed")
        elif row["starts"] >= _MAX_STARTS:
            self._end(job, "failed", f"its process crashed or was stopped {_MAX_STARTS} times")
        else:
            self._start_process(row, process, now)

    def _start_process(self, row: sqlite3.Row, process: JobProcess, now: float) -> None:
        elapsed_s = now - row["started"] if row["started"] else 0
        remaining_s = 0.0 if row["state"] == "stopping" else row["seconds"] - elapsed_s
        addresses = self._cameras.addresses(json.loads(row["cameras"]))
        if not addresses and not process.has_billed_instances():
            self._end(row["id"], "failed", "its cameras are gone")
            return
        if row["on_nodes"] and self._cluster is None:
            message = (
                "the job runs on a cluster: start the portal with --bundle to collect its results"
            )
            self._end(row["id"], "failed", message)
            return

        cameras = {
            camera: _source_uri(uri, snapshot, trusted, row["fps"])
            for camera, (uri, snapshot, trusted) in addresses.items()
        }
        program = self._programs.find(row["program"])
        process.write(program, row["fps"], cameras, json.loads(row["params"]) or None)
        self._set(row["id"], starts=row["starts"] + 1)
        process.start(remaining_s)

    def _end(self, job: int, state: str, reason: str = "") -> None:
        self._needs.end_measurement(job)
        message = (reason if is_script_error(reason) else without_addresses(reason))[:1000]
        spent = self.process(job).spent()
        self._set(job, state=state, reason=message, ended=time.time(), rented_usd=spent)
        self._delete_files()  # it may have been deleted while it ran

    def _set(self, job: int, **fields: object) -> None:
        assignments = ", ".join(f"{name} = ?" for name in fields)
        # A concurrent stop request must not be overwritten.
        condition = "" if "ended" in fields else " AND state != 'stopping'"
        query = f"UPDATE job SET {assignments} WHERE id = ?{condition}"
        self._database.read.execute(query, [*fields.values(), job])

    def _delete_files(self, expired: Sequence[int] = ()) -> None:
        """Deletes the files of the *expired* jobs, and of ended ones that a user has deleted."""
        rows = self._database.read.execute(
            "SELECT id, hidden, ended FROM job WHERE (hidden OR id IN (SELECT value FROM "
            f"json_each(?))) AND state NOT IN {(*ACTIVE, 'deleted')}",
            [json.dumps(expired)],
        ).fetchall()
        for job, hidden, ended in rows:
            shutil.rmtree(self._folder / str(job), ignore_errors=True)
            self._set(job, state="deleted", reason="", ended=ended if hidden else None)
            with self._lock:
                self._processes.pop(job, None)


def _ran_to_its_end(row: sqlite3.Row, outcome: JobOutcome, ended_at: float) -> bool:
    """Returns whether a process that exited in order did so by itself, and not for a signal."""
    if outcome.seconds + _DURATION_ROUNDING_S >= row["seconds"]:
        return True
    return (
        bool(row["started"]) and ended_at + _DURATION_ROUNDING_S >= row["started"] + row["seconds"]
    )


def _lasting_failure(row: sqlite3.Row, process: JobProcess, now: float) -> str:
    """Returns the error of a script that has failed for good on every camera; otherwise empty."""
    reasons = [camera.failure for camera in process.frame_counter.progress().values()]
    awaits_cameras = len(reasons) < len(json.loads(row["cameras"]))
    if not reasons or (awaits_cameras and now < row["started"] + _CONNECT_S):
        return ""
    is_lasting = all(has_given_up(reason) for reason in reasons)
    return reasons[0] if is_lasting else ""


def _source_uri(uri: str, snapshot: str, trusted: bool, fps: float) -> str:
    """Returns the source URI for a camera at *fps*, preferring the snapshot URL at low rates. A
    camera that is not trusted may not resolve to a private network.
    """
    address = snapshot if snapshot and fps <= _SNAPSHOT_FPS else uri
    if address.startswith(("http://", "https://")) and "edge.interval=" not in address:
        address = with_option(address, f"interval={max(0.03, 1 / fps):.3f}s")
    return address if trusted else with_option(address, "private=0")
