"""Measures the cost per frame of the ring's Python API.

usage: python benchmarks/ring_calls.py

One process passes 64-byte frames, so that only the calls count. Times are in nanoseconds, the
minimum of 7 rounds. The references are one call of the C library through cffi, and put + get of
``queue.SimpleQueue``, which passes a reference within one process and does not survive a crash.
"""

from __future__ import annotations

import os
import queue
import time
from collections.abc import Callable

from edgesdk.core._native import lib
from edgesdk.core.ring import FrameProperties, PixelFormat, RingReader, RingWriter

CALLS = 20_000
BYTES = 64
BATCH = 8


def nanoseconds(function: Callable[[], object], calls: int = CALLS) -> float:
    best = float("inf")
    for _ in range(7):
        began = time.perf_counter_ns()
        for _ in range(calls):
            function()
        best = min(best, (time.perf_counter_ns() - began) / calls)
    return round(best, 1)


def main() -> None:
    properties = FrameProperties(
        width=8,
        height=8,
        format=PixelFormat.GRAY,
        stride=8,
        capture_mono_ns=1,
        capture_utc_ns=1,
    )
    held: queue.SimpleQueue[object] = queue.SimpleQueue()

    def put_get() -> None:
        held.put(properties)
        held.get()

    with (
        RingWriter(f"bench.calls.{os.getpid()}", slot_bytes=BYTES, slots=BATCH + 4) as writer,
        RingReader(writer.name) as reader,
    ):

        def push() -> None:
            writer.begin(BYTES)
            writer.commit(properties)

        def push_take() -> None:
            push()
            for frame in reader.take(1):
                frame.release()

        def push_batch_take() -> None:
            for _ in range(BATCH):
                push()
            for frame in reader.take(BATCH):
                frame.release()

        call = lib.edge_version
        found = {
            "one cffi call": nanoseconds(call),
            "queue.SimpleQueue put + get": nanoseconds(put_get),
            "push (begin + commit)": nanoseconds(push),
            "push + take + release": nanoseconds(push_take),
            f"the same, taken {BATCH} at a time": round(
                nanoseconds(push_batch_take, CALLS // BATCH) / BATCH, 1
            ),
        }
    for what, ns in found.items():
        print(f"{what:32}{ns:>10} ns")


if __name__ == "__main__":
    main()
