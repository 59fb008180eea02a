"""Runs a long-lived node from a reloadable configuration file, an assignment and deployments."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import msgspec

from edgesdk.config import Config, state_directory
from edgesdk.errors import Cancelled, ConfigError, EdgeError, ProgramError, UsageError
from edgesdk.graph import Application
from edgesdk.runtime.inference_service import ClusterMember
from edgesdk.runtime.lease import ManagerLease
from edgesdk.runtime.management.assignment import (
    DeployedApplication,
    NodeAssignment,
    check_saved_format,
    forget,
    read_assignments,
    recall,
    remember,
)
from edgesdk.runtime.management.inputs import Change, ConfigSupply, Inputs
from edgesdk.runtime.management.reconfigurer import SubmittedChange
from edgesdk.runtime.models.manager import Progress, no_progress
from edgesdk.runtime.node import Node
from edgesdk.runtime.node_spec import Changes
from edgesdk.runtime.pipeline.operator_state import (
    StateBundle,
    States,
    export_states,
    import_states,
    pause_cameras,
    states_of,
)
from edgesdk.runtime.pipeline.services import FrameHistory
from edgesdk.runtime.programs import UPLOADED_FOLDER, ProgramStore, version_of_address
from edgesdk.runtime.service import NodeHost
from edgesdk.sinks.jobs import ResultBatch
from edgesdk.support.model_references import PINNED
from edgesdk.support.verbs import Verb, read_body

log = logging.getLogger(__name__)

_SCRIPT_PAUSE_S = 60.0


class _Streams(msgspec.Struct, frozen=True):
    streams: list[tuple[str, str]]
    pause_s: Annotated[float, msgspec.Meta(ge=0, le=86400)] = 0.0


class _Results(msgspec.Struct, frozen=True):
    job: str
    offset: int = 0


@contextmanager
def _logging_failed_restore() -> Iterator[None]:
    try:
        yield
    except Cancelled:
        raise
    except EdgeError as error:
        log.error("the streams assigned to this node cannot run: %s", error)


def _assigning(assignment: NodeAssignment) -> Change:
    def edit(inputs: Inputs) -> Inputs:
        return replace(inputs, assignment=assignment)

    return Change("assignment", edit, rereads=assignment.apps.keys())


class Agent:
    """Runs a standing node: one that stays up, and whose work can change. Thread-safe.

    *load* reads the node's configuration, initially and at each :meth:`reload`, and raises
    ConfigError. *member* and *history* are factories for the :class:`Node` arguments of those
    names, called once with the configuration. *folder* is the base of relative paths in an
    assignment. *out*, *apps*, *cameras*, *frames*, *assembled* and *host* are as in ``Node``.
    Unless it is *standing*, or has a ``[cluster]`` or ``[serve]`` table, the node runs one fixed
    job.

    Attributes:
        lease: Renewed by the manager that started this node, if any.
        has_finished: Set by the program that runs this node, once its work has come to its end.
    """

    def __init__(
        self,
        load: Callable[[], Config] | ConfigSupply,
        *,
        member: Callable[[Agent, Config], ClusterMember | None] = lambda agent, config: None,
        history: Callable[[Config], FrameHistory | None] = lambda config: None,
        folder: Path | None = None,
        out: Path | None = None,
        apps: Sequence[Application[Any] | str] = (),
        cameras: Mapping[str, str] | None = None,
        frames: int | None = None,
        standing: bool = True,
        assembled: bool = False,
        host: NodeHost | None = None,
    ) -> None:
        supply = load if isinstance(load, ConfigSupply) else ConfigSupply(load)
        inputs = Inputs(supply.read())
        own, commit = supply.compose(inputs, inputs)
        commit()

        self._folder = folder
        self._assigning = threading.Lock()  # also guards the states that await an assignment
        self._state = state_directory(own.node)
        self._programs = ProgramStore(self._state / UPLOADED_FOLDER, self._assigned_programs)
        self._states: States = {}
        self.lease = ManagerLease()
        self.is_managed = False  # whether it has ever had an assignment
        self.has_finished = False
        self._has_callers_work = not standing or bool(apps or cameras)
        self._has_frame_limit = frames is not None
        self.standing = standing or own.cluster is not None or own.serve is not None
        cluster_member = member(self, own)
        frame_history = history(own)
        # A program that embeds a node outside a cluster must not take over this machine's streams.
        self._restores = self.standing and not (cluster_member is None and (apps or cameras))

        try:
            self.node = Node(
                apps,
                cameras,
                config=own,
                out=out,
                frames=frames,
                member=cluster_member,
                standing=self.standing,
                history=frame_history,
                assembled=assembled,
                host=host,
            )
        except BaseException:
            if frame_history is not None:
                frame_history.close()
            raise
        self.reconfigurer = self.node.reconfigurer
        self.reconfigurer.use_supply(supply, inputs)

    def verbs(self) -> dict[str, Verb]:
        """Returns the requests by which administrators change what this node runs."""
        return {
            "assign": Verb(self.assign),
            "reload": Verb(lambda body: self.reload()),
            "state.take": Verb(self.take_states),
            "state.give": Verb(self.give_states),
            "program.put": Verb(self.put_program),
            "results.read": Verb(self.read_results),
            "scripts.end": Verb(self.end_scripts),
        }

    def start(
        self, progress: Progress = no_progress, cancel: threading.Event | None = None
    ) -> None:
        """Starts the node as :meth:`Node.start` does, then restores the previous assignment.

        If the assignment can no longer run, that is only logged: the configuration file has
        priority.
        """

        def start_and_restore() -> SubmittedChange | None:
            self.node.start(progress, cancel)
            with _logging_failed_restore():
                if self._restores and (saved := recall(self._state, self._folder, self._programs)):
                    self._keep_results(saved)
                    change = replace(_assigning(saved), progress=progress, cancel=cancel)
                    return self.reconfigurer.submit(change)
            return None

        with self._assigning:  # a request that arrives meanwhile waits for the start
            if submitted := self.reconfigurer.between_attempts(start_and_restore):
                with _logging_failed_restore():
                    self.reconfigurer.wait(submitted)
                    self.is_managed = True

    def reload(self, *, keep_quarantine: bool = False, may_postpone: bool = False) -> Changes:
        """Applies the current configuration file. Unchanged streams keep running.

        Raises the errors of :meth:`Node.apply`, including a ConfigError that lists every error. The
        node is then unchanged.
        """
        submitted = self.reconfigurer.submit_file(keep_quarantine=keep_quarantine)
        return self.reconfigurer.wait(submitted, may_postpone=may_postpone)

    def assign(self, document: Mapping[str, Any] | None) -> Changes:
        """Replaces the assignment with *document* (see :class:`NodeAssignment`); None clears it.

        It runs in addition to the configuration file, and is saved once it runs. Raises as
        :meth:`reload` does.
        """
        with self._assigning:
            check_saved_format(self._state)  # before anything changes
            assignment = NodeAssignment()
            if document is not None:
                assignment = read_assignments(document, self._folder, self._programs)
            states, self._states = self._states, {}
            until_ns = time.monotonic_ns() + int(assignment.awaits_s * 1e9)
            awaiting = dict.fromkeys(assignment.awaits, until_ns)
            try:
                # The current jobs run until the switch, and beyond it if it is refused.
                self._keep_results(self.assignments, assignment)
                change = replace(_assigning(assignment), states=states, awaiting=awaiting)
                changes = self.reconfigurer.change(change)
            finally:
                self._keep_results(self.assignments)
            self.is_managed = True
            log.info("assigned to this node: %s", changes)
            if document is None:
                forget(self._state)
            else:
                remember(self._state, document)
            return changes

    def put_program(self, document: Any) -> int:
        """Accepts a chunk of a program; see :meth:`ProgramStore.put`.

        Also raises ProgramError if this node does not accept programs.
        """
        self.check_accepts_programs()
        return self._programs.put(document)

    def check_accepts_programs(self) -> None:
        """Raises ProgramError unless this node has opted in to uploaded programs."""
        if not self.file_config.node.programs:
            raise ProgramError(
                "this node does not accept programs; to allow them, set programs = true under "
                "[node]"
            )

    def deploy(self, name: str, app: DeployedApplication | None) -> Changes:
        """Runs *app* as *name* in place of an earlier deployment of that name; None removes it.

        Deploying it again unchanged ends a quarantine. Nothing is saved. Raises as :meth:`reload`
        does.
        """

        def edit(inputs: Inputs) -> Inputs:
            deployed = {key: other for key, other in inputs.deployed.items() if key != name}
            if app is not None:
                deployed[name] = app
            return replace(inputs, deployed=deployed)

        is_unchanged = app == self.reconfigurer.applied.deployed.get(name)
        change = Change(f"deployment {name}", edit, rereads={name}, lifts_quarantine=is_unchanged)
        return self.reconfigurer.change(change)

    def origins(self) -> dict[str, str]:
        """Returns where each application is from: ``configuration``, ``manage`` or ``deploy``."""
        origin_of = dict.fromkeys(self.reconfigurer.applied.deployed, "deploy")
        origin_of |= dict.fromkeys(self.assignments.apps, "manage")
        origin_of |= dict.fromkeys(self.file_config.apps, "configuration")
        names = (placement.application.name for placement in self.node.spec.placements)
        # An unknown one in the node's configuration is being deployed or assigned right now.
        return {
            name: origin_of.get(name, "configuration")
            for name in names
            if name in origin_of or name not in self.node.config.apps
        }

    @property
    def is_job(self) -> bool:
        """Returns whether the node's work ends by itself, so that its stop is no loss.

        A program on live cameras may be a permanent service, so it is no job until it has finished.
        """
        if self.has_finished or self._has_frame_limit:
            return True
        sources = self.node.spec.sources.values()
        is_endless = not sources or any(source.live or source.loop for source in sources)
        return self._has_callers_work and not is_endless

    @property
    def file_config(self) -> Config:
        """Returns the configuration as it was loaded, without the cameras that the caller added."""
        return self.reconfigurer.own

    @property
    def own_config(self) -> Config:
        """Returns the configuration without assignments and deployments."""
        return self.reconfigurer.with_cameras(self.file_config)

    def _assigned_programs(self) -> set[str]:
        return {version_of_address(app.app) for app in self.assignments.apps.values()}

    def assigned_models(self) -> set[str]:
        """Returns the pins of the models that the assignment uses."""
        pins: set[str] = set()
        for app in self.assignments.apps.values():
            for _, model in app.model_pins or ():
                pins.update(model.removeprefix(PINNED).split("+"))
        return pins

    def read_results(self, document: Any) -> ResultBatch:
        """Returns the next results of ``{"job": NAME, "offset": N}``.

        See :class:`~edgesdk.sinks.jobs.JobResults`. Raises UsageError.
        """
        request = read_body(document, _Results, ConfigError, "malformed request")
        jobs = self.node.result_store.jobs
        if jobs is None:
            raise UsageError("this node has not started yet")
        return jobs.read(request.job, request.offset)

    def end_scripts(self, document: Any) -> str:
        """Ends the scripts of ``{"job": NAME}``, and returns the first error with which one exits.

        The job's cameras stay paused for a minute, in which its manager must remove it. Any other
        application is left alone. Raises ConfigError if *document* is malformed.
        """
        from edgesdk.runtime.management.script_ending import end_scripts  # rarely needed

        job = read_body(document, _Results, ConfigError, "malformed request").job
        app = self.assignments.apps.get(job)
        if app is None or not app.app.endswith(".py:script"):
            return ""
        node = self.node
        pause_cameras(app.cameras or (), _SCRIPT_PAUSE_S, node.feeds, node.dispatcher)
        graphs = [feed.pipeline.graph for feed in node.feeds.values()]
        return end_scripts(graphs, job, node.inference.operator_runner)

    def _keep_results(self, *assignments: NodeAssignment) -> None:
        """Retains the results of the applications of those *assignments* that ask for it."""
        jobs = self.node.result_store.jobs
        if jobs is None:
            return
        names: list[str] = []
        for assignment in assignments:
            if assignment.results:
                names += assignment.apps
        jobs.activate(names)

    def take_states(self, document: Any) -> StateBundle:
        """Exports the operator states of ``{"streams": [[app, camera], ...]}``.

        The streams keep running, unless ``pause_s`` stops their cameras first, for that many
        seconds.

        Raises ConfigError if *document* is malformed.
        """
        request = read_body(document, _Streams, ConfigError, "malformed request")
        if request.pause_s:
            cameras = [camera for _, camera in request.streams]
            pause_cameras(cameras, request.pause_s, self.node.feeds, self.node.dispatcher)
        graphs = [feed.pipeline.graph for feed in self.node.feeds.values()]
        runner = self.node.inference.operator_runner
        return export_states(graphs, request.streams, self.node.dispatcher, runner)

    def give_states(self, document: Any) -> int:
        """Imports the states from another node's :meth:`take_states`; returns how many were used.

        Cameras that wait for them start. Other states are kept for the next :meth:`assign`. Raises
        ConfigError if *document* is malformed.
        """
        bundle = read_body(document, StateBundle, ConfigError, "malformed request")
        received = states_of(bundle, time.monotonic_ns())
        with self._assigning:
            node = self.node
            started = self.reconfigurer.between_attempts(
                lambda: import_states(received, bundle.cameras, node.feeds, node.dispatcher)
            )
            pending = {key: state for key, state in received.items() if key[0] not in started}
            # States that name no camera are sent ahead of an assignment, in several parts.
            self._states = pending if bundle.cameras else self._states | pending
            return len(pending) + sum(started.values())

    def has_assigned_work(self) -> bool:
        """Returns whether this node runs assigned streams, or holds results for a manager."""
        jobs = self.node.result_store.jobs
        has_unread_results = jobs is not None and any(
            job_stats.pending for job_stats in jobs.stats().values()
        )
        return has_unread_results or bool(self.assignments.apps) or self._assigning.locked()

    @property
    def assignments(self) -> NodeAssignment:
        return self.reconfigurer.applied.assignment

    def stop(self) -> None:
        """Stops the node as :meth:`Node.stop` does; cancels a reload in progress."""
        self.node.stop()
