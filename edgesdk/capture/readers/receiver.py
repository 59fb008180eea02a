"""Receives a live stream on a thread of its own, so that video never queues up in a socket.

Arrival times are therefore true however slow the decoder is, and the decoder's lag is known.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Generic, TypeVar

from edgesdk.capture.policies.arrivals import ArrivalCorrector, PacketBatcher, ReceivedPacket
from edgesdk.capture.policies.shedding import LagPolicy
from edgesdk.core.limits import buffer_bytes
from edgesdk.support.time_units import SECOND

__all__ = ["Receiver"]

T = TypeVar("T")

# A minute of a 4 Mbit/s stream. Beyond it, the receiver waits.
_QUEUE_BYTES = buffer_bytes()
_ENTRY_BYTES = 1024  # overhead per packet
_CLOSE_SECONDS = 0.1
_TIMEOUT_STEPS = 10


class Receiver(Generic[T]):
    """Reads *packets* in the background, and yields all of them in order, each when it is due.

    Packets that a late decoder should leave out have ``is_skipped`` set. An exception of *packets*
    is raised after the last packet. For one consumer thread.

    Args:
        close_source: Closes the connection, once neither thread uses it.
        sleep: Waits for a packet's due time.
        has_true_times: Whether the packets' arrival times need no correction.
        timeout_s: Raise TimeoutError after waiting this long for a packet.
        batch_ns: Returns for how long packets may collect in the socket, which saves waking two
            threads for each. That wait counts as their ``delay_ns``.
    """

    def __init__(
        self,
        packets: Iterable[ReceivedPacket[T]],
        close_source: Callable[[], None],
        sleep: Callable[[float], None],
        *,
        has_true_times: bool = False,
        timeout_s: float | None = None,
        batch_ns: Callable[[], int] = lambda: 0,
    ) -> None:
        self._sleep = sleep
        self._timeout_s = timeout_s
        self._corrector: ArrivalCorrector[T] | None = None if has_true_times else ArrivalCorrector()
        self._lag_policy = LagPolicy()

        self._changed = threading.Condition()
        self._queue: deque[ReceivedPacket[T]] = deque()
        self._keyframes: deque[ReceivedPacket[T]] = deque()  # those in the queue
        self._queued_bytes = 0
        self._has_ended = False
        self._error: BaseException | None = None
        self._is_closed = False

        # These refer to the reader that owns this receiver. As arguments they end with the thread;
        # as attributes they would keep a closed reader's decoder until a garbage collection.
        arguments = packets, batch_ns, close_source
        self._thread = threading.Thread(
            target=self._run, args=arguments, name="receiver", daemon=True
        )
        self._thread.start()

    def __iter__(self) -> Iterator[ReceivedPacket[T]]:
        while (packet := self._take()) is not None:
            early_ns = packet.due_ns - time.monotonic_ns()
            if early_ns > 0:
                self._sleep(early_ns / SECOND)

            now_ns = time.monotonic_ns()
            has_newer_key = bool(self._keyframes) and self._keyframes[0].due_ns <= now_ns
            packet.is_skipped = self._lag_policy.skips(
                now_ns - packet.due_ns, is_key=packet.is_key, has_newer_key=has_newer_key
            )
            yield packet

        if self._error is not None:
            raise self._error

    def close(self) -> None:
        """Closes the source. If it is silent, that happens only when its read ends. Idempotent."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        self._thread.join(_CLOSE_SECONDS)

    def _take(self) -> ReceivedPacket[T] | None:
        """Returns the next packet, or None at the end."""
        with self._changed:
            while not self._queue:
                if self._has_ended:
                    return None
                self._wait_for_packets()

            packet = self._queue.popleft()
            if packet.is_key:
                self._keyframes.popleft()
            self._queued_bytes -= packet.size + _ENTRY_BYTES
            self._changed.notify_all()
        return packet

    def _wait_for_packets(self) -> None:
        if self._corrector is None or self._corrector.settles_ns is None:
            self._wait_within_timeout()
            return

        remaining_ns = self._corrector.settles_ns - time.monotonic_ns()
        if remaining_ns > 0:
            self._changed.wait(remaining_ns / SECOND)
        else:
            self._enqueue(self._corrector.settle(time.monotonic_ns()))

    def _wait_within_timeout(self) -> None:
        if self._timeout_s is None:
            self._changed.wait()
            return
        # In steps, so that a pause of this process uses up only one of them.
        for _ in range(_TIMEOUT_STEPS):
            if self._changed.wait_for(self._can_take, self._timeout_s / _TIMEOUT_STEPS):
                return
        raise TimeoutError

    def _can_take(self) -> bool:
        return bool(self._queue) or self._has_ended

    def _run(
        self,
        packets: Iterable[ReceivedPacket[T]],
        batch_ns: Callable[[], int],
        close_source: Callable[[], None],
    ) -> None:
        try:
            self._receive(packets, batch_ns)
        except BaseException as error:
            self._error = error

        with self._changed:
            if self._corrector is not None:
                self._enqueue(self._corrector.settle(time.monotonic_ns()))
            self._has_ended = True
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._is_closed)
            self._error = None  # its traceback refers to this receiver
            self._queue.clear()
            self._keyframes.clear()
        close_source()

    def _receive(self, packets: Iterable[ReceivedPacket[T]], batch_ns: Callable[[], int]) -> None:
        batcher: PacketBatcher[T] = PacketBatcher()
        try:
            for packet in packets:
                batch = batcher.add(packet)
                if batch:
                    if not self._hand_over(batch):
                        return
                    pause_ns = batcher.pause_after(batch[-1], batch_ns())
                    if pause_ns:
                        time.sleep(pause_ns / SECOND)
                batcher.read_start_ns = time.monotonic_ns()
        finally:
            self._hand_over(batcher.flush())

    def _hand_over(self, batch: list[ReceivedPacket[T]]) -> bool:
        """Queues *batch*, and waits for room. Returns False once the receiver is closed."""
        with self._changed:
            for packet in batch:
                self._queued_bytes += packet.size + _ENTRY_BYTES
                self._enqueue([packet] if self._corrector is None else self._corrector.add(packet))
            self._changed.notify_all()

            self._changed.wait_for(lambda: self._queued_bytes < _QUEUE_BYTES or self._is_closed)
            return not self._is_closed

    def _enqueue(self, packets: list[ReceivedPacket[T]]) -> None:
        self._queue.extend(packets)
        self._keyframes.extend(packet for packet in packets if packet.is_key)
