"""Merges the editor's entries of shared cameras into a node's own configuration."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from edgesdk.config import ApplicationConfig, CameraConfig, Config, NodeConfig, NotificationConfig
from edgesdk.config.schema import DEFAULT_RESULTS_NS, Duration
from edgesdk.config.time_zones import rule_of
from edgesdk.errors import ConfigError, EdgeError
from edgesdk.site.edits.entries import CameraEntry, CameraIndex, SharedRevision, decode_entry
from edgesdk.site.sharing.fitness import Fault
from edgesdk.support.listen import is_loopback_url

BUILT_IN = "edgesdk.programs:"


class MergedConfig(NamedTuple):
    """Holds the *config* to run, a warning for each setting that is ignored or unusable, and the
    flags of ``Fault`` for what the node cannot do of each camera's entry."""

    config: Config
    warnings: list[str]
    faults: dict[str, int]


def merge_entries(
    own: Config,
    node: str,
    revision: SharedRevision,
    install: Callable[[str], str],
    *,
    warns_of_edits: bool = True,
) -> MergedConfig:
    """Returns *own* with the cameras of *revision* that *node* holds, and their applications.

    A camera whose entry cannot be used here is left out. *install* makes the program behind an
    address available, and returns its local address.
    """
    index = revision.signed.index()
    merger = _Merger(own, node, index, install, warns_of_edits)
    # An application that several cameras use gets the settings of the last one.
    for name in sorted(index.cameras, key=lambda name: name not in revision.held_back):
        indexed = index.cameras[name]
        try:
            if node in indexed.nodes or (
                node in indexed.spares and indexed.entry in revision.blobs
            ):
                _add_entry(merger, name, revision)
            elif name in own.cameras and own.cameras[name].nodes:
                merger.cameras[name] = replace(own.cameras[name], nodes=indexed.nodes)
        except EdgeError as error:
            merger.warnings.append(f"camera {name} of {index.editor} is not used here: {error}")

    config = replace(
        own,
        node=merger.node_config() if index.digests_for(node) else own.node,
        cameras=merger.cameras,
        apps=merger.apps,
        home_assistant=merger.broker,
        notifications=merger.rules,
    )
    return MergedConfig(config, list(dict.fromkeys(merger.warnings)), merger.faults)


def with_private_cameras_pinned(config: Config, editor: str) -> Config:
    """Returns *config* with one node for each shared camera whose frames must stay on their node:
    the *editor* if that is listed, or else the first."""
    cameras = dict(config.cameras)
    for name, camera in cameras.items():
        if camera.frames == "node" and camera.nodes:
            node = editor if editor in camera.nodes else camera.nodes[0]
            cameras[name] = replace(camera, nodes=(node,))
    return replace(config, cameras=cameras)


def _add_entry(merger: _Merger, name: str, revision: SharedRevision) -> None:
    entry = decode_entry(revision.blobs, merger.index.cameras[name].entry)
    if name not in revision.held_back:
        merger.add_camera(name, entry)
    elif previous := revision.held_back[name]:
        previous_apps = decode_entry(revision.blobs, previous.entry).apps
        merger.add_camera(name, replace(entry, apps=previous_apps))
        merger.faults[name] |= Fault.OUTDATED


