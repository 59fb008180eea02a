"""Saves the web UI's edits of ``watch`` in the configuration file, and reloads the node.

The settings of a shared camera are in the file of the cluster's editor, so requests go there.
Those for ``NAME@NODE`` go to that node, which answers only the one in its ``[cluster] edits_from``.
"""

from __future__ import annotations

import copy
import dataclasses
import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any
from weakref import WeakKeyDictionary

import msgspec
import numpy as np
from msgspec.structs import replace

from edgesdk.config import ApplicationConfig, load_config
from edgesdk.config.editing import check_editable
from edgesdk.config.watch_settings import (
    GroundProjection,
    WatchEdit,
    WatchParams,
    WatchSave,
    WatchSettings,
    added_counters,
    edited_params,
    settings_of,
)
from edgesdk.errors import ConfigError, EdgeError, UsageError
from edgesdk.graph.counting.speed_coverage import areas_without_speed
from edgesdk.graph.operators.objects.ground import check_ground
from edgesdk.graph.operators.objects.ground_map import WALKING_SPEED
from edgesdk.node.config_source import ConfigSource, content_of
from edgesdk.node.params_edit import ParamsEdit
from edgesdk.runtime.accounting.totals import TotalSelection
from edgesdk.runtime.loader import DeployedConfig, load_application
from edgesdk.runtime.management.inputs import Change
from edgesdk.runtime.management.reconfigurer import SubmittedChange
from edgesdk.runtime.node_views import redacted_params, watch_of
from edgesdk.runtime.service import NodeService
from edgesdk.support.node_requests import LONG_REQUEST_S, NodeRequest, NodeTooOld, fan_out
from edgesdk.support.verbs import Verb

if TYPE_CHECKING:
    from edgesdk.cluster.member import Member
    from edgesdk.graph.application import Application
    from edgesdk.history.places.logs import PlaceCounter
    from edgesdk.runtime.agent import Agent
    from edgesdk.site.places.service import PlaceService

log = logging.getLogger(__name__)

_PEER_REQUEST_BYTES = 256 << 10


class _PeerRequest(msgspec.Struct, frozen=True):
    """Asks for the settings of *camera*, after applying the *edit* of *account*, if any.

    *new_counters* is outside *edit*, where release 0.10 would refuse it.
    """

    camera: Annotated[str, msgspec.Meta(max_length=64)]
    edit: WatchEdit | None = None
    account: Annotated[str, msgspec.Meta(pattern=r"^[^\x00-\x1f]{0,100}\Z")] = ""
    new_counters: list[str] = []


_READ = NodeRequest[_PeerRequest, WatchSettings](
    "camera.watch", WatchSettings, 5.0, body_type=_PeerRequest, malformed="invalid request"
)
_SAVE = dataclasses.replace(_READ, timeout_s=LONG_REQUEST_S)
_READ_OWN = dataclasses.replace(_READ, verb="camera.own_watch")
_SAVE_OWN = dataclasses.replace(_READ_OWN, timeout_s=LONG_REQUEST_S)
_DRIVING_SPEED = 50 / 3.6  # in metres per second
_TAKES_GROUND = NodeRequest[None, bool]("camera.takes_ground", bool, 3.0)  # release 0.10 lacks it


