"""Runs a long-lived node from a reloadable configuration file, an assignment and deployments."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, TypeVar

import msgspec

from edgesdk.capture import parse_source
from edgesdk.config import (
    CameraConfig,
    Config,
    Duration,
    Name,
    join_paths,
    read_value,
)
from edgesdk.errors import Cancelled, ConfigError, EdgeError, ProgramError, SinkError, UsageError
from edgesdk.graph import Application
from edgesdk.runtime.inference_service import ClusterMember
from edgesdk.runtime.lease import ManagerLease
from edgesdk.runtime.loader import DeployedConfig
from edgesdk.runtime.models.manager import Progress, no_progress
from edgesdk.runtime.node import Node
from edgesdk.runtime.node_spec import Changes, state_directory, with_sources
from edgesdk.runtime.pipeline.camera_pipeline import FrameHistory
from edgesdk.runtime.pipeline.operator_state import (
    WAIT_NS,
    StateBundle,
    States,
    export_states,
    import_states,
    pause_cameras,
    states_of,
)
from edgesdk.runtime.programs import UPLOADED_FOLDER, ProgramStore, version_of_address
from edgesdk.runtime.service import NodeHost
from edgesdk.sinks.jobs import ResultBatch
from edgesdk.support.files import write_atomically
from edgesdk.support.model_references import PINNED
from edgesdk.support.stores import DamagedDocument, check_document, read_document
from edgesdk.support.verbs import Verb

_FILE = "assignment.json"
_FORMAT = 1
_MAX_BYTES = 4 << 20
_MAX_ENTRIES = 4096

T = TypeVar("T")

log = logging.getLogger(__name__)


class NodeAssignment(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Assigns cameras and applications to a node, in the form of the configuration file.

    A camera or application that the file also has must be identical there; the application then
    runs on the cameras of both. Applications are addresses on the node: ``FILE.py:NAME``,
    ``module:NAME``, or ``program/SHA256/FILE.py:NAME`` for an uploaded program. Their
    ``model_pins`` name models that were uploaded.

    Attributes:
        revision: The planner's revision, by which it identifies the node's assignment.
        results: Retain these applications' results until an administrator has read them.
        awaits: New cameras whose frames are skipped until ``state.give`` delivers their operator
            states from another node, for at most *awaits_s* seconds.
    """

    schema: Literal[1] = 1
    revision: int = 0
    cameras: dict[Name, CameraConfig] = {}
    apps: dict[Name, DeployedConfig] = {}
    awaits: tuple[Name, ...] = ()
    results: bool = False
    awaits_s: Annotated[float, msgspec.Meta(ge=0, le=3600)] = WAIT_NS / 1e9


def read_assignments(
    document: Any, folder: Path | None = None, programs: ProgramStore | None = None
) -> NodeAssignment:
    """Validates the JSON *document* of an assignment.

    Relative paths are resolved against *folder*, and program files through *programs*.

    Raises ConfigError, with camera passwords redacted.
    """
    try:
        assignment: NodeAssignment = msgspec.convert(document, NodeAssignment, dec_hook=read_value)
    except msgspec.ValidationError as error:
        raise ConfigError(f"invalid assignment: {error}") from None
    if len(assignment.cameras) + len(assignment.apps) > _MAX_ENTRIES:
        raise ConfigError(f"an assignment of more than {_MAX_ENTRIES} cameras and applications")
    for name, camera in assignment.cameras.items():
        _check_source(name, camera)
    if programs is not None:
        apps = {
            name: msgspec.structs.replace(app, app=programs.address(app.app))
            for name, app in assignment.apps.items()
        }
        assignment = msgspec.structs.replace(assignment, apps=apps)
    if folder is None:
        return assignment
    joined = join_paths(Config(cameras=assignment.cameras, apps={**assignment.apps}), folder)
    return msgspec.structs.replace(assignment, cameras=joined.cameras, apps=joined.apps)


def _check_source(name: str, camera: CameraConfig) -> None:
    try:
        parse_source(camera.uri)
    except UsageError as error:
        raise ConfigError(f"camera {name}: {error}") from None


