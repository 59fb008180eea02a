"""Merges the editor's entries of shared cameras into a node's own configuration."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from edgesdk.config import ApplicationConfig, Config, NotificationConfig
from edgesdk.errors import ConfigError, EdgeError
from edgesdk.node.site.entries import CameraEntry, CameraIndex, SharedRevision, decode_entry
from edgesdk.support.listen import is_loopback_url

_BUILT_IN = "edgesdk.programs:"


class MergedConfig(NamedTuple):
    """Holds the *config* to run, and a warning for each setting that is ignored or unusable."""

    config: Config
    warnings: list[str]


def merge_entries(
    own: Config, node: str, revision: SharedRevision, install: Callable[[str], str]
) -> MergedConfig:
    """Returns *own* with the cameras of *revision* that list *node*, and with their applications.

    A camera whose entry cannot be used here is left out. *install* makes the program behind an
    address available, and returns its local address.
    """
    index = revision.signed.index()
    merger = _Merger(own, index, install)
    for name, indexed in index.cameras.items():
        try:
            if node in indexed.nodes:
                merger.add_camera(name, decode_entry(revision.blobs, indexed.entry))
            elif name in own.cameras and own.cameras[name].nodes:
                merger.cameras[name] = replace(own.cameras[name], nodes=indexed.nodes)
        except EdgeError as error:  # noqa: PERF203
            merger.warnings.append(f"camera {name} of {index.editor} is not used here: {error}")

    config = replace(
        own,
        cameras=merger.cameras,
        apps=merger.apps,
        home_assistant=merger.broker,
        notifications=merger.rules,
    )
    return MergedConfig(config, list(dict.fromkeys(merger.warnings)))


class _Merger:
    def __init__(self, own: Config, index: CameraIndex, install: Callable[[str], str]) -> None:
        self.cameras = dict(own.cameras)
        self.apps = dict(own.apps)
        self.broker = own.home_assistant
        self.rules = dict(own.notifications)
        self.warnings: list[str] = []
        self._own = own
        self._index = index
        self._install = install
        self._merged_apps: set[str] = set()

    def add_camera(self, name: str, entry: CameraEntry) -> None:
        """Raises EdgeError, and has then added nothing."""
        local = self._own.cameras.get(name)
        if local is not None and not local.nodes and local.uri != entry.camera.uri:
            raise ConfigError("this node's file has another camera of that name; rename one")
        apps = {app: self._application(app, shared) for app, shared in entry.apps.items()}

        if local is not None and local != entry.camera:
            self._warn_of_local_edit(f"cameras.{name}")
        self.cameras[name] = entry.camera
        for app, config in apps.items():
            self._add_application(app, config, name)
        for rule_name, rule in entry.notifications.items():
            self._add_rule(rule_name, rule, name)

        if self._own.effective_home_assistant is None:
            self.broker = entry.home_assistant
            if entry.is_published and self.broker is None:
                self.warnings.append(
                    "shared cameras are missing from Home Assistant while they run here, because "
                    f"only {self._index.editor} can use its settings; add [home_assistant] here"
                )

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

        if shared.app.startswith(_BUILT_IN):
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
            self.warnings.append(
                f"[notifications.{name}] sends nothing while a shared camera runs here, because "
                f"its url is local to {self._index.editor}; use that machine's network address"
            )
            return

        if local is not None:
            name = f"{name}.{self._index.editor}"
        earlier_cameras = self.rules[name].cameras if name in self.rules else None
        self.rules[name] = replace(rule, cameras=(*(earlier_cameras or ()), camera))

    def _local_cameras(self, app: ApplicationConfig) -> tuple[str, ...]:
        """Returns the cameras of the node's own *app* that the editor does not share."""
        cameras = self._own.cameras if app.cameras is None else app.cameras
        return tuple(camera for camera in cameras if camera not in self._index.cameras)

    def _warn_of_local_edit(self, table: str) -> None:
        self.warnings.append(
            f"[{table}] differs from its shared settings, which apply instead; edit it on "
            f"{self._index.editor}"
        )


def _settings(app: ApplicationConfig) -> ApplicationConfig:
    """Returns *app* without what differs between nodes that run the same application."""
    name = app.app if app.app.startswith(_BUILT_IN) else app.app.rpartition(":")[2]
    return replace(app, app=name, cameras=None, where=None, isolation=None)
