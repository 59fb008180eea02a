"""Shares a saturated CPU between the cameras' decoders and the analysis.

Each capture worker is a process of its own, so the kernel would give eight decoders eight times the
CPU time of the analysis, and a still camera as much as a busy one. A camera is *still* while its
gates see no motion, and *busy* otherwise. A limit is a number of cores for one camera's decoder.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.capture.demand import DecodeLimit
from edgesdk.inference.host import IdleMeter
from edgesdk.runtime.accounting.ledger import DECODING
from edgesdk.support.time_units import SECOND

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.camera import CameraFeed

_PERIOD_NS = 2 * SECOND
# A limit takes effect at the camera's next keyframe.
_SETTLING_PERIODS = 1

# Limits are tightened while less than the first share of the CPU is idle and more than the second
# share of the frames is lost. They are loosened while more than the third share of the CPU is idle.
_SATURATED_IDLE_SHARE = 0.1
_OVERLOADED_LOSS_SHARE = 0.1
_SPARE_IDLE_SHARE = 0.15

# The idle cores that a still camera is assumed to need for decoding in full.
_STILL_CAMERA_CORES = 0.25
# The busy cameras' decoders together keep this share of the CPU, however much the analysis needs.
_MIN_DECODING_SHARE = 0.3
_TIGHTENING_FACTOR = 0.7


class CameraLoad(NamedTuple):
    """Counts one camera's frames in one period.

    Attributes:
        on_time: Frames with a result within their deadline.
        missed: Frames that were decoded, and then late or dropped.
        undecoded: Frames that were needed, but not decoded.
    """

    is_still: bool
    on_time: int = 0
    missed: int = 0
    undecoded: int = 0


class DecodePolicy:
    """Limits decoders while the CPU is saturated and frames are lost. Pure.

    It first limits those of still cameras, to no cores, and then the others, to equal shares.
    Limits are lifted in the opposite order.
    """

    def __init__(self) -> None:
        self._busy_camera_cores: float | None = None
        """The limit of each busy camera, or None if they have none."""
        self._exempt_cameras: set[str] | None = None
        """The cameras that keep decoding while they are still, or None for all."""
        self._settling_periods = 0

    @property
    def has_limits(self) -> bool:
        return self._exempt_cameras is not None

    def limits(self, stillness: Mapping[str, bool]) -> dict[str, DecodeLimit]:
        """Returns the limit of each camera that has one, given whether each is still."""
        limits = {}
        sharing_cameras = []
        for camera, is_still in stillness.items():
            cores = self._cores_for(camera, is_still=is_still)
            if cores == 0:
                limits[camera] = DecodeLimit(0.0)
            elif cores is not None:
                sharing_cameras.append((camera, cores))

        # They take turns, since the analysis cannot absorb the frames of all at once.
        for position, (camera, cores) in enumerate(sharing_cameras):
            limits[camera] = DecodeLimit(cores, phase=position / len(sharing_cameras))
        return limits

    def update(self, loads: Mapping[str, CameraLoad], cores: float, idle_cores: float) -> None:
        """Adjusts the limits to the last period's *loads*, by camera.

        *idle_cores* is the mean number of the machine's *cores* that were idle in that period.
        """
        if self._settling_periods:
            self._settling_periods -= 1
        elif idle_cores < _SATURATED_IDLE_SHARE * cores and self._is_losing_frames(loads):
            self._tighten(loads, cores)
            self._settling_periods = _SETTLING_PERIODS
        elif idle_cores > _SPARE_IDLE_SHARE * cores and self.has_limits:
            self._loosen(loads, idle_cores)
            self._settling_periods = _SETTLING_PERIODS

    def _cores_for(self, camera: str, *, is_still: bool) -> float | None:
        """Returns the limit of *camera*, or None if it has none."""
        if is_still and self._exempt_cameras is not None and camera not in self._exempt_cameras:
            return 0.0
        return self._busy_camera_cores

    def _is_losing_frames(self, loads: Mapping[str, CameraLoad]) -> bool:
        on_time = 0
        lost = 0
        for camera, load in loads.items():
            on_time += load.on_time
            lost += load.missed
            if self._cores_for(camera, is_still=load.is_still) is None:
                lost += load.undecoded  # by lag, not by a limit
        return lost > _OVERLOADED_LOSS_SHARE * (on_time + lost)

    def _tighten(self, loads: Mapping[str, CameraLoad], cores: float) -> None:
        """Limits all still cameras or, if they already are limited, lowers the busy ones' limit."""
        still_cameras = {camera for camera, load in loads.items() if load.is_still}
        unlimited_still_cameras = still_cameras
        if self._exempt_cameras is not None:
            unlimited_still_cameras = still_cameras & self._exempt_cameras
        self._exempt_cameras = set()

        busy_count = len(loads) - len(still_cameras)
        if unlimited_still_cameras or not busy_count:
            return

        equal_share_cores = cores / busy_count
        current_cores = min(equal_share_cores, self._busy_camera_cores or equal_share_cores)
        min_cores = _MIN_DECODING_SHARE * equal_share_cores
        self._busy_camera_cores = max(_TIGHTENING_FACTOR * current_cores, min_cores)

    def _loosen(self, loads: Mapping[str, CameraLoad], idle_cores: float) -> None:
        """Gives idle cores to the busy cameras or, once those have no limit, to still ones."""
        assert self._exempt_cameras is not None
        if self._busy_camera_cores is not None:
            limited_count = sum(
                1 for load in loads.values() if not load.is_still and load.undecoded > 0
            )
            if limited_count:
                self._busy_camera_cores += idle_cores / 2 / limited_count
            else:
                self._busy_camera_cores = None
            return

        limited_cameras = []
        for camera, load in loads.items():
            if load.is_still and load.undecoded and camera not in self._exempt_cameras:
                limited_cameras.append(camera)
        if limited_cameras:
            affordable_count = int(idle_cores / _STILL_CAMERA_CORES)
            self._exempt_cameras.update(limited_cameras[:affordable_count])
        else:
            self._exempt_cameras = None


