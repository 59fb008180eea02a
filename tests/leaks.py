"""Repeats a life cycle without the garbage collector, and fails if scarce resources remain.

A reference cycle that holds a decoder is freed only by a full collection. A node that allocates
few Python objects may not have one for hours.
"""

from __future__ import annotations

import gc
import os
import socket
import sqlite3
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

import av
import av.filter
import numpy as np

from edgesdk.core.ring import Frame, RingReader, RingWriter
from tests.waiting import PATIENCE

REPEATS = 3
LARGE_BYTES = 1 << 14

_SCARCE_CLASSES = {
    av.Packet: "packet",
    av.VideoFrame: "frame",
    av.CodecContext: "codec",
    av.container.Container: "container",
    av.filter.Graph: "filter graph",
    Frame: "ring frame",
    RingReader: "ring",
    RingWriter: "ring",
    sqlite3.Connection: "database",
}
# By name, because these runtimes are optional and slow to import.
_SCARCE_NAMES = {
    "InferenceSession": "session",
    "CompiledModel": "session",
    "InferRequest": "session",
    "DuckDBPyConnection": "database",
}


def _kind_of(value: object) -> str | None:
    kind = type(value)
    if kind is np.ndarray or kind is bytes or kind is bytearray:
        size = value.nbytes if kind is np.ndarray else len(value)
        return "buffer" if size >= LARGE_BYTES else None
    if issubclass(kind, socket.socket):
        return "socket" if value.fileno() >= 0 else None
    for base in kind.__mro__:
        if name := _SCARCE_CLASSES.get(base) or _SCARCE_NAMES.get(base.__name__):
            return name
    return None


def _scarce(objects: list[object]) -> Counter[str]:
    """Counts the scarce ones among *objects*, and among the untracked objects that they hold."""
    untracked = {id(one): one for one in gc.get_referents(*objects) if not gc.is_tracked(one)}
    counts = Counter(map(_kind_of, [*objects, *untracked.values()]))
    del counts[None]
    return counts


def _census() -> Counter[str]:
    counts = _scarce(gc.get_objects())
    counts["thread"] = threading.active_count()
    counts["descriptor"] = len(os.listdir("/proc/self/fd"))
    return counts


@contextmanager
def _garbage() -> Iterator[list[object]]:
    """Yields the objects that only the garbage collector can free."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.collect()
        yield gc.garbage
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


def _class_names(objects: list[object]) -> list[str]:
    """Names the project's classes and functions among *objects*, to help find the cycle."""
    names = set()
    for value in objects:
        if code := getattr(value, "f_code", None) or getattr(value, "gi_code", None):
            names.add(f"{code.co_name}()")
        elif str(type(value).__module__).startswith("edgesdk"):
            names.add(type(value).__name__)
    return sorted(names)


def assert_leaves_nothing(life_cycle: Callable[[], object], varying: Collection[str] = ()) -> None:
    """Fails if repeating *life_cycle* accumulates frames, packets, decoders, sessions, threads or
    descriptors, or leaves any to the garbage collector. Its first call may keep what it likes.

    *varying* has the kinds of which a buffer that stays in use holds more or fewer over time.
    """
    life_cycle()
    gc.collect()
    gc.disable()
    try:
        before = _census()
        for _ in range(REPEATS):
            life_cycle()

        # What is in use comes and goes, but a leak adds at least one object each time.
        deadline_s = time.monotonic() + PATIENCE
        while True:
            growth = {kind: n for kind, n in (_census() - before).items() if kind not in varying}
            with _garbage() as garbage:
                abandoned = _scarce(garbage)
                assert not abandoned, f"{abandoned} in a cycle of {_class_names(garbage)}"
            if max(growth.values(), default=0) < REPEATS:
                return
            assert time.monotonic() < deadline_s, f"{growth} remain after {REPEATS} repetitions"
            time.sleep(0.2)
    finally:
        gc.enable()
