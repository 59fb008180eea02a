"""Runs jobs that do not fit on the portal's machine on the nodes of a cluster.

The nodes open the cameras, run the program and store its results until they are fetched. They
continue while the portal is down.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from edgesdk.cluster.pki.credentials import Credentials
from edgesdk.cluster.status import MemberStatus
from edgesdk.cluster.transport.endpoint import request
from edgesdk.errors import SinkError
from edgesdk.fleet.control.fleet import FleetController
from edgesdk.fleet.control.programs import ProgramSender, timeout_of
from edgesdk.fleet.control.results import ResultFile, ResultProvider, end_scripts
from edgesdk.fleet.control.state import ManagedStream
from edgesdk.fleet.portal.jobs.process import JobOutcome, JobProcess, Usage
from edgesdk.fleet.portal.programs import Program
from edgesdk.fleet.providers.existing import ExistingNodes
from edgesdk.planner.problem import Machine, MachineType, Plan, Problem, Resource, StreamClass
from edgesdk.support.background import BackgroundLoop
from edgesdk.support.records import ResultRecord

__all__ = ["ClusterJob", "JobCluster"]

_log = logging.getLogger("edgesdk.fleet.portal")

_PREFIX = "job-"  # of a job's application name on the nodes
_UNITS_PER_CORE = 1_000_000
_USABLE_SHARE = 0.8  # of a node's CPU; the rest absorbs bursts from its own cameras
_POLL_S = 2.0
_LAST_FETCH_TIMEOUT_S = 10.0
_CLOSE_TIMEOUT_S = 3.0


class JobCluster:
    """Runs jobs on the nodes that accept programs (``[node] programs = true``), alongside their own
    cameras. Thread-safe.

    start: the nodes to contact first. While there are jobs, no other manager may control the nodes.
    """

    def __init__(self, operator: Credentials, start: Sequence[tuple[str, int]]) -> None:
        self._operator = operator
        self._nodes = ExistingNodes(
            operator, start, lambda member: member.node if member.programs else None
        )
        self._jobs: dict[str, ClusterJob] = {}  # those that were added, until they have ended
        self._job_names: list[str] = []  # shared with the provider, which fetches their results
        self._results = ResultProvider(self._nodes, self._ask, self._job_names, self._keep)
        self._programs = ProgramSender(self._ask, _log.warning)
        self._fleet: FleetController | None = None
        self._placed_for: tuple[object, ...] = ()  # the nodes and jobs of the current placement
        # No long back-off: an error of one node must not hold up the jobs on the others.
        self._loop = BackgroundLoop(
            "cluster jobs", lambda: self._step(time.monotonic()), _POLL_S, max_retry_s=_POLL_S
        )

    def start(self) -> None:
        """Starts managing the jobs. Idempotent."""
        self._loop.start()

    def close(self) -> None:
        """Leaves the jobs running on the nodes. A restarted portal reattaches to them."""
        self._loop.stop(_CLOSE_TIMEOUT_S)  # a node may be loading models
        self._results.close()
        for job in self._jobs.values():
            job.close()

    def room(self) -> dict[str, float]:
        """Returns how many cores each node has for further jobs."""
        free_cores = {name: _free_cores(member) for name, member in self._nodes.members.items()}
        for job in list(self._jobs.values()):
            for node in job.nodes.values():
                free_cores[node] = free_cores.get(node, 0.0) - job.need
        return free_cores

    def pack(self, job: ClusterJob) -> None:
        """Packs the application of *job*. Raises EdgeError if it cannot be uploaded."""
        self._programs.pack(job.managed_streams)

    def add(self, job: ClusterJob) -> None:
        self._jobs[job.name] = job
        self._job_names.append(job.name)
        self._loop.wake()

    def wake(self) -> None:
        """Wakes the thread that manages the jobs."""
        self._loop.wake()

    def states(self, job: str) -> dict[str, str]:
        """Returns the state of the cameras of *job*, by their names there."""
        states = {}
        for member in self._nodes.members.values():
            for stream in member.streams:
                if stream.app == job:
                    states[stream.camera.rpartition(".")[2]] = stream.camera_state
        return states

    def _step(self, now: float) -> None:
        hosts = self._results.hosts()
        for job in list(self._jobs.values()):
            if job.is_due(now):
                job.log_errors(end_scripts(job.managed_streams, hosts.values(), self._ask))
                now = time.monotonic()
            job.poll(now)

        active_jobs = [job for job in self._jobs.values() if not job.expired_at]
        is_any_job_on_nodes = any(map(_runs_a_job, self._nodes.members.values()))
        if not self._jobs and not is_any_job_on_nodes:
            self._fleet = None  # others may manage the nodes
            self._placed_for = ()
            return

        if self._fleet is None or self._placed_for != (*hosts, *active_jobs):
            self._place(active_jobs, now)
            self._placed_for = (*hosts, *active_jobs)
        assert self._fleet is not None
        self._fleet.step(now)
        node_by_stream = self._fleet.where()
        for job in active_jobs:
            job.nodes = {
                camera: node_by_stream[stream_name]
                for camera, stream_name in job.streams()
                if stream_name in node_by_stream
            }

        for job in [job for job in self._jobs.values() if job.expired_at]:
            for host in hosts.values():
                self._results.fetch(host, now + _LAST_FETCH_TIMEOUT_S)
            # By then, the frames that were in flight at the end have arrived too.
            if now > job.expired_at + _POLL_S:
                self._job_names.remove(job.name)
                self._programs.forget(job.name)
                job.end()
                del self._jobs[job.name]

    def _place(self, jobs: Sequence[ClusterJob], now: float) -> None:
        """Assigns each camera to the node with the most free CPU, moving as few streams as
        possible.
        """
        members = self._nodes.members
        free_cores = {name: _free_cores(member) for name, member in members.items()}
        stream_counts: dict[str, Counter[str]] = {name: Counter() for name in free_cores}
        if free_cores:
            for job in jobs:
                for _ in job.cameras:
                    node = max(free_cores, key=free_cores.__getitem__)
                    free_cores[node] -= job.need
                    stream_counts[node][job.name] += 1

        self._fleet = FleetController(
            _problem_of(jobs, members),
            [stream for job in jobs for stream in job.managed_streams],
            self._results,
            self._ask,
            report=_log.info,
            programs=self._programs,
            results=True,
        )
        machines = tuple(Machine(name, name, counts) for name, counts in stream_counts.items())
        self._fleet.carry_out(Plan(machines, 0, 0, "feasible"), now)

    def _keep(self, records: Sequence[ResultRecord]) -> None:
        job = self._jobs.get(records[0].app)
        if job is None:
            raise SinkError(f"results of {records[0].app} arrived after the job ended")
        job.keep(records)

    def _ask(self, address: tuple[str, int], verb: str, body: Any) -> Any:
        return request(self._operator, address, verb, body, timeout=timeout_of(verb))


class ClusterJob(JobProcess):
    """A job that runs on the nodes of *cluster* and stores its results in a local folder.

    need: cores per camera.
    """

    result_delay_s = _LAST_FETCH_TIMEOUT_S

    def __init__(self, folder: Path, cluster: JobCluster, need: float) -> None:
        super().__init__(folder)
        self.name = f"{_PREFIX}{folder.name}"
        self.need = need
        self.program = ""
        self.managed_streams: list[ManagedStream] = []
        self.cameras: Mapping[str, str] = {}
        self.nodes: Mapping[str, str] = {}
        """The node of each camera, by its name."""
        self.expired_at = 0.0
        """The monotonic time at which the job ended; 0 while it runs."""
        self._cluster = cluster
        self._seconds = 0.0
        self._deadline_s = 0.0
        self._states: dict[str, str] = {}
        self._file: ResultFile | None = None

    def write(
        self,
        program: Program,
        fps: float,
        cameras: Mapping[int, str],
        params: dict[str, Any] | None = None,
    ) -> None:
        self._copy_script(program)
        is_script = program.script is not None
        address = f"{self.folder}/{program.address}" if is_script else program.address
        keyframes = self._samples_keyframes()
        self.program = program.name
        self.cameras = {f"c{camera}": uri for camera, uri in cameras.items()}
        self.managed_streams = [
            ManagedStream(
                self.name,
                f"{self.name}.{camera}",
                uri,
                address,
                fps,
                keyframes=keyframes,
                params=params,
            )
            for camera, uri in self.cameras.items()
        ]
        self._cluster.pack(self)

    def start(self, seconds: float) -> None:
        self._seconds = max(1.0, seconds)
        self._file = ResultFile(self.results)
        self._cluster.add(self)

    def poll(self, now: float) -> None:
        """Starts the job's timer at the first result, and ends the job when it expires."""
        if not self._deadline_s and self.result_bytes():
            self._deadline_s = now + self._seconds
        if self.is_due(now):
            self.expired_at = now
        self._states = self._cluster.states(self.name) or self._states

    def is_due(self, now: float) -> bool:
        """Returns whether its time is over, and it has not ended yet."""
        return bool(self._deadline_s) and now >= self._deadline_s and not self.expired_at

    def log_errors(self, lines: Sequence[str]) -> None:
        """Writes *lines* where a local job's process has its log."""
        self._process.log.write_text("".join(f"{line}\n" for line in lines))

    def streams(self) -> list[tuple[str, str]]:
        """Returns each camera with its stream name in the fleet."""
        return [(camera, f"{self.name}/{self.name}.{camera}") for camera in self.cameras]

    def keep(self, batch: Sequence[ResultRecord]) -> None:
        """Stores records in the same form as a local job's. Raises SinkError."""
        if self._file is None:
            raise SinkError(f"{self.name} no longer accepts results")
        records = [
            msgspec.structs.replace(
                record, app=self.program, camera=record.camera.rpartition(".")[2]
            )
            for record in batch
        ]
        self._file.keep(records)

    def running(self) -> bool:
        return self._file is not None

    def stop(self, *, force: bool = False) -> None:
        self.expired_at = self.expired_at or time.monotonic()
        self._cluster.wake()

    def usage(self) -> Usage | None:
        return None  # usage on other machines does not predict local usage

    def outcome(self) -> JobOutcome:
        return JobOutcome(is_complete=self._summary.exists())

    def camera_states(self, *, running: bool) -> dict[str, dict[str, Any]]:
        if running:
            return self._live_camera_states()
        with suppress(OSError, msgspec.DecodeError):
            return dict(msgspec.json.decode(self._summary.read_bytes()))
        return {}

    def close(self) -> None:
        """Stops storing results until the job is started again."""
        if self._file is not None:
            self._file.close()
        self._file = None

    def end(self) -> None:
        """Writes the summary and closes the job, once all of its results have been fetched."""
        self._summary.write_bytes(msgspec.json.encode(self._live_camera_states()))
        self.close()

    def _live_camera_states(self) -> dict[str, dict[str, Any]]:
        frames = self.frame_counter.frames()  # a node that is lost takes its own counts with it
        states = {camera: self._states.get(camera, "starting") for camera in self.cameras}
        return {
            camera: {
                "state": state,
                "reason": "its node receives no frames from it" if state == "reconnecting" else "",
                "frames": frames.get(camera, {}),
            }
            for camera, state in states.items()
        }


