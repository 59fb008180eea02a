"""Measures the dispatcher's load, and gives the cameras their turns; see :mod:`.overload`."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from edgesdk.runtime.pipeline.feed.overload import (
    PERIOD_NS,
    CameraClaim,
    FramesToRead,
    Pacing,
    PeriodLoad,
    Turns,
    pacing_for,
    urgent_claims,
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

    *on_unserved* gets a camera and the number of its frames that were never read while the devices
    were busy.

    Attributes:
        pacing: That of the present period.
        turns: The dispatcher adds the cameras that may have a frame and :meth:`must_wait`.
    """

    def __init__(
        self,
        devices: Callable[[], DeviceLoad] = DeviceLoad,
        has_peers: Callable[[], bool] = lambda: False,
        on_unserved: Callable[[CameraFeed, int], None] = lambda feed, frames: None,
    ) -> None:
        self.pacing = Pacing()
        self.turns: Turns[CameraFeed] = Turns()
        self._devices = devices
        self._has_peers = has_peers
        self._on_unserved = on_unserved
        self._urgent_claims: set[CameraClaim] = set()
        self._device_share = 0.0
        self._last_load = 0.0
        # When a camera last went on waiting, for either reason.
        self._lacked_time_ns = -math.inf
        self._lacked_room_ns = -math.inf

        # Of the present period.
        self._start = _Counters()
        self._frames: Counter[CameraFeed] = Counter()
        self._unread_frames: Counter[CameraFeed] = Counter()

    @property
    def are_devices_busy(self) -> bool:
        """Returns whether the devices are the limit, rather than the node's process."""
        return self._device_share > _BUSY_DEVICE_SHARE

    def must_wait(self, feed: CameraFeed) -> bool:
        """Returns whether *feed* is read only in its turns."""
        return feed.may_wait and feed.pipeline.graph.claim not in self._urgent_claims

    def _awaits_room(self, feed: CameraFeed) -> bool:
        # An unread frame is lost to all of a camera's applications. If they ask different things
        # of a busy device, only the scheduler can serve each by its weight.
        is_divided = self.are_devices_busy and feed.pipeline.graph.has_unshared_inferences
        return self.must_wait(feed) and not is_divided

    def note_poll(self, feed: CameraFeed, frames: int, unread_frames: int) -> None:
        """Records that a poll of *feed* has passed *frames* through a sampler."""
        if frames:
            self._frames[feed] += frames
        if unread_frames:
            self._unread_frames[feed] += unread_frames

    def give_turns(
        self,
        feeds: Sequence[CameraFeed],
        read: Callable[[CameraFeed, FramesToRead], int],
        now_ns: int,
    ) -> None:
        """Lets the waiting ones of *feeds* *read* for as long as there is time and room.

        *read* returns the number of frames that have passed a sampler.
        """
        room, waiting_jobs = self._room(feeds)
        end_cpu_ns = time.thread_time_ns() + _MAX_READING_NS

        for feed in self.turns.in_order():
            pipeline = feed.pipeline
            lacks_room = room <= 0 or (waiting_jobs and pipeline.has_full_queue)
            needs_room = pipeline.keeps_inferring and self._awaits_room(feed)
            if lacks_room and needs_room:
                self._lacked_room_ns = now_ns
                continue
            if time.thread_time_ns() > end_cpu_ns:
                self._lacked_time_ns = now_ns
                return

            behind_ns = self._lacked_time_ns
            if needs_room:
                behind_ns = max(behind_ns, self._lacked_room_ns)
            tasks_before = pipeline.open_tasks
            frames = read(feed, "newest" if now_ns - behind_ns < PERIOD_NS else "all")

            if room <= 0:  # it has taken nobody's place
                self.turns.waiting.discard(feed)
                continue
            self.turns.take(feed, frames / pipeline.graph.claim.share)
            if pipeline.keeps_inferring:
                room -= max(0, pipeline.open_tasks - tasks_before)

    def _room(self, feeds: Sequence[CameraFeed]) -> tuple[float, int]:
        """Returns how many more frames may be read for the devices, and how many jobs count against
        that. Those of peers and clients do not, or they could take all of the room."""
        max_jobs = self.pacing.max_jobs
        if max_jobs is None:
            return math.inf, 0

        own_frames = 0
        other_frames = 0
        for feed in feeds:
            if self._awaits_room(feed):
                own_frames += feed.pipeline.open_tasks
            elif feed.pipeline.keeps_inferring:
                other_frames += feed.pipeline.open_tasks

        all_jobs = self._devices().waiting
        # If other cameras fill the queue, a limit would only leave the devices to them.
        if 2 * min(all_jobs, other_frames) > max_jobs:
            return math.inf, 0
        own_jobs = min(all_jobs, own_frames)
        return max_jobs - own_jobs, own_jobs

    def adjust(self, feeds: Sequence[CameraFeed], now_ns: int) -> None:
        """Chooses the next pacing, if a period has ended."""
        if now_ns - self._start.time_ns < PERIOD_NS:
            return
        end = _Counters(now_ns, time.thread_time_ns(), self._devices())
        busy_ns = end.devices.busy_ns - self._start.devices.busy_ns
        self._device_share += (busy_ns / (now_ns - self._start.time_ns) - self._device_share) / 2
        if self.are_devices_busy:
            for feed, frames in self._unread_frames.items():
                self._on_unserved(feed, frames)

        self.pacing = self._next_pacing(feeds, end)
        self._urgent_claims = urgent_claims([feed.pipeline.graph.claim for feed in feeds])
        self.turns.keep_only(set(feeds))
        self._start = end
        self._frames.clear()
        self._unread_frames.clear()

    def _next_pacing(self, feeds: Sequence[CameraFeed], end: _Counters) -> Pacing:
        start = self._start
        executed = end.devices.executed - start.devices.executed
        if not self._frames:
            # Only a frame that is read shows how many have come. Stuck devices hold up nothing.
            return self.pacing if executed and self._lacked_room_ns > start.time_ns else Pacing()
        # A file waits for each result, so passes would slow it, and it fills the queue on purpose.
        if any(feed.pipeline.lossless and not feed.ended for feed in feeds):
            return Pacing()

        duration_ns = end.time_ns - start.time_ns
        offered_share = 1 + self._unread_frames.total() / self._frames.total()
        load = offered_share * (end.cpu_ns - start.cpu_ns) / duration_ns
        last_load, self._last_load = self._last_load, load

        graphs = [feed.pipeline.graph for feed in self._frames.keys() | self.turns.waiting]
        has_helpers = self._has_peers() or any(graph.ladders for graph in graphs)
        period = PeriodLoad(
            duration_ns,
            min(load, last_load),  # a start or a reload is busy for one period
            cameras=len(graphs),
            busiest_camera_frames=max(self._frames.values()),
            executed=executed,
            deadline_ns=min(graph.claim.deadline_ns for graph in graphs),
            has_relief=self.are_devices_busy and has_helpers,
        )
        return pacing_for(period)
