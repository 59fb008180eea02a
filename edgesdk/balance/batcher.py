"""Collects the frames of a stream into groups, on a busy node.

A device may gain from batches. A node that offloads most of its frames gains in any case, because
the messages that place and send a group cost more CPU time than encoding a frame.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from typing import Generic, TypeVar

from edgesdk.balance.interface import GROUP_MAX, group_size
from edgesdk.support.time_units import MILLISECOND

WORTHWHILE_COST_RATIO = 0.85
"""Waiting for a batch is worthwhile if it reduces the cost per item to this fraction or less."""
_REFERENCE_BATCH_ITEMS = 4
"""The batch size at which that is tested."""
# The longest wait that only saves messages: as a share of the time to the deadline, and absolute.
_MAX_OFFLOAD_WAIT_SHARE = 0.25
_MAX_OFFLOAD_WAIT_NS = 250 * MILLISECOND
_LOCAL_SPARE_SHARE = 0.55
"""The share of the deadline that a local group leaves for its wait and the router's headroom."""
_NOTABLE_LOCAL_SHARE = 0.2
_MAX_STREAMS = 1024

RING_FRAMES = 3
"""The frames that can wait in the ring of a camera whose ``queue`` is 1."""

Frame = TypeVar("Frame")


@dataclass(slots=True)
class _Stream(Generic[Frame]):
    """Holds the frame rate of one stream, and the group that is being collected for it."""

    last_frame_ns: int | None = None
    period_ns: int = 0
    """The moving average of the time between two frames, or 0 before the second frame."""
    frames: list[Frame] = field(default_factory=list)
    items: int = 0
    """The number of images in :attr:`frames`."""
    target_items: int = 1
    """The group is complete with this many images."""
    options: object = None
    due_ns: int = 0
    """When the group is released even if it is incomplete."""

    def record_arrival(self, now_ns: int) -> None:
        if self.last_frame_ns is not None:
            interval_ns = now_ns - self.last_frame_ns
            if self.period_ns:
                self.period_ns = (3 * self.period_ns + interval_ns) // 4
            else:
                self.period_ns = interval_ns
        self.last_frame_ns = now_ns

    def release(self) -> list[Frame]:
        """Returns the collected frames, and starts a new group."""
        frames, self.frames = self.frames, []
        self.items = 0
        return frames


