"""Resolves a configuration to what a node runs: names and folders, sources, applications."""

from __future__ import annotations

import hashlib
import logging
import re
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from edgesdk.capture import Kind, Source, parse_source
from edgesdk.capture.network.trust import with_trust_file
from edgesdk.capture.v4l2.ports import CameraPort, is_usb_source
from edgesdk.config import ApplicationConfig, CameraConfig, Config, NodeConfig, state_directory
from edgesdk.config.changes import restart_needed, settings_changed
from edgesdk.config.reload_effects import OnReload, changed_keys
from edgesdk.errors import CaptureError, EdgeError, UsageError
from edgesdk.graph import Application, compile_applications
from edgesdk.graph.node import CAMERA_DETECTIONS, SIGNAL
from edgesdk.graph.place import did_you_mean, graph_error
from edgesdk.graph.plan import Card, ExecutionPlan
from edgesdk.models import default_cache
from edgesdk.runtime.isolation.applications import (
    ApplicationWorkers,
    IsolatedApplication,
)
from edgesdk.runtime.loader import load_application, load_entry

log = logging.getLogger(__name__)

_NO_CAMERA = "camera"
_REFUSED_ROTATION = (
    "camera {name}: rotate={degrees} is refused, because the node cannot rotate the ring in "
    "substream; rotate both outputs in the firmware, or remove substream"
)
_UNUSED_SUBSTREAM = (
    "substream is ignored unless both streams are RTSP or HTTP, or it is a ring beside RTSP, HTTP "
    "or packets: on a camera without nodes"
)
Pairs = Mapping[tuple[str, str], int]
"""By application and camera, the number of the reconfiguration that started them."""


def node_name(config: NodeConfig) -> str:
    """Returns the configured name, or the host's."""
    if config.name:
        return config.name
    return re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname())[:64].strip("-.") or "node"


def cache_directory(config: NodeConfig) -> Path:
    """Returns ``[node] cache``, or ``$XDG_CACHE_HOME/edgesdk``; does not create it."""
    return Path(config.cache) if config.cache else default_cache()


class Changes(msgspec.Struct, frozen=True, kw_only=True):
    """Lists what a reload changed, as sorted names of cameras, applications and model cards.

    Cameras count if an application runs on them or they are recorded. Anything not listed kept
    running.

    Attributes:
        settings_changed: Other keys that have a new value, such as ``history.free``.
        cameras_moved: The changed cameras that were reopened with a new incarnation.
        restart_needed: Changed keys that take effect only after a restart, such as
            ``node.threads``.
    """

    schema: Literal[1] = 1
    cameras_added: list[str] = []
    cameras_removed: list[str] = []
    cameras_changed: list[str] = []
    cameras_moved: list[str] = []
    apps_added: list[str] = []
    apps_removed: list[str] = []
    apps_changed: list[str] = []
    models_loaded: list[str] = []
    models_unloaded: list[str] = []
    restart_needed: list[str] = []
    settings_changed: list[str] = []

    def __bool__(self) -> bool:
        return any(getattr(self, field) for field in self.__struct_fields__ if field != "schema")

    def __str__(self) -> str:
        """Describes the changes for the log: ``cameras added: door; apps removed: people``."""
        phrases = (
            f"{field.replace('_', ' ')}: {', '.join(getattr(self, field))}"
            for field in self.__struct_fields__
            if field != "schema" and getattr(self, field)
        )
        return "; ".join(phrases) or "nothing changed"


@dataclass(frozen=True, eq=False)
class ApplicationCameras:
    """Holds an application and the cameras that it runs on."""

    application: Application[Any]
    cameras: tuple[str, ...]


LoadedApplications = Mapping[str, tuple[ApplicationConfig, Application[Any]]]
"""The applications of a configuration by name, each with the entry that it was loaded from."""


def _application_of(
    name: str, config: Config, workers: ApplicationWorkers | None, loaded: LoadedApplications
) -> Application[Any]:
    """Returns the one of *loaded* if only its cameras have changed, and otherwise loads it."""
    entry = config.apps[name]
    if name in loaded:
        loaded_entry, application = loaded[name]
        if entry == loaded_entry:
            return application
        if entry.cameras is not None and entry == replace(loaded_entry, cameras=entry.cameras):
            application = application.renamed(name)
            application.cameras = entry.cameras
            return application
    return load_entry(name, entry, workers)


