"""Shares a saturated CPU between the cameras' decoders and the analysis.

Each capture worker is a process of its own, so the kernel would give eight decoders eight times the
CPU time of the analysis, and a still camera as much as a busy one.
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

_SATURATED_IDLE_SHARE = 0.1
_SPARE_IDLE_SHARE = 0.15
_OVERLOADED_LOSS_SHARE = 0.1

# The idle cores that a still camera is assumed to need for decoding in full.
_STILL_CAMERA_CORES = 0.25
# The busy cameras' decoders together keep this share of the CPU, however much the analysis wants.
_MIN_DECODING_SHARE = 0.3
_DECREASE = 0.7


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
    """Limits decoders while the CPU is saturated and frames are lost: first those of still cameras,
    and then the others, to equal shares. Limits are lifted in the opposite order. Pure."""

    def __init__(self) -> None:
        self._busy_share: float | None = None
        # The cameras that are decoded in full while still; None for all.
        self._exempt: set[str] | None = None
        self._settling_periods = 0

    @property
    def has_limits(self) -> bool:
        return self._exempt is not None

    def limits(self, stillness: Mapping[str, bool]) -> dict[str, DecodeLimit]:
        """Returns the limit of each camera that has one, given whether each is still."""
        limits = {}
        sharing = []
        for camera, is_still in stillness.items():
            cores = self._cores_for(camera, is_still=is_still)
            if cores == 0:
                limits[camera] = DecodeLimit(0.0)
            elif cores is not None:
                sharing.append((camera, cores))

        # They take turns, since the analysis cannot absorb the frames of all at once.
        for position, (camera, cores) in enumerate(sharing):
            limits[camera] = DecodeLimit(cores, phase=position / len(sharing))
        return limits

    def update(self, loads: Mapping[str, CameraLoad], cores: float, idle_cores: float) -> None:
        """Takes the last period's *loads*, by camera, and the mean of its idle cores."""
        if self._settling_periods:
            self._settling_periods -= 1
        elif idle_cores < _SATURATED_IDLE_SHARE * cores and self._is_losing_frames(loads):
            self._tighten(loads, cores)
            self._settling_periods = _SETTLING_PERIODS
        elif idle_cores > _SPARE_IDLE_SHARE * cores and self.has_limits:
            self._loosen(loads, idle_cores)
            self._settling_periods = _SETTLING_PERIODS

    def _cores_for(self, camera: str, *, is_still: bool) -> float | None:
        if is_still and self._exempt is not None and camera not in self._exempt:
            return 0.0
        return self._busy_share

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
        still = {camera for camera, load in loads.items() if load.is_still}
        unlimited_still = still if self._exempt is None else still & self._exempt
        self._exempt = set()
        busy_count = len(loads) - len(still)
        if unlimited_still or not busy_count:
            return

        equal_share = cores / busy_count
        share = _DECREASE * min(equal_share, self._busy_share or equal_share)
        self._busy_share = max(share, _MIN_DECODING_SHARE * equal_share)

    def _loosen(self, loads: Mapping[str, CameraLoad], idle_cores: float) -> None:
        assert self._exempt is not None
        if self._busy_share is not None:
            limited_count = sum(load.undecoded > 0 for load in loads.values() if not load.is_still)
            if limited_count:
                self._busy_share += idle_cores / 2 / limited_count
            else:
                self._busy_share = None
            return

        limited = []
        for camera, load in loads.items():
            if load.is_still and load.undecoded and camera not in self._exempt:
                limited.append(camera)
        if limited:
            self._exempt.update(limited[: int(idle_cores / _STILL_CAMERA_CORES)])
        else:
            self._exempt = None


class DecodeControl:
    """Applies a :class:`DecodePolicy` to the cameras that *feeds* returns. Owned by the
    dispatcher."""

    def __init__(self, feeds: Callable[[], Iterable[CameraFeed]]) -> None:
        self._feeds = feeds
        self._policy = DecodePolicy()
        self._idle_meter = IdleMeter()
        self._outcomes: dict[str, Counter[str]] = {}
        self._next_ns = 0

    def poll(self, now_ns: int) -> None:
        """Updates the policy when that is due. A camera that sees motion gets its share at once."""
        is_due = now_ns >= self._next_ns
        if not is_due and not self._policy.has_limits:
            return

        feeds = [feed for feed in self._feeds() if feed.decodes_live_video]
        if is_due:
            self._next_ns = now_ns + _PERIOD_NS
            self._update(feeds)
        limits = self._policy.limits({feed.name: feed.pipeline.graph.is_still for feed in feeds})
        for feed in feeds:
            feed.limit_decoding(limits.get(feed.name))

    def _update(self, feeds: list[CameraFeed]) -> None:
        previous, self._outcomes = self._outcomes, {}
        loads = {}
        for feed in feeds:
            totals: Counter[str] = Counter()
            for stream in feed.pipeline.result_streams.values():
                totals += stream.channel.outcomes()
            self._outcomes[feed.name] = totals
            loads[feed.name] = _load_of(feed, totals - previous.get(feed.name, totals))

        if loads:
            idle_cores = self._idle_meter.measure([feed.status.pid for feed in feeds])
            self._policy.update(loads, self._idle_meter.cores, idle_cores)


def _load_of(feed: CameraFeed, outcomes: Counter[str]) -> CameraLoad:
    unrelated = outcomes["held"] + outcomes["failed"] + outcomes["shutdown"]
    missed = outcomes.total() - unrelated - outcomes["ok"] - outcomes[DECODING]
    # The ledger learns of undecoded frames only with the next frame, which may be a period away.
    undecoded = outcomes[DECODING] or feed.status.shed
    return CameraLoad(feed.pipeline.graph.is_still, outcomes["ok"], missed, undecoded)
