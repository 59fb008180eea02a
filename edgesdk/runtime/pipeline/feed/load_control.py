"""Measures the dispatcher's load, and gives the cameras their turns; see :mod:`.overload`."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.runtime.pipeline.feed.overload import (
    PERIOD_NS,
    FramesToRead,
    Pacing,
    PeriodLoad,
    Turns,
    pacing_for,
)
from edgesdk.support.time_units import MILLISECOND

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline.camera import CameraFeed

_MAX_READING_NS = 100 * MILLISECOND  # of CPU time in one pass, while results wait
_BUSY_DEVICE_SHARE = 0.8


class DeviceLoad(NamedTuple):
    """Holds the jobs that are *waiting* for a node's devices. The *executed* requests and the
    devices' mean *busy_ns* count from the start."""

    waiting: int = 0
    executed: int = 0
    busy_ns: int = 0


class _Counters(NamedTuple):
    time_ns: int = 0
    cpu_ns: int = 0
    devices: DeviceLoad = DeviceLoad()


class LoadControl:
    """Paces the dispatcher, which owns it.

    Attributes:
        pacing: That of the present period.
        turns: The dispatcher adds the cameras that may have a frame.
    """

    def __init__(
        self,
        devices: Callable[[], DeviceLoad] = DeviceLoad,
        has_peers: Callable[[], bool] = lambda: False,
    ) -> None:
        self.pacing = Pacing()
        self.turns: Turns[CameraFeed] = Turns()
        self._devices = devices
        self._has_peers = has_peers
        self._device_share = 0.0
        self._last_load = 0.0
        self._was_behind = False

        # Of the present period.
        self._start = _Counters()
        self._frames: Counter[CameraFeed] = Counter()
        self._unread_frames = 0
        self._is_behind = False

    @property
    def are_devices_busy(self) -> bool:
        """Returns whether the devices are the limit, rather than the node's process."""
        return self._device_share > _BUSY_DEVICE_SHARE

    def note_poll(self, feed: CameraFeed, frames: int, unread_frames: int) -> None:
        """Records that a poll of *feed* has passed *frames* through a sampler."""
        if frames:
            self._frames[feed] += frames
        self._unread_frames += unread_frames

    def give_turns(
        self, feeds: Sequence[CameraFeed], read: Callable[[CameraFeed, FramesToRead], int]
    ) -> None:
        """Lets the waiting ones of *feeds* *read* for as long as there is room.

        *read* returns the number of frames that have passed a sampler.
        """
        room = math.inf
        waiting_jobs = 0
        if self.pacing.max_jobs is not None:
            # The jobs of peers, and of cameras that never wait, must not take all of the room.
            own_frames = sum(feed.pipeline.open_tasks for feed in feeds if feed.may_wait)
            waiting_jobs = min(self._devices().waiting, own_frames)
            room = self.pacing.max_jobs - waiting_jobs
        end_cpu_ns = time.thread_time_ns() + _MAX_READING_NS

        for feed in self.turns.in_order():
            if room <= 0 or time.thread_time_ns() > end_cpu_ns:
                self._is_behind = True
                return
            if waiting_jobs and feed.pipeline.has_full_queue:
                self._is_behind = True
                continue

            tasks_before = feed.pipeline.open_tasks
            frames = read(feed, "newest" if self._is_behind or self._was_behind else "all")
            room -= max(0, feed.pipeline.open_tasks - tasks_before)
            self.turns.take(feed, frames / feed.pipeline.graph.weight)

    def adjust(self, feeds: Sequence[CameraFeed], now_ns: int) -> None:
        """Chooses the next pacing, if a period has ended."""
        if now_ns - self._start.time_ns < PERIOD_NS:
            return
        end = _Counters(now_ns, time.thread_time_ns(), self._devices())
        executed = end.devices.executed - self._start.devices.executed
        if self._is_behind and executed and not self._frames:
            self._start = end  # only a frame that is read shows how many have come
            return

        duration_ns = end.time_ns - self._start.time_ns
        device_share = (end.devices.busy_ns - self._start.devices.busy_ns) / duration_ns
        self._device_share += (device_share - self._device_share) / 2

        load = (end.cpu_ns - self._start.cpu_ns) / duration_ns
        load *= 1 + self._unread_frames / max(1, self._frames.total())
        # A file waits for each result, so passes would slow it, and it fills the queue on purpose.
        if not self._frames or any(feed.pipeline.lossless and not feed.ended for feed in feeds):
            self.pacing = Pacing()
        else:
            busy_feeds = self._frames.keys() | self.turns.waiting
            graphs = [feed.pipeline.graph for feed in busy_feeds]
            has_helpers = self._has_peers() or any(graph.ladders for graph in graphs)
            period = PeriodLoad(
                duration_ns,
                min(load, self._last_load),  # a start or a reload is busy for one period
                cameras=len(busy_feeds),
                most_frames=max(self._frames.values()),
                executed=executed,
                deadline_ns=min(min(graph.deadlines_ns.values()) for graph in graphs),
                has_relief=self.are_devices_busy and has_helpers,
            )
            self.pacing = pacing_for(period)

        self.turns.keep_only(set(feeds))
        self._last_load = load
        self._was_behind = self._is_behind
        self._start = end
        self._frames.clear()
        self._unread_frames = 0
        self._is_behind = False