def _applications(
    apps: Sequence[Application[Any] | str],
    config: Config,
    cameras: Iterable[str],
    standing: bool,
    workers: ApplicationWorkers | None,
    loaded: LoadedApplications,
) -> list[ApplicationCameras]:
    """Returns the cameras that each of *apps*, and of *config*'s applications, runs on."""
    camera_list = ", ".join(cameras)
    if not camera_list and not standing:
        raise UsageError("no camera: add one with --camera NAME=URI, or [cameras.NAME] in a file")

    requested: list[tuple[Application[Any], Sequence[str] | None]] = [
        (load_application(app) if isinstance(app, str) else app, None) for app in apps
    ]
    for name, entry in config.apps.items():
        requested.append((_application_of(name, config, workers, loaded), entry.cameras))
    may_idle = standing or bool(_recorded_cameras(config))
    if not requested and not may_idle:
        raise UsageError("no application: name one, such as people.py:people")

    placements = []
    for app, named_cameras in requested:
        if named_cameras is None:
            app_cameras = tuple(camera for camera in cameras if app.wants(camera))
        else:
            app_cameras = tuple(named_cameras)
        if named_cameras is None and not app_cameras and not standing:
            patterns = ", ".join(app.cameras or ())
            raise UsageError(
                f"application {app.name!r} requires cameras {patterns}; configured cameras: "
                f"{camera_list}"
            )
        placements.append(ApplicationCameras(app, app_cameras))
    if not may_idle and not any(placement.cameras for placement in placements):
        raise UsageError("no application has a camera: see cameras and where under [apps.NAME]")
    return placements


def _recorded_cameras(config: Config) -> set[str]:
    """Returns the cameras that *config* records."""
    if config.history is None:
        return set()
    return {name for name, camera in config.cameras.items() if camera.keep}


@dataclass(frozen=True, eq=False)
class NodeSpec:
    """Describes what a node runs: its configuration and extra arguments.

    The sources are parsed, and the applications are loaded.
    """

    config: Config
    cameras: Mapping[str, CameraConfig]
    sources: Mapping[str, Source]
    placements: Sequence[ApplicationCameras]
    out: Path | None

    def check(self, before: NodeSpec | None = None) -> None:
        """Checks that the local sources added since *before* exist. Raises CaptureError."""
        for name in self.sources:
            if before is None or self.moved(before, name):
                try:
                    self.check_source(name)
                except CaptureError as error:
                    raise CaptureError(f"camera {name}: {error}") from None

    def check_source(self, name: str) -> None:
        """Checks that a local source exists, also if it has moved. Raises CaptureError."""
        source = self.sources[name]
        if is_usb_source(source):
            source = CameraPort(name, source).present_source()
        source.check()

    def compile(self, resolve: Callable[[str], Card], since: Pairs) -> ExecutionPlan:
        """Returns the plan of all applications on their cameras. Raises GraphError."""
        plan = compile_applications(self._applications_on_cameras(), resolve, since)
        check_detecting_sources(plan, self.sources)
        self._check_signals(plan)
        return plan

    def _check_signals(self, plan: ExecutionPlan) -> None:
        for planned in plan.operators:
            camera = planned.camera
            if planned.kind != SIGNAL or self.sources[camera].kind is Kind.RECORDING:
                continue
            name, signals = planned.params["name"], self.cameras[camera].signals
            if name not in signals:
                remedy = f"; add [cameras.{camera}.signals.{name}] with mqtt and topic"
                text = f"camera {camera} has no signal {name!r}"
                text += did_you_mean(name, signals) or remedy
                raise graph_error(SIGNAL, text, planned.places[0])

    def _applications_on_cameras(self) -> list[tuple[Application[Any], str]]:
        pairs: list[tuple[Application[Any], str]] = []
        for placement in self.placements:
            pairs += [(placement.application, camera) for camera in placement.cameras]
        return pairs

    def idle(self, resolve: Callable[[str], Card]) -> ExecutionPlan:
        """Returns a plan of the applications without a local camera, whose operators serve peers.

        Applications that do not compile on this node are omitted.
        """
        pairs: list[tuple[Application[Any], str]] = []
        for placement in self.placements:
            if not placement.cameras:
                pair = placement.application, _NO_CAMERA
                try:
                    compile_applications([pair], resolve)
                except EdgeError as error:
                    log.info("%s is not installed: %s", placement.application.name, error)
                else:
                    pairs.append(pair)
        return compile_applications(pairs, resolve)

    @property
    def has_lone_camera(self) -> bool:
        """Returns whether one live camera is all that the node has to serve."""
        serves_others = self.config.cluster is not None or self.config.serve is not None
        has_file = any(source.lossless for source in self.sources.values())
        return len(self.sources) == 1 and not has_file and not serves_others

    @property
    def applications(self) -> list[Application[Any]]:
        return [placement.application for placement in self.placements]

    @property
    def loaded_applications(self) -> LoadedApplications:
        entries = self.config.apps
        return {
            app.name: (entries[app.name], app) for app in self.applications if app.name in entries
        }

    @property
    def pairs(self) -> list[tuple[str, str]]:
        """Returns applications and the cameras that they run on, by name."""
        return [(app.name, camera) for app, camera in self._applications_on_cameras()]

    def since(self, before: NodeSpec, previous: Pairs, now: int) -> Pairs:
        """Returns each pair's start: from *previous* if it continues, otherwise *now*."""
        moved = {camera for camera in self.cameras if self.moved(before, camera)}
        return {
            (app, camera): now if camera in moved else previous.get((app, camera), now)
            for app, camera in self.pairs
        }

    def moved(self, before: NodeSpec, camera: str) -> bool:
        """Returns whether *camera* must be reopened after *before*.

        That is the case if it has another source or ring, or begins or ceases to be recorded.
        """
        if camera not in before.cameras:
            return True
        old = before.cameras[camera]
        new = self.cameras[camera]
        if (old.keep is None) != (new.keep is None) and before.config.history is not None:
            return True
        # Two ways to write one URI give the same source.
        effects = changed_keys(msgspec.structs.replace(old, uri=new.uri), new).values()
        return OnReload.REOPENS in effects or before.sources[camera] != self.sources[camera]


