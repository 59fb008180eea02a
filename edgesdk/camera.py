"""Provides camera frames to OpenCV scripts and collects their results.

```python
import cv2, edgesdk.camera as camera

video = camera.open()                       # cv2.VideoCapture(...) also works
while True:
    ok, frame = video.read()
    if not ok:
        break
    edges = cv2.Canny(frame, 100, 200)
    camera.save(share=edges.mean() / 255, edges=edges)   # replaces print and cv2.imwrite
```

Run a script with ``edgesdk run SCRIPT.py --camera NAME=URI``. It runs in a sandbox, with one
process per camera. See ``docs/applications/programs-and-scripts.md``.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import sys
import threading
import time
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import UsageError
from edgesdk.support.child import receive_into
from edgesdk.values import JpegImage, plain

__all__ = ["FrameHeader", "ScriptAnswer", "Video", "open", "save"]

SOCKET = "EDGESDK_CAMERA"
"""The environment variable that holds the file descriptor of the socket to the node."""
KEEPS_OUTPUT = "EDGESDK_KEEPS_OUTPUT"
"""The environment variable that is not empty if the node keeps what the script prints."""
LENGTH = struct.Struct("<I")
# After release(), a script may save more, fail, or open its video again. Its frame's result waits
# for that, but must be sent before the node's 10 s are over.
_LAST_ANSWER_S = 8.0
_LATE_RELEASE_S = 1.5  # more for a script that was slow before its release()
_SHORT_SLEEP_S = 0.001  # keeps a loop of sleeps from using a whole core
_MAX_SLEEPS = 300  # enough for a countdown of five minutes
_SLEEP_FOR_THREADS_S = 2.0  # a script may sleep to let its other threads finish
_TIMER_NAME = "released video"


class FrameHeader(msgspec.Struct, frozen=True, array_like=True):
    """Precedes a frame's pixels, uint8 ``[height, width, 3]`` BGR. *utc* is seconds since 1970."""

    sequence: int
    utc: float
    fps: float
    width: int
    height: int


class ScriptAnswer(msgspec.Struct, frozen=True, array_like=True):
    """Holds the fields that a script saved since its last frame.

    *ended* is true if it reads no more frames.
    """

    ended: bool
    fields: dict[str, Any]


class Video:
    """Reads frames like ``cv2.VideoCapture``. Not thread-safe."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection: socket.socket | None = connection
        self._header: FrameHeader | None = None
        self._next: NDArray[np.uint8] | None = None
        self._is_grabbed = False  # whether grab() has handed out the prefetched frame
        self._fields: dict[str, Any] = {}
        self._received_s = time.monotonic()
        self._release_timer: threading.Timer | None = None  # while it is released
        self._sleeps = 0  # since the release
        self._finishing = threading.RLock()

    @property
    def time(self) -> float:
        """Returns the capture time of the last frame, in seconds since 1970."""
        return 0.0 if self._header is None else self._header.utc

    def read(self, image: object = None) -> tuple[bool, NDArray[np.uint8] | None]:
        """Waits for the next frame. Returns ``(False, None)`` at the end of the stream."""
        self._prefetch()
        frame, self._next = self._next, None
        return frame is not None, frame

    def grab(self) -> bool:
        """Waits for the next frame, which :meth:`retrieve` then returns."""
        if self._is_grabbed:
            self._next = None
        self._prefetch()
        self._is_grabbed = True
        return self._next is not None

    def retrieve(
        self, image: object = None, flag: int = 0
    ) -> tuple[bool, NDArray[np.uint8] | None]:
        """Returns the frame that :meth:`grab` waited for."""
        return self._next is not None, self._next

    def open(self, *ignored: object, **keywords: object) -> bool:
        """Goes on with the next frame after :meth:`release`, and exits the script if the stream has
        ended meanwhile. The camera is open from the start."""
        with self._finishing:
            timer, self._release_timer = self._release_timer, None
        if timer is not None:
            timer.cancel()
            if not self.grab():
                sys.exit(0)  # it would take the end of its job for a missing camera
            self._is_grabbed = False
        return self.isOpened()

    def isOpened(self) -> bool:
        return self._connection is not None and self._release_timer is None

    def getBackendName(self) -> str:
        return "edgesdk"

    def get(self, propId: int) -> float:
        """Returns the frame's width, height, rate, number or time for an OpenCV property id, and 0
        for other properties.
        """
        import cv2

        if self._header is None:
            self._prefetch()
        header = self._header
        if header is None:
            return 0.0
        properties = {
            cv2.CAP_PROP_FRAME_WIDTH: header.width,
            cv2.CAP_PROP_FRAME_HEIGHT: header.height,
            cv2.CAP_PROP_FPS: header.fps,
            cv2.CAP_PROP_POS_FRAMES: header.sequence,
            cv2.CAP_PROP_POS_MSEC: header.utc * 1000,
            cv2.CAP_PROP_FRAME_COUNT: 2**31 - 1,  # there is always a next one
        }
        return float(properties.get(propId, 0))

    def set(self, propId: int, value: float) -> bool:
        """Has no effect, because the camera is shared with other applications."""
        return False

    def release(self) -> None:
        """Stops reading frames until :meth:`open`. A script that has neither done that nor exited
        8 s after it got its last frame is ended, and starts anew for the next."""
        if self.isOpened():
            delay_s = min(max(self._left_s, _LATE_RELEASE_S), self._left_s + _LATE_RELEASE_S)
            timer = threading.Timer(delay_s, lambda: self._exit_if_released(timer))
            timer.daemon = True
            timer.name = _TIMER_NAME
            self._sleeps = 0
            self._release_timer = timer
            if self._header is not None:  # before its first frame, the node waits much longer
                timer.start()

    @property
    def _left_s(self) -> float:
        return self._received_s + _LAST_ANSWER_S - time.monotonic()

    def _exit_if_released(self, timer: threading.Timer | None) -> None:
        with self._finishing:
            if timer and timer is self._release_timer and self._connection is not None:
                print(
                    f"The video stays released for more than {_LAST_ANSWER_S:g} s, so the script "
                    "starts anew. To avoid that, keep the video open.",
                    flush=True,
                )
                self.finish()
                os._exit(0)

    def save(self, fields: dict[str, Any]) -> None:
        """Adds *fields* to the frame's result."""
        self._fields.update(fields)

    def finish(self) -> None:
        """Sends the last results to the node and closes the connection."""
        with self._finishing:
            if self._connection is not None:
                self._send_answer(ended=True)
                self._connection.close()
                self._connection = None

    def _prefetch(self) -> None:
        """Prefetches the next frame, unless the stream has ended."""
        if self._next is not None or self._connection is None or self._release_timer:
            return
        self._send_answer(ended=False)
        self._next = self._receive_frame()
        self._is_grabbed = False
        self._received_s = time.monotonic()
        if self._next is None:
            self._connection.close()
            self._connection = None

    def _receive_frame(self) -> NDArray[np.uint8] | None:
        """Receives a frame's header and pixels; None if the node has closed the connection."""
        try:
            (length,) = LENGTH.unpack(self._receive(LENGTH.size))
            self._header = msgspec.msgpack.decode(self._receive(length), type=FrameHeader)
            shape = self._header.height, self._header.width, 3
            pixels = self._receive(int(np.prod(shape)))
        except EOFError:
            return None
        return np.frombuffer(pixels, np.uint8).reshape(shape)

    def _send_answer(self, *, ended: bool) -> None:
        assert self._connection is not None
        data = msgspec.msgpack.encode(ScriptAnswer(ended, self._fields))
        self._fields = {}
        with contextlib.suppress(OSError):  # the node has exited, so there are no more frames
            self._connection.sendall(LENGTH.pack(len(data)) + data)

    def _receive(self, size: int) -> bytearray:
        assert self._connection is not None
        data = bytearray(size)
        receive_into(self._connection, memoryview(data))
        return data