def assigned(config: Config, assignment: NodeAssignment) -> Config:
    """Merges *assignment* into *config*. Raises ConfigError, which lists every conflict."""
    errors = []
    cameras = dict(config.cameras)
    apps = dict(config.apps)
    for name, camera in assignment.cameras.items():
        existing = cameras.setdefault(name, camera)
        if existing.uri != camera.uri:
            errors.append(
                f"camera {name}: this node's configuration file has a different source for it"
            )

    for name, app in assignment.apps.items():
        known_app = apps.get(name)
        if known_app is None:
            apps[name] = msgspec.structs.replace(app, isolation=app.isolation or "process")
        elif known_app.app != app.app:
            errors.append(f"application {name}: this node's configuration file has {known_app.app}")
        elif app.params and app.params != known_app.params:
            errors.append(f"application {name}: this node's configuration file has other params")
        elif known_app.cameras is not None:
            combined = dict.fromkeys((*known_app.cameras, *(app.cameras or tuple(cameras))))
            apps[name] = msgspec.structs.replace(known_app, cameras=tuple(combined))
        errors += [
            f"application {name}: there is no camera {camera_name}"
            for camera_name in app.cameras or ()
            if camera_name not in cameras
        ]

    if errors:
        raise ConfigError("\n".join(errors))
    return msgspec.structs.replace(config, cameras=cameras, apps=apps)


class DeployedApplication(NamedTuple):
    """An application's address on this node, and the patterns of its cameras' names.

    *memory*, *timeout* and *params* are as in ``[apps.NAME]``, and *model_pins* as in
    ``DeployedConfig``.
    """

    address: str
    cameras: tuple[str, ...]
    memory: str | None = None
    timeout: Duration | None = None
    model_pins: tuple[tuple[str, str], ...] = ()
    params: dict[str, Any] | None = None


def _effective_config(
    own: Config, assignment: NodeAssignment, deployed: Mapping[str, DeployedApplication]
) -> Config:
    """Returns what a node runs. Raises ConfigError.

    Deployments apply to the cameras of its *own* configuration only, and only while that accepts
    programs.
    """
    config = assigned(own, assignment)
    apps = dict(config.apps)
    accepted_deployments = deployed if own.node.programs else {}
    for name, app in accepted_deployments.items():
        if name in apps:
            origin = "this node's configuration" if name in own.apps else "an assignment of manage"
            raise ConfigError(
                f"application {name}: {origin} and a deployment both use this name; rename one, "
                f"or run: edgesdk undeploy {name}"
            )
        cameras = (
            camera
            for camera in own.cameras
            if any(fnmatchcase(camera, pattern) for pattern in app.cameras)
        )
        apps[name] = DeployedConfig(
            app=app.address,
            cameras=tuple(cameras),
            isolation="process",
            memory=app.memory,
            timeout=app.timeout,
            model_pins=app.model_pins,
            params=app.params or None,
        )
    return msgspec.structs.replace(config, apps=apps)


def remember(state: Path, document: Mapping[str, Any]) -> None:
    """Saves *document* in the folder *state*, to survive restarts. Raises SinkError.

    It may contain camera passwords, so only this user can read the file.
    """
    file = state / _FILE
    # Operator states are transferred only once, so a restart must not wait for them.
    persistent = {
        key: value for key, value in document.items() if key not in ("awaits", "awaits_s")
    }
    data = msgspec.json.encode({**persistent, "schema": _FORMAT})
    check_document(file, _FORMAT, SinkError)
    try:
        write_atomically(file, data, mode=0o600, durable=True)
    except OSError as error:
        raise SinkError(f"{file}: {error.strerror}: cannot save the assignment") from None


def forget(state: Path) -> None:
    """Removes the assignment that :func:`remember` saved. Raises SinkError."""
    check_document(state / _FILE, _FORMAT, SinkError)
    try:
        (state / _FILE).unlink(missing_ok=True)
    except OSError as error:
        raise SinkError(f"{state / _FILE}: {error.strerror}") from None