class FrameBatcher(Generic[Frame]):
    """Batches the frames of each stream, to amortize per-batch overhead. Not thread-safe.

    Frames are not delayed if nothing is gained, or the deadline leaves no time.

    cost_ns: returns the mean local cost of a number of items for a frame's model; 0 if unknown.
    offload_cost_ns: returns one item's cost on a peer, or 0 unless most such frames are offloaded.
    """

    def __init__(
        self, cost_ns: Callable[[Frame, int], int], offload_cost_ns: Callable[[Frame], int]
    ) -> None:
        self._cost_ns = cost_ns
        self._offload_cost_ns = offload_cost_ns
        self._streams: dict[Hashable, _Stream[Frame]] = {}

    def add(
        self,
        key: Hashable,
        frame: Frame,
        now_ns: int,
        *,
        deadline_ns: int,
        immediately: bool,
        items: int = 1,
        ring_frames: int = RING_FRAMES,
        options: object = None,
    ) -> list[list[Frame]]:
        """Adds a frame of the stream *key*, and returns the groups that are complete, oldest first.

        immediately: do not wait for further frames.
        items: the number of the frame's images.
        ring_frames: how many frames can wait without being copied out of the camera's ring.
        options: only frames with equal options are put into one group.
        """
        stream = self._stream(key)
        stream.record_arrival(now_ns)
        complete_groups = []
        if stream.frames and stream.options != options:
            complete_groups.append(stream.release())

        stream.frames.append(frame)
        stream.items += items
        stream.options = options
        if immediately or not stream.period_ns:
            stream.target_items = 1
        elif len(stream.frames) == 1:
            remaining_ns = deadline_ns - now_ns
            stream.target_items = self._group_size(
                frame, stream.period_ns, remaining_ns, ring_frames
            )
            # Wait a quarter longer than the other frames should take to arrive.
            expected_wait_ns = (stream.target_items - 1) * stream.period_ns
            stream.due_ns = now_ns + expected_wait_ns * 5 // 4

        if stream.items >= stream.target_items:
            complete_groups.append(stream.release())
        return complete_groups

    def period_ns(self, key: Hashable) -> int:
        """Returns the recent time between two frames of the stream *key*, or 0 if unknown."""
        return self._streams[key].period_ns if key in self._streams else 0

    def due(self, now_ns: int) -> list[list[Frame]]:
        """Returns the incomplete groups whose batching delay has expired."""
        return [
            stream.release()
            for stream in self._streams.values()
            if stream.frames and stream.due_ns <= now_ns
        ]

    def drain(self) -> list[Frame]:
        """Returns all waiting frames, and forgets the streams."""
        frames: list[Frame] = []
        for stream in self._streams.values():
            frames.extend(stream.frames)
        self._streams.clear()
        return frames

    @property
    def next_ns(self) -> int | None:
        """When to call :meth:`due` next, or None if no frame is waiting."""
        due_times_ns = (stream.due_ns for stream in self._streams.values() if stream.frames)
        return min(due_times_ns, default=None)

    def _group_size(self, frame: Frame, period_ns: int, remaining_ns: int, ring_frames: int) -> int:
        """Returns how many items to collect for the group that starts with *frame*."""
        largest_timely_size = partial(group_size, deadline_ns=remaining_ns, period_ns=period_ns)
        if self._gains_from_batches(frame):
            return largest_timely_size(cost_ns=partial(self._cost_ns, frame), most=GROUP_MAX)

        # Otherwise a group only saves messages, and only if it is offloaded.
        max_wait_ns = min(int(remaining_ns * _MAX_OFFLOAD_WAIT_SHARE), _MAX_OFFLOAD_WAIT_NS)
        max_frames = min(GROUP_MAX, ring_frames, 1 + max_wait_ns // period_ns)
        if max_frames <= 1:
            return 1
        item_cost_ns = self._offload_cost_ns(frame)
        if not item_cost_ns:
            return 1

        # If the local device helps with single frames, groups must fit it too. Otherwise it would
        # idle, and the link would carry its share.
        local_cost_ns = partial(self._cost_ns, frame)
        if self._helps_locally(local_cost_ns(1), remaining_ns):
            max_frames = largest_timely_size(
                cost_ns=local_cost_ns, most=max_frames, spare=_LOCAL_SPARE_SHARE
            )

        # A group that keeps a device for long would make the other cameras' frames late.
        max_frames = min(max_frames, max(1, max_wait_ns // (2 * item_cost_ns)))
        return largest_timely_size(cost_ns=lambda items: items * item_cost_ns, most=max_frames)

    def _helps_locally(self, cost_ns: int, remaining_ns: int) -> bool:
        """Returns whether a device of *cost_ns* per frame can run a notable share of all frames."""
        if not 0 < cost_ns <= remaining_ns * (1 - _LOCAL_SPARE_SHARE):
            return False
        periods_ns = [stream.period_ns for stream in self._streams.values() if stream.period_ns]
        load = sum(cost_ns / period_ns for period_ns in periods_ns)
        return load <= 1 / _NOTABLE_LOCAL_SHARE

    def _gains_from_batches(self, frame: Frame) -> bool:
        """Returns whether batches make the frame's model notably cheaper on this node."""
        unbatched_cost_ns = _REFERENCE_BATCH_ITEMS * self._cost_ns(frame, 1)
        if not unbatched_cost_ns:
            return False
        batch_cost_ns = self._cost_ns(frame, _REFERENCE_BATCH_ITEMS)
        return batch_cost_ns <= unbatched_cost_ns * WORTHWHILE_COST_RATIO

    def _stream(self, key: Hashable) -> _Stream[Frame]:
        """Returns the state of the stream *key*, which is created on first use."""
        stream = self._streams.get(key)
        if stream is None:
            if len(self._streams) >= _MAX_STREAMS:
                self._forget_empty_streams()
            stream = _Stream()
            self._streams[key] = stream
        return stream

    def _forget_empty_streams(self) -> None:
        """Keeps the streams of removed cameras from accumulating."""
        self._streams = {key: stream for key, stream in self._streams.items() if stream.frames}