class WatchEditor(NodeService):
    """Implements :class:`~edgesdk.support.web.views.WatchEditing` for *agent*. Thread-safe."""

    def __init__(
        self,
        agent: Agent,
        source: ConfigSource,
        member: Member | None,
        paths: Callable[[str, bytes], object],
        places: Callable[[], PlaceService | None] = lambda: None,
    ) -> None:
        self._agent = agent
        self._source = source
        self._member = member
        self._paths = paths
        self._places = places
        self._forwarded: WeakKeyDictionary[Application[Any], dict[str, Any] | None]
        self._forwarded = WeakKeyDictionary()

    def start(self) -> None:
        """Does nothing: it works on demand."""

    def reload(self) -> None:
        """Does nothing: it has no settings."""

    def close(self) -> None:
        """Does nothing: it holds no resources."""

    def verbs(self) -> Mapping[str, Verb]:
        return {
            **_READ.serve(self._answer_peer, for_nodes=True, max_bytes=_PEER_REQUEST_BYTES),
            **_READ_OWN.serve(self._answer_inviter, for_nodes=True, max_bytes=_PEER_REQUEST_BYTES),
            **_TAKES_GROUND.serve(lambda _caller, _body: True, for_nodes=True),
        }

    def settings(self, camera: str) -> WatchSettings:
        name, _, node = camera.partition("@")
        if node:
            try:
                return self._ask_owner(node, _READ_OWN, _PeerRequest(name))
            except EdgeError as error:
                return WatchSettings(refusal=str(error), node=node)

        if not self._is_edited_elsewhere(camera):
            return self._own_settings(camera)
        try:
            return self._ask_editor(_READ, _PeerRequest(camera))
        except EdgeError as error:
            # The editor's file has the settings that run here, and this node's may lack the camera.
            node = self._editor() or "each node of the camera"
            return replace(self._running_settings(camera), refusal=str(error), node=node)

    def paths(self, camera: str, request: bytes) -> object:
        return self._paths(camera, request)

    def save(self, camera: str, request: bytes, account: str) -> WatchSettings:
        try:
            save = msgspec.json.decode(request, type=WatchSave)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise UsageError(f"invalid request: {error}") from None

        ground_fit = fitted_ground(save.params, save.aspect)
        if save.dry_run:
            return WatchSettings(params=edited_params({}, save.params), ground_fit=ground_fit)
        if ground_fit is not None:
            self._check_nodes_take_ground(camera)

        edit = WatchEdit(save.revision, save.params)
        name, _, node = camera.partition("@")
        if not node and not self._is_edited_elsewhere(camera):
            return self._save(camera, edit, save.new_counters, account)

        # The node that saves does not know the names of this node's places.
        before = self.settings(camera).params if self._agent.node.config.places else {}
        body = _PeerRequest(name, edit, account, save.new_counters)
        if node:
            settings = self._ask_owner(node, _SAVE_OWN, body)
            log.info("%s edited camera %s of node %s", account, name, node)
        else:
            # A reset reaches the camera's other nodes, and an editor of release 0.10 makes none.
            with self._restarting_totals(camera, save.new_counters):
                settings = self._ask_editor(_SAVE, body)
            log.info("%s edited the shared camera %s", account, camera)

        warnings = self._orphaned_places(camera, before, settings, {})
        return replace(settings, warnings=[*settings.warnings, *warnings])

    def _check_nodes_take_ground(self, camera: str) -> None:
        """Raises EdgeError if a node that saves or runs *camera* would not know the parameter."""
        member = self._member
        if member is None:
            return
        nodes = {camera.partition("@")[2]}
        entry = self._agent.node.config.cameras.get(camera)
        if entry is not None and entry.nodes:
            entries = self._source.entries
            spares = () if entries is None else entries.spares.get(camera, ())
            nodes = {self._editor(), *entry.nodes, *spares}

        others = sorted(nodes - {"", self._own_name()})
        replies = fan_out(lambda node: member.peer_requests.ask(node, _TAKES_GROUND, None), others)
        for node, error in replies.errors.items():
            if isinstance(error, NodeTooOld):
                raise EdgeError(
                    f"edgesdk on node {node} is too old for a ground; upgrade it, or delete the "
                    "ground to save the other changes"
                )

    def _is_edited_elsewhere(self, camera: str) -> bool:
        """Raises UsageError for an unknown camera."""
        config = self._agent.node.config
        if camera not in config.cameras:
            raise UsageError(f"this node has no camera {camera[:80]!r}; use its own node's web UI")
        return bool(config.cameras[camera].nodes) and config.effective_authority is None

    def _editor(self) -> str:
        """Returns the node that has signed the shared cameras; empty if none has."""
        entries = self._source.entries
        if entries is None or entries.latest is None:
            return ""
        return entries.latest.signed.index().editor

    def _own_name(self) -> str:
        return self._agent.node.name if self._member is None else self._member.credentials.node_id

    def _ask_editor(
        self, request: NodeRequest[_PeerRequest, WatchSettings], body: _PeerRequest
    ) -> WatchSettings:
        editor = self._editor()
        if self._member is None or not editor:
            raise EdgeError(
                "the camera is shared, and no node passes edits on: set [cluster] authority on one "
                "node, or edit the file of each"
            )
        try:
            return replace(self._member.peer_requests.ask(editor, request, body), node=editor)
        except EdgeError as error:
            raise EdgeError(f"the camera's settings are on node {editor}: {error}") from None

    def _ask_owner(
        self, node: str, request: NodeRequest[_PeerRequest, WatchSettings], body: _PeerRequest
    ) -> WatchSettings:
        if self._member is None:
            raise UsageError(f"this node is in no cluster; use the web UI of {node[:80]!r}")
        try:
            return replace(self._member.peer_requests.ask(node, request, body), node=node)
        except EdgeError as error:
            raise EdgeError(f"the camera's settings are on node {node[:80]}: {error}") from None

    def _answer_inviter(self, caller: str, peer_request: _PeerRequest) -> WatchSettings:
        config = self._agent.node.config
        camera = config.cameras.get(peer_request.camera)
        if not caller:
            raise UsageError("only a node can send this request; use the web UI")
        if camera is None:
            raise UsageError(f"it has no camera {peer_request.camera!r}")
        if camera.nodes:
            raise UsageError("the camera is shared; use the web UI of one of its nodes")

        allowed = config.cluster.edits_from if config.cluster else None
        if allowed != caller:
            remedy = _how_to_allow(caller)
            if allowed:  # changing the setting would take the right away from that node
                remedy = f"use the web UI of {allowed}. To replace that node, {remedy}"
            raise UsageError(f"it accepts no edits from {caller}; {remedy}")
        return self._read_or_save(peer_request, caller)

    def _answer_peer(self, caller: str, peer_request: _PeerRequest) -> WatchSettings:
        config = self._agent.node.config
        camera = config.cameras.get(peer_request.camera)
        entries = self._source.entries
        spares = () if entries is None else entries.spares.get(peer_request.camera, ())
        has_entry = camera is not None and caller in (*camera.nodes, *spares)
        if not has_entry or config.effective_authority is None:
            raise UsageError(f"this node does not share such a camera with {caller or 'you'}")
        return self._read_or_save(peer_request, caller)

    def _read_or_save(self, peer_request: _PeerRequest, caller: str) -> WatchSettings:
        if peer_request.edit is None:
            return self._own_settings(peer_request.camera)
        account = f"{peer_request.account} on node {caller}"
        camera = peer_request.camera
        return self._save(camera, peer_request.edit, peer_request.new_counters, account, caller)

    def _running_settings(self, camera: str) -> WatchSettings:
        spec = self._agent.node.spec
        if watch := watch_of(spec, camera):
            return settings_of(*watch)

        for placement in spec.placements:
            name = placement.application.name
            entry = spec.config.apps.get(name)
            if entry is None or isinstance(entry, DeployedConfig) or placement.cameras != (camera,):
                continue
            if params := self._forwarded_params(placement.application, camera):
                return replace(settings_of(name, params), is_custom=True)
        return WatchSettings(
            refusal="no watch application runs on this camera alone, nor one that passes its "
            "parameters on to watch"
        )

    def _forwarded_params(
        self, application: Application[Any], camera: str
    ) -> dict[str, Any] | None:
        """Builds *application* only once, because that runs its code."""
        from edgesdk.runtime.watch_forwarding import forwarded_params

        if application not in self._forwarded:
            self._forwarded[application] = self._agent.reconfigurer.between_attempts(
                lambda: forwarded_params(application, camera)
            )
        return self._forwarded[application]

    def _own_settings(self, camera: str) -> WatchSettings:
        settings = self._running_settings(camera)
        if settings.app and self._file_refusal():
            # The file also differs from what runs while a save is being applied.
            settings = self._agent.reconfigurer.between_attempts(lambda: self._from_file(camera))
        return replace(settings, node=self._own_name())

    def _from_file(self, camera: str) -> WatchSettings:
        """Returns the settings as they are on disk, so that text to paste erases no edit there."""
        settings = self._running_settings(camera)
        file = self._agent.reconfigurer.latest().file.origin
        if isinstance(file, Path) and file.is_file() and not settings.is_custom:
            with suppress(EdgeError, KeyError):
                application = load_application(self._agent.node.config.apps[settings.app].app)
                entry = load_config(file, warns=False).apps[settings.app]
                # The page cannot show invalid parameters.
                application.with_params(**entry.params or {})
                settings = settings_of(settings.app, redacted_params(entry.params or {}))
        return replace(settings, refusal=settings.refusal or self._file_refusal())

    def _file_refusal(self) -> str:
        """Returns why the file cannot be edited; empty if it can."""
        try:
            _, file, content, _ = self._agent.reconfigurer.latest().file
            if not isinstance(file, Path) or content is None or not self._agent.standing:
                return "this node does not run as an agent of a configuration file"
            if content_of(file) != content:
                return f"{file} has changed on disk; reload or restart the node first"
            check_editable(file)
        except ConfigError as error:
            return str(error)
        return ""

    @contextmanager
    def _restarting_totals(self, camera: str, outputs: Collection[str]) -> Iterator[None]:
        """Sets the former totals of *outputs* to 0, if the block that saves them succeeds."""
        store = self._agent.node.pipeline_manager.totals
        app = self._running_settings(camera).app
        known = {total.name[:3] for total in store.totals()}
        yield
        for output in outputs:
            if (camera, app, output) in known:
                store.reset(TotalSelection(camera, app, output))

    def _save(
        self,
        camera: str,
        edit: WatchEdit,
        new_counters: Collection[str],
        account: str,
        caller: str = "",
    ) -> WatchSettings:
        reconfigurer = self._agent.reconfigurer
        added = added_counters(self._running_settings(camera).params, edit.params)
        with self._restarting_totals(camera, {*new_counters, *added}), ExitStack() as undoing:
            settings, params_edit, submitted = reconfigurer.between_attempts(
                lambda: self._submit(camera, edit, account, undoing)
            )
            if submitted is None:
                return settings
            reconfigurer.wait(submitted)
        log.info("%s edited camera %s: %s", account, camera, ", ".join(params_edit.keys))

        before = params_edit.before
        after = params_edit.after
        places = self._places()
        wanted = {} if places is None else places.counters_by_peer()
        wanted.pop(caller, None)  # it names its places itself

        warnings = self._orphaned_rules(camera, before, after)
        warnings += self._orphaned_places(camera, before, replace(settings, params=after), wanted)
        return replace(self._own_settings(camera), warnings=warnings)

    def _submit(
        self, camera: str, edit: WatchEdit, account: str, undoing: ExitStack
    ) -> tuple[WatchSettings, ParamsEdit, SubmittedChange | None]:
        """Writes *edit* to the file and submits it, unless it changes nothing. Also returns the
        settings before it. An error within *undoing* restores the file. Raises EdgeError."""
        settings = self._own_settings(camera)
        if settings.refusal:
            raise EdgeError(settings.refusal)
        if settings.revision != edit.revision:
            raise EdgeError("the camera's settings have changed since you opened them")

        entry = self._agent.node.config.apps[settings.app]
        before = dict(entry.params or {})
        after = edited_params(before, edit.params, keeps_empty=settings.is_custom)
        params_edit = ParamsEdit(settings.app, before, after)
        if settings.is_custom:
            plan = self._agent.node.plan
            outputs = plan.outputs.get((settings.app, camera), {}) if plan else {}
            _check_custom(settings, entry, camera, edit.params, after, outputs)
        elif params_edit.keys:
            load_application(entry.app).with_params(**after).build()
        if not params_edit.keys:
            return settings, params_edit, None

        reconfigurer = self._agent.reconfigurer
        undoing.enter_context(params_edit.written(reconfigurer, account))
        change = Change(edit=params_edit.applied_to, recomposes=True, amends_file=True)
        return settings, params_edit, reconfigurer.submit(change)

    def _orphaned_rules(
        self, camera: str, before: Mapping[str, Any], after: Mapping[str, Any]
    ) -> list[str]:
        """Returns a warning for each zone or line that is gone, and that a notification names."""
        warnings = []
        for rule_name, rule in self._agent.node.config.notifications.items():
            if not rule.covers(camera):
                continue
            for key, names in (("zones", rule.zones), ("lines", rule.lines)):
                for name in names:
                    if name in before.get(key, {}) and name not in after.get(key, {}):
                        warnings.append(f"[notifications.{rule_name}] still names {name!r}.")
        return warnings

    def _orphaned_places(
        self,
        camera: str,
        before: Mapping[str, Any],
        saved: WatchSettings,
        wanted: Mapping[str, Sequence[PlaceCounter]],
    ) -> list[str]:
        config = self._agent.node.config
        if not config.places and not wanted:
            return []
        from edgesdk.site.places.check import edit_warnings

        return edit_warnings(config, self._own_name(), camera, before, saved, wanted)