def check_detecting_sources(plan: ExecutionPlan, sources: Mapping[str, Source]) -> None:
    """Raises GraphError if *plan* uses the detections of a source that cannot carry any."""
    for planned in plan.operators:
        source = sources.get(planned.camera)
        if planned.kind != CAMERA_DETECTIONS or source is None:
            continue
        if source.kind not in (Kind.RING, Kind.CLIENT, Kind.RECORDING):
            text = (
                f'model "camera" needs firmware that sends its detections, through a ring: or '
                f"client: source, but camera {planned.camera} is {source.redacted}; name a model"
            )
            raise graph_error("detect", text, planned.places[0])


def with_sources(config: Config, uris: Mapping[str, str]) -> dict[str, CameraConfig]:
    """Returns the cameras of *config*, and those with *uris* by name.

    One that replaces a configured camera keeps its ``frames`` setting and its signals.
    """
    cameras = dict(config.cameras)
    for name, uri in uris.items():
        known = cameras.get(name, CameraConfig(uri=uri))
        cameras[name] = CameraConfig(uri=uri, frames=known.frames, signals=known.signals)
    return cameras


def refused_rotations(cameras: Mapping[str, CameraConfig]) -> list[str]:
    """Returns a message for each camera whose ``rotate`` would turn only one of its two outputs."""
    refusals = []
    for name, camera in cameras.items():
        if camera.substream is None:
            continue
        with suppress(EdgeError):  # opening the camera reports an invalid URI
            source = parse_source(camera.uri)
            substream = parse_source(camera.substream)
            if source.rotate and _is_ring_beside_video(camera, source, substream):
                refusals.append(_REFUSED_ROTATION.format(name=name, degrees=source.rotate))
    return refusals


def _is_ring_beside_video(camera: CameraConfig, source: Source, substream: Source) -> bool:
    is_encoded = source.is_network_camera or source.kind is Kind.PACKETS
    return is_encoded and substream.kind is Kind.RING and not camera.nodes


