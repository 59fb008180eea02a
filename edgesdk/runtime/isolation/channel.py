"""Holds the agent's end of a channel to a worker, and the shared memory for its frames."""

from __future__ import annotations

import fcntl
import math
import mmap
import os
import socket
import struct
import weakref
from typing import Any

import numpy as np

from edgesdk.core.images import TensorFormat
from edgesdk.core.yuv import Plane, YuvImage
from edgesdk.graph.frames import FrameView
from edgesdk.support.files import memory_file

# From linux/fcntl.h; conda-forge's Python lacks them.
_F_ADD_SEALS = 1033
_F_SEAL_SHRINK = 2
_F_SEAL_GROW = 4

_PLANE_ALIGNMENT = 64  # bytes


class WorkerChannel:
    """Connects one thread to the worker, with a shared buffer for its frames."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self._seconds: float | None = None
        connection.setblocking(True)
        self._buffer: mmap.mmap | None = None
        self._contents: object = None  # the layout of each frame in the buffer, by token
        self._was_retained = False
        weakref.finalize(self, connection.close)

    def limit(self, seconds: float | None) -> None:
        """Limits each wait of the socket, which then raises BlockingIOError.

        Unlike ``settimeout``, this costs no system calls while the limit stays the same.
        """
        if seconds == self._seconds:
            return
        self._seconds = seconds
        microseconds = 0 if seconds is None else max(1, round(seconds * 1e6))  # 0 means no limit
        timeval = struct.pack("ll", *divmod(microseconds, 1_000_000))
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            self.socket.setsockopt(socket.SOL_SOCKET, option, timeval)

    def share(
        self, arguments: list[Any], frames: dict[int, tuple[Any, ...]], *, convert: bool
    ) -> int | None:
        """Writes the frames among *arguments* to the buffer.

        Each is replaced by None, and described in *frames*, by position, with the fields of a
        SharedFrame.

        *convert*: only this call reads the frame, and as BGR, so converting it into the buffer
        saves a copy. Returns the descriptor of a new buffer, which the caller sends and closes.
        """
        views = [
            (i, argument) for i, argument in enumerate(arguments) if isinstance(argument, FrameView)
        ]
        if not views:
            return None

        layouts: dict[int, tuple[tuple[int, tuple[int, ...]], ...]] = {}
        copies = []
        size = 0
        for position, view in views:
            source = view.source
            token = view.serial or -id(source)  # negative if the frame has no serial
            planes = [source]
            yuv = (0, 0)
            if isinstance(source, YuvImage) and (self._was_retained or not convert):
                planes = [source.luma, source.u, source.v]
                yuv = int(source.colour_space), int(source.colour_range)
            if token not in layouts:
                layouts[token] = ()
                for plane in planes:
                    layouts[token] += ((size, plane.shape),)
                    copies.append((size, plane))
                    block_count = math.ceil(math.prod(plane.shape) / _PLANE_ALIGNMENT)
                    size += block_count * _PLANE_ALIGNMENT
            arguments[position] = None
            frames[position] = token, layouts[token], yuv, view.colour, view.box

        descriptor = None
        if self._buffer is None or len(self._buffer) < size:
            descriptor = self._allocate(max(size, 1))
        # The previous operator may have had the same frame. An array's id does not prove that.
        has_unnumbered_frame = min(layouts) < 0
        if descriptor is not None or has_unnumbered_frame or self._contents != layouts:
            for offset, plane in copies:
                _write(plane, np.ndarray(plane.shape, np.uint8, self._buffer, offset))
            self._contents = layouts
        return descriptor

    def abandon_buffer(self) -> None:
        """Leaves the buffer to the application, which has retained a frame.

        A new buffer per frame is expensive, so from now on YUV frames are converted by the worker,
        into its own memory.
        """
        self._buffer = None
        self._was_retained = True

    def _allocate(self, size: int) -> int:
        descriptor = memory_file("edgesdk-frame")
        try:
            os.ftruncate(descriptor, size)
            # If the worker could shrink the buffer, the agent's next write would raise SIGBUS.
            fcntl.fcntl(descriptor, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW)
            self._buffer = mmap.mmap(descriptor, size)
        except OSError:
            os.close(descriptor)
            raise
        return descriptor


def _write(source: Plane | YuvImage, out: Plane) -> None:
    if isinstance(source, YuvImage):
        height, width = out.shape[:2]
        full_rectangle = 0, 0, width, height
        tensor_format = TensorFormat(width, height, "BGR")
        tensor_format.fill(out[None], [(source.planes(), full_rectangle, full_rectangle)])
    else:
        out[...] = source