def fitted_ground(edit: WatchParams, aspect: float) -> GroundProjection | None:
    """Returns None unless *edit* sets a ground. Raises UsageError."""
    if not edit.ground:
        return None
    try:
        fit = check_ground(edit.ground)
    except ValueError as error:
        raise UsageError(f"the ground needs {error}") from None
    return GroundProjection(
        np.linalg.inv(fit.mapping.homography).tolist(),
        fit.misfit,
        fit.mapping.lens,
        no_walking_speed=areas_without_speed(fit.mapping, aspect, WALKING_SPEED),
        no_driving_speed=areas_without_speed(fit.mapping, aspect, _DRIVING_SPEED),
    )


def _check_custom(
    settings: WatchSettings,
    entry: ApplicationConfig,
    camera: str,
    edit: WatchParams,
    after: Mapping[str, Any],
    outputs: Collection[str],
) -> None:
    """Raises UsageError unless *edit* reaches ``watch`` when *entry* has the parameters *after*,
    or if it loses one of the present *outputs* without deleting a shape or a class."""
    from edgesdk.runtime.watch_forwarding import check_forwarded

    params = copy.copy(entry.params or {})  # a table from a file keeps its location
    params.clear()
    params.update(after)
    wanted = edited_params(settings.params, edit)
    keys = list(msgspec.to_builtins(edit))
    for key in ("zones", "lines", "classes"):
        if set(settings.params.get(key, ())).difference(wanted.get(key, ())):
            outputs = ()  # any of them may derive from what is deleted
    check_forwarded(settings.app, replace(entry, params=params), camera, wanted, keys, outputs)


def _how_to_allow(node: str) -> str:
    return f'set edits_from = "{node}" under [cluster] in its node.toml, and reload it'
