"""Connects a running node to its history folder."""

from __future__ import annotations

import errno
import json
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from edgesdk.config import CameraConfig, Config, state_directory
from edgesdk.config.schema import MIN_RESULTS_NS
from edgesdk.errors import ConfigError, HistoryError
from edgesdk.graph.frames import FrameInfo
from edgesdk.graph.plan import ExecutionPlan
from edgesdk.history.events.result_worker import CacheRefresher
from edgesdk.history.learning_process import LearningProcess
from edgesdk.history.packer import BackgroundPacker
from edgesdk.history.results import HistorySink
from edgesdk.history.retention.housekeeping import Housekeeper
from edgesdk.history.store.adoption import device_of
from edgesdk.history.store.archive import Archive, Hour
from edgesdk.history.store.blank_history import BlankHistory
from edgesdk.history.store.hour_folders import HISTORY_VERSION
from edgesdk.history.store.location import (
    HistoryNote,
    is_study,
    leave_note,
    mount_guard,
    read_note,
    state_file,
)
from edgesdk.history.store.marks import RetentionSettings
from edgesdk.history.store.ownership import CameraFolders, new_owner_id, owner_id, read_owner_id
from edgesdk.history.store.values import ValueWriter
from edgesdk.runtime.loader import encode_entries
from edgesdk.runtime.node_spec import cache_directory, node_name
from edgesdk.support.background import BackgroundLoop, loop_time
from edgesdk.support.child import Child
from edgesdk.support.durations import DiskSpace, parse_space
from edgesdk.support.files import can_write, is_disk_full, is_disk_unavailable
from edgesdk.support.problems import NodeProblem
from edgesdk.support.records import Provenance
from edgesdk.support.stores import mark_folder
from edgesdk.support.time_units import DAY, HOUR

if TYPE_CHECKING:
    from edgesdk.history.video.keyframes import KeyframePreview
    from edgesdk.support.images.preview import PreviewFrame

log = logging.getLogger(__name__)

# Results can arrive this long after their hour has ended.
_LATE_NS = 600_000_000_000
_TEND_SECONDS = 10.0  # between checks of the free space
_SWEEP_SECONDS = 300.0  # between checks of the recordings' ages
_DISK_SECONDS = 8.0  # a disk that takes longer to answer counts as hanging
_CLOSE_SECONDS = 1.0
_MIN_FREE_BYTES = 8 << 20  # a few seconds of video
# Idle work measures ladders and tests score heads. Its first delay, and its interval.
_FIRST_SECONDS = 600.0
_WORK_SECONDS = 3600.0


