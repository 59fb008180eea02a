"""Plays a video into a ring in real time, as firmware would, for the benchmarks of counts."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import av

from edgesdk.core.ring import FrameProperties, PixelFormat, RingWriter

START_S = 1.0  # for the node to finish loading, once it has opened the ring


@contextlib.contextmanager
def played_in_ring(video: Path, fps: float) -> Iterator[str]:
    """Yields the URI of a ring that gets the frames of *video* once it has a reader."""
    name = f"scenes-{os.getpid()}"
    with av.open(str(video)) as container:
        frames = [frame.to_ndarray(format="yuv420p") for frame in container.decode(video=0)]
    rows, width = frames[0].shape

    def play() -> None:
        while not writer.is_wanted():
            time.sleep(0.1)
        start_s = time.monotonic() + START_S
        for number, frame in enumerate(frames):
            capture_s = start_s + number / fps
            time.sleep(max(0.0, capture_s - time.monotonic()))
            layout = width, rows * 2 // 3, PixelFormat.I420, width
            writer.publish(
                frame, FrameProperties(*layout, round(capture_s * 1e9), 0, frame_rate=fps)
            )
        writer.end()

    with RingWriter(name, slot_bytes=frames[0].nbytes, slots=8) as writer:
        threading.Thread(target=play, daemon=True).start()
        yield f"ring:{name}?timeout=1h"
