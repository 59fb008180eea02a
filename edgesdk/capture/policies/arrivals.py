"""Recognises video that was held up on its way, and restores its times. Pure.

When the network stalls or this process is paused, packets queue up and then arrive in a burst. The
first packet after such a gap looks the same as one from a camera that has merely paused. It is
therefore held until the following ones show which it is: in a burst, each packet is less late than
the one before.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Generic, TypeVar

from edgesdk.support.time_units import SECOND

__all__ = ["ArrivalCorrector", "PacketBatcher", "ReceivedPacket"]

T = TypeVar("T")

# A packet that is less overdue than this is left to the jitter filter of the ArrivalClock.
_GAP_NS = SECOND // 2
# A burst has ended once the lateness has not shrunk for this long, or is down to _CAUGHT_UP_NS.
_SETTLE_NS = SECOND // 2
_CAUGHT_UP_NS = SECOND // 20

# Some servers begin with a burst of the video since their last keyframe. It lasts while video
# arrives _START_BURST_SPEED times faster than real time, and the other two bound the wait for it.
_START_BURST_SPEED = 4
_START_SETTLE_NS = SECOND // 10
_START_MAX_NS = SECOND

# A larger step between the timestamps of packets that arrive together is ignored.
_MAX_BACKDATE_STEP_NS = SECOND
_RATE_WINDOW_NS = 10 * SECOND
_DEFAULT_STEP_NS = SECOND // 25

# A read that takes longer has waited for its packet.
_PROMPT_READ_NS = SECOND // 200
_MAX_BATCH_PACKETS = 32
# If two consecutive batches differ this little in lateness, that is the lateness without a backlog.
_STEADY_NS = SECOND // 200
# A packet is current if it is at most this much later than that.
_CURRENT_NS = SECOND // 20


@dataclass(slots=True, eq=False)
class ReceivedPacket(Generic[T]):
    """Holds one encoded frame. Times are nanoseconds.

    Attributes:
        size: The bytes of *data*.
        stamp_ns: Its decoding time by the camera's clock, or None.
        arrived_ns: When it arrived, or would have if nothing had held it up, on CLOCK_MONOTONIC.
        delay_ns: How long after that it is due, because it is buffered on purpose.
        follows_loss: Whether data was lost before it.
        is_skipped: Whether it must not be decoded, because the decoder is too far behind.
    """

    data: T
    size: int
    is_key: bool
    stamp_ns: int | None
    arrived_ns: int
    delay_ns: int = 0
    follows_loss: bool = False
    is_skipped: bool = False

    @property
    def due_ns(self) -> int:
        return self.arrived_ns + self.delay_ns


class _StampRate:
    """Measures how much real time a step of a camera's timestamps takes. Without usable
    timestamps, every frame counts as one equal step."""

    def __init__(self) -> None:
        self._last_stamp_ns: int | None = None
        self._step_ns = _DEFAULT_STEP_NS
        # Recent steps of the timestamps, each with the real time that it took, and their sums.
        self._samples: deque[tuple[int, int]] = deque()
        self._stamped_ns = 0
        self._elapsed_ns = 0

    def step_to(self, stamp_ns: int | None) -> int:
        """Returns the positive step from the previous timestamp."""
        previous_ns = self._last_stamp_ns
        self._last_stamp_ns = stamp_ns
        if stamp_ns is not None and previous_ns is not None and stamp_ns > previous_ns:
            self._step_ns = stamp_ns - previous_ns
        return self._step_ns

    def duration_of(self, step_ns: int) -> int:
        """Returns the real time that a step of the timestamps is expected to take."""
        return step_ns * self._elapsed_ns // self._stamped_ns if self._samples else step_ns

    def learn(self, step_ns: int, elapsed_ns: int) -> None:
        """Records that a step of the timestamps took *elapsed_ns* of real time."""
        if step_ns > _RATE_WINDOW_NS:  # the clock was set
            return
        self._samples.append((step_ns, elapsed_ns))
        self._stamped_ns += step_ns
        self._elapsed_ns += elapsed_ns

        while self._elapsed_ns - self._samples[0][1] >= _RATE_WINDOW_NS:
            oldest_step_ns, oldest_elapsed_ns = self._samples.popleft()
            self._stamped_ns -= oldest_step_ns
            self._elapsed_ns -= oldest_elapsed_ns


class ArrivalCorrector(Generic[T]):
    """Corrects ``arrived_ns`` of the packets of one connection, and keeps their order.

    It holds packets back at the start and after a gap. :attr:`settles_ns` is then the time at which
    :meth:`settle` must be called, unless another packet arrives.
    """

    def __init__(self) -> None:
        self.settles_ns: int | None = None
        self._rate = _StampRate()
        self._is_starting = True
        self._last_ns = 0  # the previous packet's time, as far as it is known
        self._held_packets: list[ReceivedPacket[T]] = []
        # For each held packet after a gap, its time if it belongs to a burst.
        self._expected_times_ns: list[int] = []
        self._lateness_ns = 0  # of the last packet that extended the wait
        # The timestamp step and the real length of the gap, unless a burst has followed it.
        self._gap: tuple[int, int] | None = None

    def add(self, packet: ReceivedPacket[T]) -> list[ReceivedPacket[T]]:
        """Takes a packet as it arrives, and returns those whose times are known now."""
        settled_packets = []
        if self.settles_ns is not None and packet.arrived_ns >= self.settles_ns:
            settled_packets = self.settle(packet.arrived_ns)

        step_ns = self._rate.step_to(packet.stamp_ns)
        if self._is_starting:
            self._hold_at_start(packet)
            return settled_packets
        return settled_packets + self._pass_or_hold(packet, step_ns)

    def settle(self, now_ns: int) -> list[ReceivedPacket[T]]:
        """Returns the held packets, because no burst continues. Their wait becomes their delay."""
        packets, self._held_packets = self._held_packets, []
        self._expected_times_ns = []
        self.settles_ns = None
        for packet in packets:
            packet.delay_ns = now_ns - packet.arrived_ns
        if packets:
            self._last_ns = packets[-1].arrived_ns

        if self._is_starting:
            self._is_starting = False
            _backdate(packets)
        if self._gap is not None:
            self._rate.learn(*self._gap)
            self._gap = None
        return packets

    def _hold_at_start(self, packet: ReceivedPacket[T]) -> None:
        self._held_packets.append(packet)
        first_packet = self._held_packets[0]
        stamped_ns = (packet.stamp_ns or 0) - (first_packet.stamp_ns or 0)
        elapsed_ns = packet.arrived_ns - first_packet.arrived_ns
        if packet is first_packet or stamped_ns > _START_BURST_SPEED * elapsed_ns:
            latest_ns = first_packet.arrived_ns + _START_MAX_NS
            self.settles_ns = min(packet.arrived_ns + _START_SETTLE_NS, latest_ns)

    def _pass_or_hold(self, packet: ReceivedPacket[T], step_ns: int) -> list[ReceivedPacket[T]]:
        """Takes a packet after the start, and returns those whose times are known now."""
        elapsed_ns = packet.arrived_ns - self._last_ns
        duration_ns = self._rate.duration_of(step_ns)
        lateness_ns = elapsed_ns - duration_ns
        follows_gap = self.settles_ns is not None
        if not follows_gap and lateness_ns <= _GAP_NS:
            self._rate.learn(step_ns, elapsed_ns)
            self._last_ns = packet.arrived_ns
            return [packet]

        self._last_ns = min(self._last_ns + duration_ns, packet.arrived_ns)
        self._held_packets.append(packet)
        self._expected_times_ns.append(self._last_ns)
        if not follows_gap:  # this packet ends the gap
            self._gap = step_ns, elapsed_ns
            self._extend_wait(packet, lateness_ns)
        elif lateness_ns <= _CAUGHT_UP_NS:  # a burst has caught up
            self.settles_ns = None
            return self._release_burst()
        elif lateness_ns < self._lateness_ns - duration_ns // 2:  # a burst is catching up
            self._extend_wait(packet, lateness_ns)
            return self._release_burst()
        return []

    def _extend_wait(self, packet: ReceivedPacket[T], lateness_ns: int) -> None:
        self._lateness_ns = lateness_ns
        self.settles_ns = packet.arrived_ns + _SETTLE_NS

    def _release_burst(self) -> list[ReceivedPacket[T]]:
        """Returns the held packets, with times that continue the stream before the gap.

        Counting back from the newer video would be wrong, because a camera whose buffer is full
        leaves frames out.
        """
        packets, self._held_packets = self._held_packets, []
        for packet, expected_ns in zip(packets, self._expected_times_ns, strict=True):
            packet.arrived_ns = expected_ns
        self._expected_times_ns = []
        self._gap = None
        return packets


class PacketBatcher(Generic[T]):
    """Lets a reader pause while packets collect in its socket, and restores their arrival times.

    After a pause, the batch ends with the first packet that had to be waited for, whose time is
    therefore true. The reader sets :attr:`read_start_ns` before each read.
    """

    def __init__(self) -> None:
        self.read_start_ns = 0
        self._batch: list[ReceivedPacket[T]] = []
        self._has_paused = False
        # Arrival minus timestamp: of the last batch's newest packet, and of a current one.
        self._lateness_ns = 0
        self._current_lateness_ns: int | None = None

    def add(self, packet: ReceivedPacket[T]) -> list[ReceivedPacket[T]]:
        """Takes a packet as it is read. Returns the batch if that completes it."""
        self._batch.append(packet)
        was_queued = packet.arrived_ns - self.read_start_ns <= _PROMPT_READ_NS
        if self._has_paused and was_queued and len(self._batch) < _MAX_BATCH_PACKETS:
            return []
        return self.flush()

    def flush(self) -> list[ReceivedPacket[T]]:
        """Returns the batch. The time that each packet has waited becomes its delay."""
        batch, self._batch = self._batch, []
        self._has_paused = False
        _backdate(batch)
        for packet in batch:
            packet.delay_ns += batch[-1].arrived_ns - packet.arrived_ns
        return batch

    def pause_after(self, newest: ReceivedPacket[T], pause_ns: int) -> int:
        """Returns how long the reader should pause: *pause_ns* if *newest* is current, or else 0.

        A read is also slow on a busy CPU, and a reader that paused then would fall further behind.
        """
        if not pause_ns or newest.stamp_ns is None:
            return 0

        lateness_ns = newest.arrived_ns - newest.stamp_ns
        if abs(lateness_ns - self._lateness_ns) <= _STEADY_NS:  # a backlog would have shrunk
            self._current_lateness_ns = lateness_ns
        self._lateness_ns = lateness_ns

        current_ns = self._current_lateness_ns
        self._has_paused = current_ns is not None and lateness_ns <= current_ns + _CURRENT_NS
        return pause_ns if self._has_paused else 0


def _backdate(packets: list[ReceivedPacket[T]]) -> None:
    """Spreads the arrival times of *packets* that came together, by counting back from the newest
    one with their timestamps."""
    for index in reversed(range(len(packets) - 1)):
        packet = packets[index]
        next_packet = packets[index + 1]
        step_ns = 0
        if packet.stamp_ns is not None and next_packet.stamp_ns is not None:
            step_ns = next_packet.stamp_ns - packet.stamp_ns
        if not 0 <= step_ns <= _MAX_BACKDATE_STEP_NS:
            step_ns = 0
        packet.arrived_ns = min(packet.arrived_ns, next_packet.arrived_ns - step_ns)
