"""Collects the frames of a stream into groups, on a busy node.

A device may gain from batches. A node that offloads most of its frames gains in any case, because
an offer and a call cost more CPU time than encoding a frame.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from typing import Generic, TypeVar

from edgesdk.balance.interface import GROUP_MAX, group_size

# Waiting for a batch is worthwhile if it reduces the cost per item to this fraction or less.
_BATCH_GAIN = 0.85
# The longest wait only to save offers and calls: a share of the deadline, and absolute.
_OFFLOAD_WAIT, _OFFLOAD_WAIT_NS = 0.25, 250_000_000
_MAX_STREAMS = 1024

RING_FRAMES = 3
"""The frames that can wait in the ring of a camera whose ``queue`` is 1."""

Frame = TypeVar("Frame")


@dataclass(slots=True)
class _Stream(Generic[Frame]):
    last_ns: int | None = None
    period_ns: int = 0
    frames: list[Frame] = field(default_factory=list)
    items: int = 0
    size: int = 1  # the items at which the held frames are a group
    options: object = None
    due_ns: int = 0

    def release(self) -> list[Frame]:
        frames, self.frames, self.items = self.frames, [], 0
        return frames


class FrameBatcher(Generic[Frame]):
    """Batches the frames of each stream, to amortize per-batch overhead. Not thread-safe.

    Frames are not delayed if nothing is gained, or the deadline leaves no time.

    cost_ns: returns the local cost of a number of items for a frame's model, or 0 if unknown.
    offload_cost_ns: returns one item's cost on a peer, or 0 unless most such frames are offloaded.
    """

    def __init__(
        self, cost_ns: Callable[[Frame, int], int], offload_cost_ns: Callable[[Frame], int]
    ) -> None:
        self._cost_ns, self._offload_cost_ns = cost_ns, offload_cost_ns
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

        items: the frame's images. immediately: do not wait for further frames. ring_frames: how
        many can wait without being copied. options: must be equal within a group.
        """
        stream = self._stream(key)
        if stream.last_ns is not None:
            gap = now_ns - stream.last_ns
            stream.period_ns = (3 * stream.period_ns + gap) // 4 if stream.period_ns else gap
        stream.last_ns = now_ns
        ready = [stream.release()] if stream.frames and stream.options != options else []
        stream.frames.append(frame)
        stream.items, stream.options = stream.items + items, options
        if immediately or not stream.period_ns:
            stream.size = 1
        elif len(stream.frames) == 1:
            stream.size = self._size(frame, stream.period_ns, deadline_ns - now_ns, ring_frames)
            stream.due_ns = now_ns + (stream.size - 1) * stream.period_ns * 5 // 4
        if stream.items >= stream.size:
            ready.append(stream.release())
        return ready

    def period_ns(self, key: Hashable) -> int:
        """Returns the recent time between two frames of the stream *key*, or 0 if unknown."""
        return self._streams[key].period_ns if key in self._streams else 0

    def due(self, now_ns: int) -> list[list[Frame]]:
        """Returns the incomplete groups whose batching delay has expired."""
        return [s.release() for s in self._streams.values() if s.frames and s.due_ns <= now_ns]

    def drain(self) -> list[Frame]:
        remaining = [frame for stream in self._streams.values() for frame in stream.frames]
        self._streams.clear()
        return remaining

    @property
    def next_ns(self) -> int | None:
        """Returns when to call :meth:`due` next, or None if no frame is waiting."""
        return min((s.due_ns for s in self._streams.values() if s.frames), default=None)

    def _size(self, frame: Frame, period_ns: int, left_ns: int, ring_frames: int) -> int:
        size = partial(group_size, deadline_ns=left_ns, period_ns=period_ns)
        one_ns = self._cost_ns(frame, 1)
        if one_ns and self._cost_ns(frame, 4) <= 4 * one_ns * _BATCH_GAIN:
            return size(cost_ns=partial(self._cost_ns, frame), most=GROUP_MAX)
        wait_ns = min(int(left_ns * _OFFLOAD_WAIT), _OFFLOAD_WAIT_NS)
        max_frames = min(GROUP_MAX, ring_frames, 1 + wait_ns // period_ns)
        if max_frames <= 1 or not (one_ns := self._offload_cost_ns(frame)):
            return 1
        # A group that keeps a device for long would make the other cameras' frames late.
        max_frames = min(max_frames, max(1, wait_ns // (2 * one_ns)))
        return size(cost_ns=lambda items: items * one_ns, most=max_frames)

    def _stream(self, key: Hashable) -> _Stream[Frame]:
        stream = self._streams.get(key)
        if stream is None:
            if len(self._streams) >= _MAX_STREAMS:
                # Bounds the entries of removed cameras. Empty streams are recreated on demand.
                self._streams = {k: s for k, s in self._streams.items() if s.frames}
            stream = self._streams[key] = _Stream()
        return stream
