"""Reads a node's configuration, and reloads it when something that it depends on has changed."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.config import Config, NotificationConfig, load_config, state_directory
from edgesdk.config.time_zones import use_time_zone
from edgesdk.errors import Cancelled, ConfigError, EdgeError, UsageError
from edgesdk.node.history import chosen_cameras, with_cameras
from edgesdk.node.integration_services import check_notifications
from edgesdk.node.member import entry_store_of
from edgesdk.runtime.models.builds.device_builds import StillBuilding
from edgesdk.runtime.pipeline.ladders import measured_ns
from edgesdk.runtime.pipeline_manager import ReloadableHistory
from edgesdk.runtime.service import NodeService
from edgesdk.runtime.video_probe import VideoProbe
from edgesdk.sinks.mqtt_broker import MqttBroker
from edgesdk.support.background import BackgroundLoop

if TYPE_CHECKING:
    from edgesdk.capture import CameraStatus
    from edgesdk.runtime import Node
    from edgesdk.runtime.agent import Agent
    from edgesdk.site.edits.entry_store import EntryStore

log = logging.getLogger(__name__)

# Interval between checks for a changed camera query result or a new ladder.
_REFRESH_S = 30.0
_MAX_FILE_BYTES = 2 << 20  # more than a valid configuration may have


class StartAgain(EdgeError):
    """Reports a failed start that may succeed without the shared cameras, which are deferred."""


class _Version(NamedTuple):
    """Holds a configuration as it was read, and the bytes of its file."""

    config: Config
    content: bytes | None


class ConfigSource:
    """Supplies the configuration in the file *config*, or that object, with ``where`` evaluated.

    *node* returns the node once it runs, and None until then.

    Attributes:
        probe: Finds the video properties that queries ask for. Its user closes it.
        entries: The shared cameras that other nodes have sent, if the node starts in a cluster.
        own_rules: The notification rules as last read, without those of the entries.
        applied_content: The bytes of the file that are in force; None if it is not a regular one.
    """

    def __init__(self, config: str | Path | Config, node: Callable[[], Node | None]) -> None:
        self._source = _source_of(config)
        self._node = node
        self._own = Config()  # as last read: without assigned cameras, which `where` does not see
        self._chosen: dict[str, tuple[str, ...]] = {}
        self._ladders_ns: object = None
        self._reloading = threading.Lock()
        self.probe = VideoProbe(self._open_camera)
        self.entries: EntryStore | None = None
        self.own_rules: Mapping[str, NotificationConfig] = {}
        self.applied_content: bytes | None = None
        self._last_read = _Version(Config(), None)
        self._postponed: _Version | None = None
        self._resumed: _Version | None = None

    @property
    def file(self) -> Path | None:
        """Returns the file; None for an object."""
        return self._source if isinstance(self._source, Path) else None

    def content(self) -> bytes | None:
        """Returns the bytes that are in the file now; None unless it is a readable, regular one."""
        with suppress(OSError):
            if self.file is not None and self.file.is_file():
                with self.file.open("rb") as stream:
                    return stream.read(_MAX_FILE_BYTES)
        return None

    def mark_applied(self) -> None:
        """Notes that the node runs what :meth:`read` returned last."""
        self.applied_content = self._last_read.content
        self._postponed = None

    @property
    def has_postponed(self) -> bool:
        """Whether a reload ended with StillBuilding, and was neither resumed nor superseded."""
        return self._postponed is not None

    @property
    def folder(self) -> Path | None:
        """Returns the folder of the file; None for an object."""
        return self._source.parent if isinstance(self._source, Path) else None

    def site_id(self) -> str:
        """Returns what identifies the site of the shared cameras; empty outside a cluster."""
        return "" if self.entries is None else self.entries.site_id

    def read(self) -> Config:
        """Returns the configuration as it is now. Raises EdgeError."""
        self._last_read = self._resumed or self._read_version()
        config = self._last_read.config
        check_notifications(config)
        self.own_rules = config.notifications
        if self._node() is None:
            self.entries = entry_store_of(config)
        if self.entries is not None and config.cluster is not None:
            config = self.entries.merged_into(config)
        if (assistant := config.effective_home_assistant) is not None:
            # Raises for an unusable URL or CA file, while a reload can still be refused.
            MqttBroker(assistant.mqtt, assistant.mqtt_ca, user_of="MQTT broker", option="mqtt_ca")

        use_time_zone(config.node.time_zone)  # now, so that new workers inherit it
        self._own = config
        self._chosen = chosen_cameras(config, self._chosen, self.probe)
        self._ladders_ns = measured_ns(state_directory(config.node))
        return with_cameras(config, self._chosen)

    def _read_version(self) -> _Version:
        if isinstance(self._source, Config):
            return _Version(self._source, None)
        content = self.content()
        return _Version(load_config(self._source, again=self._node() is not None), content)

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Raises StartAgain for an error in the block, if other nodes' entries may have caused it.

        Only a node that runs can receive their correction.
        """
        try:
            yield
        except EdgeError as error:
            entries = self.entries
            if (
                not entries
                or not entries.follows_entries(self._own)
                or isinstance(error, Cancelled)
            ):
                raise
            entries.defer()
            raise StartAgain(str(error)) from error

    @contextmanager
    def reloading(self, config: str | Path | Config | None) -> Iterator[None]:
        """Excludes other such blocks, and switches to *config*, if any, unless the block raises."""
        with self._reloading:
            previous_source = self._source
            self._source = previous_source if config is None else _source_of(config)
            try:
                yield
            except BaseException as error:
                self._source = previous_source
                if isinstance(error, StillBuilding):
                    self._postponed = self._last_read
                if (node := self._node()) is not None:
                    use_time_zone(node.config.node.time_zone)
                raise

    @contextmanager
    def resuming(self) -> Iterator[bool]:
        """Acts as :meth:`reloading`, but :meth:`read` returns the postponed configuration, since
        the file may hold half an edit by now. Yields False if there is none any more."""
        with self.reloading(None):
            self._resumed = self._postponed
            self._postponed = None
            try:
                yield self._resumed is not None
            finally:
                self._resumed = None

    def is_outdated(self, node: Node) -> bool:
        """Returns whether a ``where`` query selects different cameras, a ladder was measured, or
        the history folder is responding again."""
        history = node.inference.history
        return (
            (isinstance(history, ReloadableHistory) and history.wants_retry)
            or measured_ns(state_directory(node.config.node)) != self._ladders_ns
            or chosen_cameras(self._own, self._chosen, self.probe) != self._chosen
        )

    def _open_camera(self, name: str, uri: str) -> CameraStatus | None:
        """Returns the status of the camera *name*, if the node reads it from *uri* in real time."""
        node = self._node()
        if node is None or (camera := node.spec.cameras.get(name)) is None:
            return None
        status = node.pipeline_manager.status(name)
        is_open = name in node.feeds or status.width > 0
        is_same = camera.uri == uri and not node.spec.sources[name].lossless
        return status if is_open and is_same else None