class LiveHistory(BlankHistory):
    """Stores the values and results of a running node, and applies retention.

    It is given to :class:`~edgesdk.runtime.Node`, which calls it on its dispatcher: only
    :meth:`prepare` waits for the disk. *keep_ns* has the cameras that are recorded, with their
    retention periods; *results_ns* and *free* are None for the default. *free* is a share of the
    disk, or an amount. *config* is the node's. *clock*: as ``time.monotonic``. *plan* returns what
    the node runs now. Raises OSError where the state directory cannot be written.

    Attributes:
        is_writable: Whether its disk took data at the last check.
        mount: Knows the disk that it was last on.
        learning: Learns from a camera's marks when the web UI requests it.
    """

    def __init__(
        self,
        root: Path,
        keep_ns: Mapping[str, int | None],
        results_ns: int | None,
        free: float | DiskSpace | None,
        config: Config | None = None,
        clock: Callable[[], float] = loop_time,
        *,
        plan: Callable[[], ExecutionPlan | None] = lambda: None,
    ) -> None:
        self.root = root
        self.is_writable = True
        self._config = config or Config()
        self._clock = clock

        state = state_directory(self._config.node)
        space = DiskSpace(share=free) if isinstance(free, float | int) else free
        settings = RetentionSettings(
            dict(keep_ns), results_ns, space, _own_periods(self._config), _devices(self._config)
        )
        owner = new_owner_id()
        with self._unless_state_is_unavailable():
            owner = read_owner_id(state) or owner
        mount = mount_guard(self._config, root)
        self.mount = mount
        node = node_name(self._config.node)
        self._folders = CameraFolders(
            root, owner, node, settings, mount.check, lambda: bool(mount.network_share)
        )
        self._store_owner()
        self._has_note = True  # the note tells commands where the history is
        self._is_absent = False  # the history's disk is not mounted

        self._tending = threading.Lock()  # the housekeeper serves one thread at a time
        self._housekeeper = Housekeeper(self._folders, state)
        backlog = state_file(self._config, root, "backlog")
        self.sink: HistorySink = HistorySink(root, self._folders.folder, plan, backlog, self.record)
        self._writer = ValueWriter(self._folders.folder)

        self._incarnations: dict[str, int] = {}
        self._recorded: Mapping[str, str] = {}  # the folder of each camera that is recorded
        self._keyframes: dict[str, KeyframePreview] = {}
        self._disk_query: threading.Thread | None = None
        self._packer = BackgroundPacker(clock)
        self._working: Child | None = None
        self.learning = LearningProcess(root)
        self._refresher = CacheRefresher()
        self._work_at = clock() + _FIRST_SECONDS

        self._has_changed = False  # the settings, since the last sweep
        self._sweep_at = 0.0
        self._loop = BackgroundLoop(
            "retention", self._tend, _TEND_SECONDS, retry_s=_TEND_SECONDS, on_stop=self._on_stop
        )

    def open(self) -> None:
        """Creates and marks the folder, makes room if its disk is full, and notes it for
        :func:`~edgesdk.history.store.location.history_root`. Raises HistoryError where it has a
        newer format, and OSError unless its disk seems to be absent."""
        try:
            if self._ask_disk(self._mark_root):
                self._ask_disk(self._make_room)
        except OSError as error:
            # A folder that never worked is more likely a wrong path. A service sees the mount
            # point of an absent disk as read-only, unlike its state.
            note = read_note(self._config)
            has_worked = note is not None and Path(note.path) == self.root.absolute()
            has_writable_state = os.access(state_directory(self._config.node), os.W_OK)
            is_read_only = error.errno == errno.EROFS and has_writable_state
            may_be_unmounted = is_read_only or error.errno == errno.ENOMEDIUM
            if not may_be_unmounted and not has_worked:
                raise
            self._is_absent = True
            log.error("nothing is recorded until %s can be written: %s", self.root, error.strerror)
        self._has_note = self._config.history is None
        self._store_state()

    @contextmanager
    def _unless_state_is_unavailable(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if not is_disk_unavailable(error, state_directory(self._config.node)):
                raise

    def _store_owner(self) -> None:
        folders = self._folders
        folders.is_owner_stored = False
        with self._unless_state_is_unavailable():
            folders.owner = owner_id(state_directory(self._config.node), folders.owner)
            folders.is_owner_stored = True

    def _store_state(self) -> None:
        """Writes what the disk has prevented so far. Raises OSError for other faults."""
        if not self._folders.is_owner_stored:
            self._store_owner()
        if not self._has_note:
            with self._unless_state_is_unavailable():
                config = self._config
                leave_note(config, _note_of(config, self._folders.owner))
                self._has_note = config is self._config

    def _make_room(self) -> None:
        with self._tending:
            self._observe_clock()
            self._housekeeper.make_room_to_start()

    def _observe_clock(self) -> None:
        self._housekeeper.observe_clock(time.time_ns(), time.clock_gettime_ns(time.CLOCK_BOOTTIME))

    def _on_stop(self) -> None:
        with self._tending:
            self._observe_clock()
            self._housekeeper.save_clock()
        with suppress(HistoryError):
            self.mount.note_recordings()

    def prepare(self, config: Config, cameras: Iterable[str]) -> Mapping[str, str]:
        """Claims the folders that *config* records to, and looks up the last incarnations of
        *cameras*; returns the folders by camera, for :meth:`apply`.

        Where the disk fails or does not respond, a camera is left out and this is logged.
        """
        settings = self._settings_of(config)
        for camera in cameras:
            self._prepare_camera(camera, settings)

        folders = {}
        for camera in self._incarnations.copy():  # a hanging disk query may still add to it
            if settings.keep_ns.get(camera) and (folder := self._folders.claimed_folder(camera)):
                folders[camera] = str(folder)
        return folders

    def _prepare_camera(self, camera: str, settings: RetentionSettings) -> None:
        is_recorded = bool(settings.keep_ns.get(camera))
        is_registered = camera in self._incarnations
        if is_registered and (self._folders.claimed_folder(camera) or not is_recorded):
            return

        if self._is_absent:
            problem = f"{self.root} cannot be written"
        else:
            try:
                if self._ask_disk(partial(self._register_camera, camera, settings)):
                    return
                problem = f"{self.root} does not respond"
            except (OSError, HistoryError) as error:
                problem = str(error)
        if is_recorded:
            log.error("camera %s is not recorded: %s", camera, problem)

    def apply(self, config: Config, folders: Mapping[str, str]) -> None:
        """Applies the periods of *config*, and records to the *folders* from :meth:`prepare`."""
        self._folders.settings = self._settings_of(config)
        self._recorded = folders
        if self._follows(config):
            self._config = config
            self._has_note = False  # the applications may have changed
        self._has_changed = True
        self._loop.wake()
        self._loop.start()

    @property
    def wants_retry(self) -> bool:
        """Returns whether a camera has got a folder, or another one than it is recorded in."""
        kept_cameras = {name for name, keep_ns in self._folders.settings.keep_ns.items() if keep_ns}
        if self._is_stuck or self._is_absent:
            return False
        for name in kept_cameras & self._config.cameras.keys():
            folder = self._folders.claimed_folder(name)
            if folder is not None and str(folder) != self.record(name):
                return True
        return False

    @property
    def mount_note(self) -> str:
        """Returns the file with which a recorder checks that the history's disk is mounted."""
        return str(self.mount.note_file)

    @property
    def values(self) -> ValueWriter:
        """Returns the writer of the model outputs, for its counters."""
        return self._writer

    @property
    def has_room(self) -> bool:
        """Returns False while new video is deleted at once, because other files fill the disk."""
        return self._housekeeper.has_room

    @property
    def retention_problems(self) -> tuple[NodeProblem, ...]:
        """Returns where the node keeps less than is configured, or is about to. Never waits."""
        return self._housekeeper.problems.current

    @property
    def oldest_result_ns(self) -> int:
        """Returns the time before which retention keeps no result; 0 until that is known."""
        return self._housekeeper.oldest_result_ns

    def record(self, camera: str) -> str:
        """Returns the folder in which *camera* is recorded; empty if it is not."""
        return self._recorded.get(camera, "")

    def folder(self, camera: str) -> Path:
        """Returns the folder of *camera*, and may wait for it. Raises HistoryError and OSError."""
        if self._is_absent:
            self.mount.check()  # its error is more exact
            raise HistoryError(f"{self.root} cannot be written")
        return self._folders.folder(camera)

    def latest_keyframe(self, camera: str) -> PreviewFrame | None:
        """Returns the newest recorded keyframe of *camera* that has been decoded. Any thread."""
        from edgesdk.history.video.keyframes import KeyframePreview

        folder = self.record(camera)
        if not folder:
            return None
        if folder not in self._keyframes:
            self._keyframes[folder] = KeyframePreview(Path(folder))
        return self._keyframes[folder].latest()

    def incarnation(self, camera: str) -> int:
        """Returns the last incarnation of *camera* that was on the disk at :meth:`prepare`."""
        return self._incarnations.get(camera, 0)

    def keep(
        self,
        camera: str,
        operator: str,
        info: FrameInfo,
        values: Sequence[Any],
        provenance: Sequence[Provenance],
    ) -> None:
        if camera in self._recorded:
            self._writer.keep(camera, operator, info, values, provenance)
            self.sink.note_values(camera, operator, info.capture_utc_ns, values)

    def keep_gate(self, camera: str, operator: str, info: FrameInfo, passed: bool) -> None:
        if camera in self._recorded:
            self._writer.keep_gate(camera, operator, info, passed)

    def keep_frame(self, camera: str, info: FrameInfo) -> None:
        if camera in self._recorded:
            self._writer.keep_frame(camera, info)

    def close(self) -> None:
        """Flushes pending data for up to a second. Idempotent."""
        self._loop.stop()
        deadline_s = time.monotonic() + _CLOSE_SECONDS
        self._writer.close(_CLOSE_SECONDS)
        self._loop.join(max(0.0, deadline_s - time.monotonic()))

        self.learning.close()
        self._refresher.close()
        self._packer.close()
        if self._working is not None:
            self._working.kill(wait_s=0.2)

    def _follows(self, config: Config) -> bool:
        """Returns whether *config* is about this folder; another one needs a restart."""
        return config.history is not None and Path(config.history.path) == self.root

    def _settings_of(self, config: Config) -> RetentionSettings:
        return retention_settings(config) if self._follows(config) else self._folders.settings

    @property
    def _is_stuck(self) -> bool:
        return self._disk_query is not None and self._disk_query.is_alive()

    def _ask_disk(self, call: Callable[[], None]) -> bool:
        """Runs *call* and raises what it raises; returns False if the disk hangs, so that analysis
        starts without it."""
        if self._is_stuck:
            return False
        errors: list[Exception] = []

        def run() -> None:
            try:
                call()
            except Exception as error:
                errors.append(error)

        self._disk_query = threading.Thread(target=run, name="history folder", daemon=True)
        self._disk_query.start()
        self._disk_query.join(_DISK_SECONDS)
        if errors:
            raise errors[0]
        return not self._is_stuck

    def _mark_root(self) -> None:
        if is_study(self.root):
            raise HistoryError(
                f"{self.root} is a study, whose results a node would delete with age; open it "
                "with edgesdk survey --study, or choose another folder"
            )
        self.mount.check()
        with _unless_full():
            self.root.mkdir(parents=True, exist_ok=True, mode=0o700)
            mark_folder(self.root, HISTORY_VERSION, HistoryError)
        self.mount.remember()

    def _register_camera(self, camera: str, settings: RetentionSettings) -> None:
        archive = Archive(self.root)
        archive.check_version()
        if settings.keep_ns.get(camera) or (self.root / camera).exists():
            folder = self._folders.claim(camera, settings)
            self._incarnations[camera] = archive.incarnation(folder.name)
        self._incarnations.setdefault(camera, 0)

    def _tend(self) -> None:
        """Checks the free space often, and the age of recordings seldom: there are many hours."""
        with self._tending:  # a slow disk may still be making room for the start
            self._observe_clock()
        with suppress(OSError):
            self._store_state()
        self._follow_disk()
        has_failed = self._is_absent or bool(self.sink.fault())
        self.is_writable = not has_failed and can_write(self.root, _MIN_FREE_BYTES)

        if self._is_absent:
            return

        is_urgent = self._housekeeper.needs_sweep() or not self.has_room
        if is_urgent or self._has_changed or self._clock() >= self._sweep_at:
            self._has_changed = False
            self._sweep_at = 0.0  # a failed sweep stays due
            self._start_idle_work(self._housekeeper.sweep())
            self._sweep_at = self._clock() + _SWEEP_SECONDS

    def _follow_disk(self) -> None:
        """Notices a disk that has gone, returned or been replaced."""
        try:
            if self._is_absent or not self.mount.is_remembered():
                self._mark_root()
                if self._is_absent or self.mount.is_remembered():
                    self._has_changed = True  # the sweep claims the cameras' folders
                self._is_absent = False
            self.mount.note_recordings()
        except OSError as error:
            self._is_absent = self._is_absent or error.errno == errno.ENOMEDIUM
        except HistoryError:
            pass  # the sweep reports a newer format

    def _start_idle_work(self, hours: Sequence[Hour]) -> None:
        if self._loop.is_stopped:
            return
        newest_first = sorted(hours, key=lambda hour: -hour.begins_ns)
        complete_ns = time.time_ns() - HOUR - _LATE_NS  # earlier hours get no more results
        self._packer.start([hour.folder for hour in newest_first if hour.begins_ns < complete_ns])

        settled_ns = (complete_ns - HOUR) // DAY * DAY  # all hours of earlier days are packed
        settled_days = [
            str(hour.folder.parent) for hour in newest_first if hour.begins_ns < settled_ns
        ]
        self._refresher.start(
            [str(hour.folder) for hour in newest_first], list(dict.fromkeys(settled_days))
        )

        is_idle = self._working is None or not self._working.is_running
        if is_idle and self._recorded and self._clock() > self._work_at:
            self._work_at = self._clock() + _WORK_SECONDS
            self._working = self._work()

    def _work(self) -> Child:
        """Starts :mod:`edgesdk.history.tuning.idle_work`, without any camera URI."""
        # A folder with another name than its camera's is left out: that name is another node's.
        cameras = [name for name, folder in self._recorded.items() if Path(folder).name == name]
        reduced_config = Config(
            node=self._config.node,
            cameras={name: _without_source(self._config, name) for name in cameras},
        )
        request = os.fsencode(self.root), reduced_config, encode_entries(self._config.apps)
        child = Child("edgesdk.history.tuning.idle_work:run", priority="idle", share_stderr=True)
        child.start(msgspec.msgpack.encode(request))
        return child


def _without_source(config: Config, camera: str) -> CameraConfig:
    stays_on_node = config.stays_on_node(camera)
    return CameraConfig(uri="synthetic:", frames="node" if stays_on_node else "cluster")


@contextmanager
def _unless_full() -> Iterator[None]:
    """Ignores a full disk, which must not prevent the start: only a running node frees it."""
    try:
        yield
    except OSError as error:
        if not is_disk_full(error):
            raise


def retention_settings(config: Config) -> RetentionSettings:
    """Returns the periods and the ``free`` rule of *config*, which has a ``[history]`` table."""
    assert config.history is not None
    keep_ns = {name: _as_int(camera.keep) for name, camera in config.cameras.items()}
    results_ns = _results_period(config.history.results)
    free = None if config.history.free is None else parse_space(config.history.free)
    return RetentionSettings(keep_ns, results_ns, free, _own_periods(config), _devices(config))


def _own_periods(config: Config) -> dict[str, int]:
    periods = {name: _results_period(camera.results) for name, camera in config.cameras.items()}
    return {name: period for name, period in periods.items() if period}


def _results_period(duration: int | None) -> int | None:
    """Ignores a period of minutes, by which nearly everybody means months."""
    return None if duration is None or duration < MIN_RESULTS_NS else int(duration)


def _devices(config: Config) -> dict[str, str]:
    return {name: device_of(camera.uri) for name, camera in config.cameras.items()}


def _as_int(duration: int | None) -> int | None:
    return None if duration is None else int(duration)


def _note_of(config: Config, owner: str) -> HistoryNote:
    assert config.history is not None
    cluster = config.cluster
    cameras = config.cameras.items()
    return HistoryNote(
        str(Path(config.history.path).absolute()),
        [app.app for app in config.apps.values()],
        "" if cluster is None else str(Path(cluster.bundle).absolute()),
        "" if cluster is None else cluster.listen,
        owner,
        [json.dumps(app.params or {}, default=str) for app in config.apps.values()],
        [app.cameras for app in config.apps.values()],
        encode_entries(config.apps),
        config.node.time_zone,
        str(cache_directory(config.node).absolute()),
        {name: camera.place for name, camera in cameras if config.is_searched(camera)},
        node_name(config.node),
    )


def open_history(
    config: Config, plan: Callable[[], ExecutionPlan | None] = lambda: None
) -> LiveHistory | None:
    """Returns the history of a node with *config*; None without a ``[history]`` table.

    Raises ConfigError where it cannot be written, or has a newer format."""
    if config.history is None:
        return None
    try:
        with ExitStack() as undo:
            root = Path(config.history.path)
            keep_ns, results_ns, free, *_ = retention_settings(config)
            history = LiveHistory(root, keep_ns, results_ns, free, config, plan=plan)
            undo.callback(history.close)
            history.open()
            undo.pop_all()
    except HistoryError as error:
        raise ConfigError(f"history.path: {error}") from None
    except OSError as error:
        failed_path = Path(error.filename or root)
        is_history = failed_path.is_relative_to(root) or root.is_relative_to(failed_path)
        key = "history.path" if is_history else "node.state"
        raise ConfigError(
            f"{key}: {error.filename}: {error.strerror}; choose a writable folder"
        ) from None
    return history