_video: Video | None = None


def open(*ignored: object, **keywords: object) -> Video:
    """Returns the camera's video, which is open again if it was released. Arguments meant for
    ``cv2.VideoCapture`` are ignored.

    Raises UsageError if the script was not started by edgesdk.
    """
    video = _only_video()
    video.open()
    return video


def _only_video() -> Video:
    global _video
    if _video is None:
        number = os.environ.get(SOCKET, "")
        if not number.isdigit():
            raise UsageError(
                "a script that uses edgesdk.camera receives its frames from edgesdk: start it "
                "with edgesdk run SCRIPT.py --camera NAME=URI"
            )
        _video = Video(socket.socket(fileno=int(number)))
    return _video


def save(**fields: Any) -> None:
    """Adds fields to the result of the most recently read frame.

    Numbers, strings, and lists and dicts of them are stored unchanged. uint8 or bool arrays with
    two or more dimensions become images, and other arrays become lists. Any other type raises
    TypeError.
    """
    storable_fields = {name: _storable(name, value) for name, value in fields.items()}
    _only_video().save(storable_fields)


def is_saved(name: str) -> bool:
    """Returns whether the result of the most recently read frame has the field *name*."""
    return name in _only_video()._fields


def saved_bytes() -> int:
    """Returns the size of the result of the most recently read frame."""
    return len(msgspec.msgpack.encode(_only_video()._fields))


def shortened_sleep(seconds: float) -> float:
    """Returns how long a script's sleep of *seconds* should last.

    While its video is released, the frame's result waits for the script, and the node's frame rate
    paces its snapshots anyway. One that sleeps on and on waits for the clock. It is ended, so that
    it gets the next frame, unless the node keeps what it may still print.
    """
    video = _video
    is_main = threading.current_thread() is threading.main_thread()
    if video is None or video._release_timer is None or not is_main:
        return seconds
    video._sleeps += 1
    if video._sleeps > _MAX_SLEEPS and video._header and not os.environ.get(KEEPS_OUTPUT):
        video._exit_if_released(video._release_timer)

    threads = [thread for thread in threading.enumerate() if thread.name != _TIMER_NAME]
    return min(seconds, _SLEEP_FOR_THREADS_S if len(threads) > 1 else _SHORT_SLEEP_S)


def finish() -> None:
    """Sends the last results to the node, if the script has opened its camera."""
    if _video is not None:
        _video.finish()


def _storable(name: str, value: Any) -> Any:
    if name == "type":
        raise TypeError("save(type=...): this name is reserved; choose another one")
    if isinstance(value, np.ndarray) and value.ndim > 1 and value.dtype in (np.uint8, np.bool_):
        value = JpegImage.encode(value)
    value = plain(value)
    try:
        msgspec.msgpack.encode(value)
    except (TypeError, ValueError, OverflowError) as error:
        raise TypeError(f"save({name}=...): {error}") from None
    return value