class DecodeControl:
    """Applies a :class:`DecodePolicy` to the cameras that *feeds* returns.

    Owned by the dispatcher.
    """

    def __init__(self, feeds: Callable[[], Iterable[CameraFeed]]) -> None:
        self._feeds = feeds
        self._policy = DecodePolicy()
        self._idle_meter = IdleMeter()
        self._outcome_totals: dict[str, Counter[str]] = {}
        """How each camera's frames had ended by the last update."""
        self._next_update_ns = 0

    def poll(self, now_ns: int) -> None:
        """Updates the policy when that is due. A camera that sees motion gets its share at once."""
        is_due = now_ns >= self._next_update_ns
        if not is_due and not self._policy.has_limits:
            return

        feeds = [feed for feed in self._feeds() if feed.decodes_live_video]
        if is_due:
            self._next_update_ns = now_ns + _PERIOD_NS
            self._update(feeds)
        limits = self._policy.limits({feed.name: feed.pipeline.graph.is_still for feed in feeds})
        for feed in feeds:
            feed.limit_decoding(limits.get(feed.name))

    def _update(self, feeds: list[CameraFeed]) -> None:
        previous_totals, self._outcome_totals = self._outcome_totals, {}
        loads = {}
        for feed in feeds:
            totals: Counter[str] = Counter()
            for stream in feed.pipeline.result_streams.values():
                totals += stream.channel.outcomes()
            self._outcome_totals[feed.name] = totals
            loads[feed.name] = _load_of(feed, totals - previous_totals.get(feed.name, totals))

        if loads:
            idle_cores = self._idle_meter.measure([feed.status.pid for feed in feeds])
            self._policy.update(loads, self._idle_meter.cores, idle_cores)


def _load_of(feed: CameraFeed, outcomes: Counter[str]) -> CameraLoad:
    """Summarizes the *outcomes* of a camera's frames in one period."""
    unrelated_to_load = outcomes["held"] + outcomes["failed"] + outcomes["shutdown"]
    missed = outcomes.total() - unrelated_to_load - outcomes["ok"] - outcomes[DECODING]
    # The ledger learns of undecoded frames only with the next frame, which may be a period away.
    undecoded = outcomes[DECODING] or feed.status.shed
    return CameraLoad(feed.pipeline.graph.is_still, outcomes["ok"], missed, undecoded)