def _problem_of(jobs: Sequence[ClusterJob], members: Mapping[str, MemberStatus]) -> Problem:
    """Returns the planning problem in which each job is a stream class, and each node a free
    machine type of its own."""
    resources = (Resource("cpu", "cores", _UNITS_PER_CORE),)
    classes = tuple(
        StreamClass(job.name, len(job.cameras), (int(job.need * _UNITS_PER_CORE),)) for job in jobs
    )
    machine_types = tuple(
        MachineType(name, (_cores(member) * _UNITS_PER_CORE,), 0, limit=1)
        for name, member in members.items()
    )
    return Problem(resources, classes, machine_types)


def _runs_a_job(member: MemberStatus) -> bool:
    return any(stream.app.startswith(_PREFIX) for stream in member.streams)


def _cores(member: MemberStatus) -> int:
    return member.machine.cores if member.machine else 1


def _free_cores(member: MemberStatus) -> float:
    """Returns the cores that a node has free for jobs, after its own cameras."""
    own_streams = sum(not stream.app.startswith(_PREFIX) for stream in member.streams)
    used_cores = member.machine.cpu_seconds / max(1.0, member.seconds) if member.machine else 0.0
    own_cores = used_cores * own_streams / max(1, len(member.streams))
    return _USABLE_SHARE * _cores(member) - own_cores
