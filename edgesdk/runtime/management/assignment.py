"""Validates and saves a node's assignment, and merges it and deployments into a configuration."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from edgesdk.capture import parse_source
from edgesdk.config import CameraConfig, Config, Duration, Name, join_paths, read_value
from edgesdk.errors import ConfigError, EdgeError, SinkError, UsageError
from edgesdk.runtime.loader import DeployedConfig
from edgesdk.runtime.pipeline.operator_state import WAIT_NS
from edgesdk.runtime.programs import ProgramStore
from edgesdk.support.files import write_atomically
from edgesdk.support.stores import DamagedDocument, check_document, read_document

_FILE = "assignment.json"
_FORMAT = 1
_MAX_BYTES = 4 << 20
_MAX_ENTRIES = 4096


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


def effective_config(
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


def check_saved_format(state: Path) -> None:
    """Raises ConfigError if a newer release has saved the assignment in the folder *state*."""
    check_document(state / _FILE, _FORMAT, ConfigError)


def recall(
    state: Path, folder: Path | None = None, programs: ProgramStore | None = None
) -> NodeAssignment | None:
    """Returns the assignment of an earlier process, or None. Raises ConfigError if unreadable."""
    file = state / _FILE
    check_saved_format(state)  # its error must not advise removing the file
    try:
        document = read_document(file, dict, _FORMAT, ConfigError, max_bytes=_MAX_BYTES)
        return None if document is None else read_assignments(document, folder, programs)
    except OSError as error:
        raise ConfigError(f"{file}: {error.strerror}") from None
    except (DamagedDocument, EdgeError) as error:
        raise ConfigError(
            f"{file}: {error}; remove the file to start without an assignment"
        ) from None
