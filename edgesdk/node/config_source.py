"""Reads a node's configuration, and reloads it when something that it depends on has changed."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.config import Config, load_config, state_directory
from edgesdk.config.state_folder import prepare_state
from edgesdk.config.time_zones import check_offset, use_time_zone
from edgesdk.errors import Cancelled, ConfigError, EdgeError, UsageError
from edgesdk.integrations.signals import check_signals
from edgesdk.node.history import chosen_cameras, with_cameras
from edgesdk.node.integration_services import check_notifications
from edgesdk.node.member import entry_store_of
from edgesdk.runtime.management.inputs import Change, Composition, ConfigSupply, FileVersion, Inputs
from edgesdk.runtime.node_spec import refused_rotations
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


class _Observed(NamedTuple):
    """Holds what a configuration depends on, besides its inputs."""

    chosen: dict[str, tuple[str, ...]]
    ladders_ns: object


class ConfigSource(ConfigSupply):
    """Supplies the configuration in the file *config*, or that object, with the shared cameras and
    with ``where`` evaluated. *node* returns the node once it runs, and None until then.

    Attributes:
        probe: Finds the video properties that queries ask for. Its user closes it.
        entries: The shared cameras that other nodes have sent, if the node starts in a cluster.
    """

    def __init__(self, config: str | Path | Config, node: Callable[[], Node | None]) -> None:
        self._first_origin = origin_of(config)
        self._node = node
        self._merged = Config()  # as applied: without assigned cameras, which `where` does not see
        self._observed = _Observed({}, None)
        self._reported: _Observed | None = None
        self.probe = VideoProbe(self._open_camera)
        self._zone: str | None = None  # in the file, when it was last read
        self._rotations: list[str] = []  # the refused ones that the node has started with
        self.entries: EntryStore | None = None

    @property
    def folder(self) -> Path | None:
        """Returns the folder of the first file; None for an object."""
        return self._first_origin.parent if isinstance(self._first_origin, Path) else None

    def site_id(self) -> str:
        """Returns what identifies the site of the shared cameras; empty outside a cluster."""
        return "" if self.entries is None else self.entries.site_id

    def read(self, origin: Path | Config | None = None) -> FileVersion:
        origin = origin or self._first_origin
        is_running = self._node() is not None
        takeover = None if self.entries is None else self.entries.read_takeover()
        if isinstance(origin, Config):
            config = origin
            content = None
        else:
            content = content_of(origin)
            config = load_config(origin, again=is_running)

        check_notifications(config)
        check_signals(config)
        rotations = refused_rotations(config.cameras)
        if not is_running:
            self._rotations = rotations
            prepare_state(config)
            self.entries = entry_store_of(config)
        elif config.node.time_zone not in (self._zone, None):
            check_offset(config.node.time_zone)  # one that the node has started with must pass
        if new_rotations := [text for text in rotations if text not in self._rotations]:
            raise ConfigError("\n".join(new_rotations))
        self._zone = config.node.time_zone
        return FileVersion(config, origin, content, takeover)

    def compose(self, inputs: Inputs, applied: Inputs) -> Composition:
        config = inputs.file.config
        entries = self.entries
        merge = None
        if entries is not None and config.cluster is not None:
            # An editor signs its own revisions, so the store knows the latest unless one is new.
            revision = entries.applied if inputs.shared is applied.shared else inputs.shared
            merge = entries.merge(config, revision, inputs.file.takeover)
            config = merge.config
        if (assistant := config.effective_home_assistant) is not None:
            # Raises for an unusable URL or CA file, while a reload can still be refused.
            MqttBroker(assistant.mqtt, assistant.mqtt_ca, user_of="MQTT broker", option="mqtt_ca")
        observed = self._observe(config)

        def commit() -> None:
            if merge is not None:
                merge.commit()
            use_time_zone(config.node.time_zone)
            self._merged = config
            self._observed = observed
            self._reported = None

        return Composition(with_cameras(config, observed.chosen), commit)

    def _observe(self, config: Config) -> _Observed:
        self.probe.state = state_directory(config.node)
        chosen = chosen_cameras(config, self._observed.chosen, self.probe)
        return _Observed(chosen, measured_ns(state_directory(config.node)))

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
                or not entries.follows_entries(self._merged)
                or isinstance(error, Cancelled)
            ):
                raise
            entries.defer()
            raise StartAgain(str(error)) from error

    def is_outdated(self, node: Node) -> bool:
        """Returns whether a ``where`` query selects different cameras, a ladder was measured, or
        the history folder is responding again. It reports each of the first two only once."""
        history = node.inference.history
        if isinstance(history, ReloadableHistory) and history.wants_retry:
            return True
        observed = self._observe(self._merged)
        is_new = observed not in (self._observed, self._reported)
        self._reported = observed
        return is_new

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
    """Composes a standing *agent*'s configuration again whenever its *source* is outdated."""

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
        """Does nothing: the configuration has just been composed."""

    def close(self) -> None:
        self._loop.stop()

    def _refresh(self) -> None:
        try:
            if self._source.is_outdated(self._agent.node):
                self._agent.reconfigurer.change(Change(recomposes=True))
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


def content_of(file: Path) -> bytes | None:
    """Returns the bytes that are in *file* now; None unless it is a readable, regular one."""
    with suppress(OSError):
        if file.is_file():
            with file.open("rb") as stream:
                return stream.read(_MAX_FILE_BYTES)
    return None


def origin_of(config: str | Path | Config) -> Path | Config:
    if isinstance(config, Config):
        return config
    try:
        return Path(config)
    except TypeError:
        raise UsageError(
            f"the configuration is a {type(config).__name__}; expected a file's path or an "
            "edgesdk.config.Config"
        ) from None