def _source_of(name: str, camera: CameraConfig, node: NodeConfig) -> Source:
    """Returns the source of *camera*, with its sub-stream or idle mode if it can have them.

    A sub-stream that is a ring becomes the source, because the node analyses it as any other ring.
    """
    state = state_directory(node)
    source = with_trust_file(parse_source(camera.uri), state)
    source = replace(source, decode=source.decode or node.decode or "", onvif_id=camera.onvif_id)
    if source.kind is Kind.V4L2 and camera.keep:
        source = replace(source, is_recorded=True)
    if camera.substream is not None:
        substream = with_trust_file(parse_source(camera.substream), state)
        if source.is_network_camera and substream.is_network_camera:
            rotate = source.rotate if substream.rotate is None else substream.rotate
            substream = replace(substream, rotate=rotate, aspect=substream.aspect or source.aspect)
            return replace(source, substream=substream)
        if _is_ring_beside_video(camera, source, substream):
            for refusal in refused_rotations({name: camera}):  # a node with that file must start
                log.warning("%s", refusal)
            return replace(substream, main_stream=replace(source, frozen=0.0, rotate=None))
        log.warning("camera %s: %s", name, _UNUSED_SUBSTREAM)
    if camera.idle == "keyframes":
        if source.is_network_camera:
            return replace(source, idle=True)
        log.warning("camera %s: idle is ignored unless the source is RTSP or HTTP", name)
    return source


def resolve(
    config: Config,
    apps: Sequence[Application[Any] | str] = (),
    cameras: Mapping[str, str] | None = None,
    *,
    out: Path | None = None,
    standing: bool = False,
    workers: ApplicationWorkers | None = None,
    loaded: LoadedApplications | None = None,
) -> NodeSpec:
    """Returns the specification of a node with *config*, *apps*, *cameras* and *out*.

    *cameras* holds URIs by name. Isolated applications are loaded into *workers*; without them,
    into this process. Those that are *loaded* with the same settings are not read again.

    Raises UsageError (GraphError, ConfigError). That includes having nothing to run, and an
    application without any of its cameras, unless the node is *standing*.
    """
    all_cameras = with_sources(config, cameras or {})
    sources = {name: _source_of(name, camera, config.node) for name, camera in all_cameras.items()}
    for name, source in sources.items():
        # A number or port on a command line means the device that has it today.
        if is_usb_source(source) and name not in (cameras or {}):
            digest = hashlib.sha256(name.encode()).hexdigest()[:16]
            port_file = state_directory(config.node) / "cameras" / f"{digest}.port.json"
            sources[name] = replace(source, trust_file=str(port_file))
        if source.kind is Kind.CLIENT and config.cluster is None:
            raise UsageError(
                f"camera {name}: {source.redacted} needs an agent with a [cluster] table; run "
                f"edgesdk invite --config FILE --client {source.location}"
            )
    if out is None and config.results.out is not None:
        out = Path(config.results.out)
    if workers is not None:
        workers.time_zone = config.node.time_zone
    placements = _applications(apps, config, all_cameras, standing, workers, loaded or {})
    return NodeSpec(config, all_cameras, sources, placements, out)


def warn_unapplied(config: Config, *, member: bool, history: bool) -> None:
    """Logs the tables and keys of *config* that a bare ``Node`` ignores.

    *member* and *history* tell whether the node was given those parts.
    """
    is_ignored = {
        "[cluster]": config.cluster is not None and not member,
        "[serve]": config.serve is not None,
        "[home_assistant]": config.home_assistant is not None,
        "[notifications]": bool(config.notifications),
        "[places]": bool(config.places),
        "[web]": config.web.has_ui or config.web.monitoring is not None,
        "[history]": config.history is not None and not history,
    }
    for name, camera in config.cameras.items():
        is_ignored[f"cameras.{name}.keep"] = bool(camera.keep) and not history
    for name, camera in config.cameras.items():
        is_ignored[f"cameras.{name}.nodes"] = bool(camera.nodes)
    for name, app in config.apps.items():
        is_ignored[f"apps.{name}.where"] = app.where is not None

    if ignored := [key for key, is_set in is_ignored.items() if is_set]:
        log.warning(
            "Node does not apply %s; use edgesdk.start_node to apply the whole configuration",
            ", ".join(ignored),
        )