class ConfigRefresher(NodeService):
    """Reloads a standing *agent* whenever its *source* is outdated."""

    def __init__(self, agent: Agent, source: ConfigSource) -> None:
        self._agent = agent
        self._source = source
        self._loop = BackgroundLoop(
            "configuration refresh", self._refresh, _REFRESH_S, delay_s=_REFRESH_S
        )

    def start(self) -> None:
        if self._agent.standing:
            self._loop.start()

    def reload(self) -> None:
        """Does nothing: the source has just been read."""

    def close(self) -> None:
        self._loop.stop()

    def _refresh(self) -> None:
        try:
            if self._source.is_outdated(self._agent.node):
                with self._source.reloading(None):
                    self._agent.reload(keep_quarantine=True)
        except EdgeError as error:
            if not self._loop.is_stopped:
                log_failed_reload(error)


def log_failed_reload(error: Exception) -> None:
    """Logs why a reload that nobody waits for has failed."""
    if not isinstance(error, EdgeError):
        log.error(
            "reloading the configuration failed; the previous one stays in force", exc_info=error
        )
        return
    log.error("the new configuration cannot be used; the previous one stays in force:")
    for line in str(error).splitlines() if isinstance(error, ConfigError) else [error]:
        log.error("%s", line)


def _source_of(config: str | Path | Config) -> Path | Config:
    if isinstance(config, Config):
        return config
    try:
        return Path(config)
    except TypeError:
        raise UsageError(
            f"the configuration is a {type(config).__name__}; expected a file's path or an "
            "edgesdk.config.Config"
        ) from None