class _Merger:
    def __init__(
        self,
        own: Config,
        node: str,
        index: CameraIndex,
        install: Callable[[str], str],
        warns_of_edits: bool,
    ) -> None:
        self.cameras = dict(own.cameras)
        self.apps = dict(own.apps)
        self.broker = own.home_assistant
        self.rules = dict(own.notifications)
        self.warnings: list[str] = []
        self.faults: dict[str, int] = {}
        self._warns_of_edits = warns_of_edits
        self._own = own
        self._node = node
        self.index = index
        self._install = install
        self._merged_apps: set[str] = set()

    def add_camera(self, name: str, entry: CameraEntry) -> None:
        """Raises EdgeError, and has then added nothing."""
        local = self._own.cameras.get(name)
        if local is not None and not local.nodes and local.uri != entry.camera.uri:
            raise ConfigError(
                "this node's file has another camera of that name; delete it here if it is the "
                f"same camera, delete the camera's nodes key on {self.index.editor} if each "
                "machine has its own, or else rename one"
            )
        apps = {app: self._application(app, shared) for app, shared in entry.apps.items()}

        if local is not None and local != entry.camera:
            self._warn_of_local_edit(f"cameras.{name}")
        self.cameras[name] = self._with_retention(entry)
        if entry.camera.search is None and entry.searches_all != self._own.searches_all:
            self.cameras[name] = replace(self.cameras[name], search=entry.searches_all)
        self.faults[name] = Fault.HISTORY if entry.stores_results and not self._own.history else 0
        for app, config in apps.items():
            self._add_application(app, config, name)
        for rule_name, rule in entry.notifications.items():
            self._add_rule(rule_name, rule, name)

        if self._own.effective_home_assistant is None:
            self.broker = entry.home_assistant
            if entry.is_published and self.broker is None:
                self.faults[name] |= Fault.HOME_ASSISTANT
                self.warnings.append(
                    "shared cameras are missing from Home Assistant while they run here, because "
                    f"only {self.index.editor} can use its settings; add [home_assistant] here"
                )

    def node_config(self) -> NodeConfig:
        """Returns ``[node]`` with the site's time zone and unit of speeds."""
        own = self._own.node
        site = self.index.site
        if site is not None and site.speed_unit not in (None, own.speed_unit):
            if own.speed_unit != NodeConfig().speed_unit:
                self._warn_of_local_edit("node", " speed_unit")
            own = replace(own, speed_unit=site.speed_unit)
        if site is None or not rule_of(site.time_zone_rule):
            return own
        if own.time_zone is not None and rule_of(own.time_zone) != site.time_zone_rule:
            self._warn_of_local_edit("node", " time_zone")
        has_name = rule_of(site.time_zone) == site.time_zone_rule
        return replace(own, time_zone=site.time_zone if has_name else site.time_zone_rule)

    def _with_retention(self, entry: CameraEntry) -> CameraConfig:
        """Returns the camera with the site's retention of results, which the node's own cameras do
        not get. The editor's default shortens nothing."""
        history = self._own.history
        if entry.camera.results or not entry.stores_results or history is None:
            return entry.camera
        if history.results is None or entry.results == history.results:
            return replace(entry.camera, results=entry.results)
        if entry.results is None:
            return replace(entry.camera, results=Duration(max(history.results, DEFAULT_RESULTS_NS)))

        self._warn_of_local_edit("history", " results")
        return replace(entry.camera, results=entry.results)

    def _application(self, name: str, shared: ApplicationConfig) -> ApplicationConfig:
        """Returns *shared* as this node runs it. Raises EdgeError."""
        local = self._own.apps.get(name)
        if local is not None and self._local_cameras(local):
            if _settings(local) != _settings(shared):
                raise ConfigError(
                    f"this node's file has another application {name} for its own cameras; rename "
                    "one"
                )
            return local

        if shared.app.startswith(BUILT_IN):
            return shared
        if self._own.node.programs:
            isolation = shared.isolation or "process"
            return replace(shared, app=self._install(shared.app), isolation=isolation)
        if local is not None:
            return replace(shared, app=local.app)
        raise ConfigError(
            f"application {name} is custom code; to accept it, set programs = true under [node]"
        )

    def _add_application(self, name: str, app: ApplicationConfig, camera: str) -> None:
        local = self._own.apps.get(name)
        if name in self._merged_apps:
            earlier_cameras = self.apps[name].cameras or ()
        else:
            earlier_cameras = () if local is None else self._local_cameras(local)
        if local is not None and _settings(local) != _settings(app):
            self._warn_of_local_edit(f"apps.{name}")
        self.apps[name] = replace(app, cameras=(*earlier_cameras, camera), where=None)
        self._merged_apps.add(name)

    def _add_rule(self, name: str, rule: NotificationConfig, camera: str) -> None:
        """Adds *camera* to the editor's rule *name*, unless a local one of that name covers it."""
        local = self._own.notifications.get(name)
        if local is not None and local.covers(camera):
            return
        if is_loopback_url(rule.url):
            self.faults[camera] |= Fault.NOTIFICATIONS
            self.warnings.append(
                f"[notifications.{name}] sends nothing while a shared camera runs here, because "
                f"its url is local to {self.index.editor}; use that machine's network address"
            )
            return

        if local is not None:
            name = f"{name}.{self.index.editor}"
        earlier_cameras = self.rules[name].cameras if name in self.rules else None
        self.rules[name] = replace(rule, cameras=(*(earlier_cameras or ()), camera))

    def _local_cameras(self, app: ApplicationConfig) -> tuple[str, ...]:
        """Returns the cameras of the node's own *app* that are not the editor's."""
        cameras = self._own.cameras if app.cameras is None else app.cameras
        return tuple(c for c in cameras if c not in self.index.cameras or self._is_namesake(c))

    def _is_namesake(self, camera: str) -> bool:
        """Returns whether this node has its own *camera*, and no part in the editor's."""
        is_own = camera in self._own.cameras and not self._own.cameras[camera].nodes
        return is_own and self._node not in self.index.cameras[camera].holders

    def _warn_of_local_edit(self, table: str, key: str = "") -> None:
        if not self._warns_of_edits:
            return
        self.warnings.append(
            f"[{table}]{key} differs from its shared settings, which apply instead; edit it on "
            f"{self.index.editor}"
        )


def _settings(app: ApplicationConfig) -> ApplicationConfig:
    """Returns *app* without what differs between nodes that run the same application."""
    name = app.app if app.app.startswith(BUILT_IN) else app.app.rpartition(":")[2]
    return replace(app, app=name, cameras=None, where=None, isolation=None)