def compare(
    before: NodeSpec,
    after: NodeSpec,
    old_plan: ExecutionPlan,
    new_plan: ExecutionPlan,
    *,
    first_config: Config,
) -> Changes:
    """Returns the differences between two specifications and their plans.

    Settings that are read only at start-up are compared with the node's *first_config*.
    """
    old_cameras = set(old_plan.cameras) | _recorded_cameras(before.config)
    new_cameras = set(new_plan.cameras) | _recorded_cameras(after.config)
    kept_cameras = old_cameras & new_cameras
    old_apps = {app for app, _ in old_plan.outputs}
    new_apps = {app for app, _ in new_plan.outputs}

    old_terms = {(app, camera): terms_on(old_plan, camera)[app] for app, camera in old_plan.outputs}
    new_terms = {(app, camera): terms_on(new_plan, camera)[app] for app, camera in new_plan.outputs}
    changed_pairs = {
        pair for pair in old_terms | new_terms if old_terms.get(pair) != new_terms.get(pair)
    }

    changes = Changes(
        cameras_added=sorted(new_cameras - old_cameras),
        cameras_removed=sorted(old_cameras - new_cameras),
        cameras_changed=sorted(
            name for name in kept_cameras if before.cameras[name] != after.cameras[name]
        ),
        cameras_moved=sorted(name for name in kept_cameras if after.moved(before, name)),
        apps_added=sorted(new_apps - old_apps),
        apps_removed=sorted(old_apps - new_apps),
        apps_changed=sorted(old_apps & new_apps & {app for app, _ in changed_pairs}),
        restart_needed=restart_needed(first_config, after.config),
    )

    listed_cameras = changes.cameras_added + changes.cameras_removed + changes.cameras_changed
    listed_apps = changes.apps_added + changes.apps_removed + changes.apps_changed
    listed_tables = (
        *(f"cameras.{name}." for name in listed_cameras),
        *(f"apps.{name}." for name in listed_apps),
    )
    # A reload merges the cameras that were given as arguments into the configuration.
    keys = settings_changed(
        first_config,
        msgspec.structs.replace(before.config, cameras=dict(before.cameras)),
        msgspec.structs.replace(after.config, cameras=dict(after.cameras)),
    )
    other_keys = [key for key in keys if not f"{key}.".startswith(listed_tables)]
    return msgspec.structs.replace(changes, settings_changed=other_keys)


def terms_on(plan: ExecutionPlan, camera: str) -> dict[str, object]:
    """Returns everything that each application's results on *camera* depend on, for comparison.

    That is its settings, worker, outputs, selectors, sinks and ladders.
    """
    terms: dict[str, object] = {}
    for app in plan.applications_on(camera):
        application = plan.applications[app]
        outputs = plan.outputs[app, camera]
        selectors = plan.selectors[app, camera]
        terms[app] = (
            (application.deadline_ns, application.weight, application.exact),
            _worker_of(plan, app, camera),
            {name: plan.operators[i].key for name, i in outputs.items()},
            {
                name: sorted(plan.operators[i].id for i in indices)
                for name, indices in selectors.items()
            },
            [
                (sink.kind, dict(sink.params), sink.output, plan.operators[sink.operator].key)
                for sink in plan.sinks
                if (sink.application, sink.camera) == (app, camera)
            ],
            _rungs_of(plan, app, camera),
        )
    return terms


def _rungs_of(plan: ExecutionPlan, app: str, camera: str) -> list[object]:
    """Describes the rungs of all ladders of *app* on *camera*."""
    rungs: list[object] = []
    for index, ladder in plan.ladders.items():
        operator = plan.operators[index]
        if operator.camera == camera and app in operator.applications:
            for rung in ladder.rungs:
                rungs.append((rung.accuracy, rung.frames, plan.operators[rung.operator].key))
    return rungs


def _worker_of(plan: ExecutionPlan, app: str, camera: str) -> object:
    """Returns the supervisor that the custom operators of *app* depend on, or None."""
    application = plan.applications[app]
    has_code = any(
        operator.owner == app and operator.camera == camera for operator in plan.operators
    )
    if has_code and isinstance(application, IsolatedApplication):
        return application.supervisor
    return None