def recall(
    state: Path, folder: Path | None = None, programs: ProgramStore | None = None
) -> NodeAssignment | None:
    """Returns the assignment of an earlier process, or None. Raises ConfigError if unreadable."""
    file = state / _FILE
    check_document(file, _FORMAT, ConfigError)  # its error must not advise removing the file
    try:
        document = read_document(file, dict, _FORMAT, ConfigError, max_bytes=_MAX_BYTES)
        return None if document is None else read_assignments(document, folder, programs)
    except OSError as error:
        raise ConfigError(f"{file}: {error.strerror}") from None
    except (DamagedDocument, EdgeError) as error:
        raise ConfigError(
            f"{file}: {error}; remove the file to start without an assignment"
        ) from None


class _Streams(msgspec.Struct, frozen=True):
    streams: list[tuple[str, str]]
    pause_s: Annotated[float, msgspec.Meta(ge=0, le=86400)] = 0.0


class _Results(msgspec.Struct, frozen=True):
    job: str
    offset: int = 0


def _read(document: Any, kind: type[T]) -> T:
    try:
        return msgspec.convert(document, kind)
    except msgspec.ValidationError as error:
        raise ConfigError(f"malformed request: {error}") from None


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
    """

    def __init__(
        self,
        load: Callable[[], Config],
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
        self._load = load
        self._folder = folder
        self._lock = threading.Lock()
        self._own = load()
        self._state = state_directory(self._own.node)
        self._programs = ProgramStore(self._state / UPLOADED_FOLDER, self._assigned_programs)
        self._assigned = NodeAssignment()
        self._deployed: Mapping[str, DeployedApplication] = {}
        self._cameras = dict(cameras or {})
        self._states: States = {}
        self.lease = ManagerLease()
        self.standing = standing or self._own.cluster is not None or self._own.serve is not None
        cluster_member = member(self, self._own)
        frame_history = history(self._own)
        # A program that embeds a node outside a cluster must not take over this machine's streams.
        self._restores = self.standing and not (cluster_member is None and (apps or cameras))

        try:
            self.node = Node(
                apps,
                cameras,
                config=self._own,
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

    def verbs(self) -> dict[str, Verb]:
        """Returns the requests by which administrators change what this node runs."""
        return {
            "assign": Verb(self.assign),
            "reload": Verb(lambda body: self.reload()),
            "state.take": Verb(self.take_states),
            "state.give": Verb(self.give_states),
            "program.put": Verb(self.put_program),
            "results.read": Verb(self.read_results),
        }

    def start(
        self, progress: Progress = no_progress, cancel: threading.Event | None = None
    ) -> None:
        """Starts the node as :meth:`Node.start` does, then restores the previous assignment.

        If the assignment can no longer run, that is only logged: the configuration file has
        priority.
        """
        with self._lock:
            self.node.start(progress, cancel)
            if not self._restores:
                return
            try:
                assignment = recall(self._state, self._folder, self._programs)
                if assignment is not None:
                    self._keep_results(assignment)
                    config = assigned(self._own, assignment)
                    self.node.apply(config, progress, cancel, keep_quarantine=True)
                    self._assigned = assignment
            except Cancelled:
                raise
            except EdgeError as error:
                log.error("the streams assigned to this node cannot run: %s", error)

    def reload(self, *, keep_quarantine: bool = False) -> Changes:
        """Applies the current configuration file. Unchanged streams keep running.

        Raises the errors of :meth:`Node.apply`, including a ConfigError that lists every error. The
        node is then unchanged.
        """
        with self._lock:
            own = self._load()
            config = _effective_config(self._with_cameras(own), self._assigned, self._deployed)
            changes = self.node.apply(config, keep_quarantine=keep_quarantine)
            self._own = own
            log.info("configuration reloaded: %s", changes)
            if changes.restart_needed:
                log.warning("restart the agent to change: %s", ", ".join(changes.restart_needed))
        self.node.host.reloaded()  # without the lock, which a starting service may need
        return changes

    def assign(self, document: Mapping[str, Any] | None) -> Changes:
        """Replaces the assignment with *document* (see :class:`NodeAssignment`); None clears it.

        It runs in addition to the configuration file, and is saved once it runs. Raises as
        :meth:`reload` does.
        """
        with self._lock:
            check_document(self._state / _FILE, _FORMAT, ConfigError)  # before anything changes
            assignment = NodeAssignment()
            if document is not None:
                assignment = read_assignments(document, self._folder, self._programs)
            config = _effective_config(self.own_config, assignment, self._deployed)
            states, self._states = self._states, {}
            until_ns = time.monotonic_ns() + int(assignment.awaits_s * 1e9)
            try:
                # The current jobs run until the switch, and beyond it if it is refused.
                self._keep_results(self._assigned, assignment)
                changes = self.node.apply(
                    config,
                    states=states,
                    keep_quarantine=True,
                    awaiting=dict.fromkeys(assignment.awaits, until_ns),
                )
                self._assigned = assignment
            finally:
                self._keep_results(self._assigned)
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
        if not self._own.node.programs:
            raise ProgramError(
                "this node does not accept programs; to allow them, set programs = true under "
                "[node]"
            )

    def deploy(self, name: str, app: DeployedApplication | None) -> Changes:
        """Runs *app* as *name* in place of an earlier deployment of that name; None removes it.

        Deploying it again unchanged ends a quarantine. Nothing is saved. Raises as :meth:`reload`
        does.
        """
        with self._lock:
            previous_app = self._deployed.get(name)
            deployed = {
                key: deployment for key, deployment in self._deployed.items() if key != name
            }
            if app is not None:
                deployed[name] = app
            config = _effective_config(self.own_config, self._assigned, deployed)
            changes = self.node.apply(config, keep_quarantine=app != previous_app)
            self._deployed = deployed
            return changes

    def origins(self) -> dict[str, str]:
        """Returns where each application is from: ``configuration``, ``manage`` or ``deploy``."""
        origin_of = dict.fromkeys(self._deployed, "deploy")
        origin_of |= dict.fromkeys(self._assigned.apps, "manage")
        origin_of |= dict.fromkeys(self._own.apps, "configuration")
        names = (placement.application.name for placement in self.node.spec.placements)
        # An unknown one in the node's configuration is being deployed or assigned right now.
        return {
            name: origin_of.get(name, "configuration")
            for name in names
            if name in origin_of or name not in self.node.config.apps
        }

    @property
    def own_config(self) -> Config:
        """Returns the configuration without assignments and deployments."""
        return self._with_cameras(self._own)

    def _with_cameras(self, config: Config) -> Config:
        return msgspec.structs.replace(config, cameras=with_sources(config, self._cameras))

    def _assigned_programs(self) -> set[str]:
        return {version_of_address(app.app) for app in self._assigned.apps.values()}

    def assigned_models(self) -> set[str]:
        """Returns the pins of the models that the assignment uses."""
        pins: set[str] = set()
        for app in self._assigned.apps.values():
            for _, model in app.model_pins or ():
                pins.update(model.removeprefix(PINNED).split("+"))
        return pins

    def read_results(self, document: Any) -> ResultBatch:
        """Returns the next results of ``{"job": NAME, "offset": N}``.

        See :class:`~edgesdk.sinks.jobs.JobResults`. Raises UsageError.
        """
        request = _read(document, _Results)
        jobs = self.node.result_store.jobs
        if jobs is None:
            raise UsageError("this node has not started yet")
        return jobs.read(request.job, request.offset)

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
        request = _read(document, _Streams)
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
        bundle = _read(document, StateBundle)
        received = states_of(bundle, time.monotonic_ns())
        with self._lock:
            started = import_states(received, bundle.cameras, self.node.feeds, self.node.dispatcher)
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
        return has_unread_results or bool(self._assigned.apps) or self._lock.locked()

    @property
    def assignments(self) -> NodeAssignment:
        return self._assigned

    def stop(self) -> None:
        """Stops the node as :meth:`Node.stop` does; cancels a reload in progress."""
        self.node.stop()
