"""Keeps an application ready, and analyses single images with it."""

from __future__ import annotations

import atexit
import itertools
import os
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import UsageError
from edgesdk.graph import Application
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.node.loop.array_format import as_bgr
from edgesdk.node.loop.images import MAX_PIXELS
from edgesdk.node.loop.private_node import CAMERA, private_config, private_folder, sole_application
from edgesdk.node.loop.progress import ProgressLines
from edgesdk.node.loop.result import RunResult
from edgesdk.node.loop.tap import note_latest, result_of, shapes_of
from edgesdk.runtime import Node
from edgesdk.runtime.models.manager import no_progress
from edgesdk.runtime.pipeline.services import LOSSLESS_HELD
from edgesdk.support.child import OwnerProcess
from edgesdk.support.images.files import decode_image, read_image

if TYPE_CHECKING:
    from edgesdk.runtime.delivery.results import FrameResult

# It is never opened. Its kind makes the node wait for each result instead of dropping the frame.
_SOURCE = "pipe:/dev/null?fps=1"
_RECHECK_S = 0.5  # how soon a call notices that the node has stopped without its result


class Analyser:
    """Keeps *app* and its models loaded, and analyses one image per call. Thread-safe.

    Images are independent of each other: each is analysed as :func:`run` analyses a source of one
    frame, so ``sample()`` and ``gate()`` skip none. Only a custom operator that is a class keeps
    its state between them. Use it as a context manager, or call :meth:`close`.

    Args:
        app: An application, or its address (``"people.py:people"``).
        progress: Print the progress of downloads to standard error.

    Raises:
        EdgeError: The application is invalid, tracks objects, or has a model that cannot be loaded.

    Examples:
        >>> @edge.app(deadline="1s")
        ... def people_in_photos(camera: edge.Camera):
        ...     return camera.detect("detect, has class person")
        >>> with edge.Analyser(people_in_photos) as analyser:
        ...     result = analyser.analyse(np.zeros((480, 640, 3), np.uint8))
        >>> result.state, type(result["output"]).__name__
        ('ok', 'Detections')
    """

    def __init__(self, app: Application[Any] | str, *, progress: bool = True) -> None:
        application = sole_application(app, "Analyser")
        self._owner = OwnerProcess("this Analyser")
        self._frame_slots = threading.Semaphore(LOSSLESS_HELD)  # the scheduler's queue depth
        self._sequences = itertools.count(1)
        self._pending: dict[int, tuple[NDArray[np.uint8], Future[RunResult]]] = {}  # by sequence
        self._is_closed = False

        with ExitStack() as resources:
            config = private_config(private_folder(resources))
            self._node = Node([application], {CAMERA: _SOURCE}, config=config)
            self._node.pipeline_manager.opens_cameras = False
            self._node.observe(self._on_frame_done, every_frame=True)
            self._node.start(ProgressLines() if progress else no_progress)
            resources.callback(self._node.stop)
            _refuse_tracking(self._node)
            self._resources = resources.pop_all()
        atexit.register(self.close)

    def analyse(self, image: NDArray[Any] | bytes | str | os.PathLike[str]) -> RunResult:
        """Returns the result for *image*, whatever the application's deadline.

        Args:
            image: A uint8 array, BGR or grey; the path of an image file; or such a file's bytes.

        Raises:
            CaptureError: The file cannot be read or decoded, or has more than 64 megapixels.
            UsageError: The array is no image, or the analyser is closed or was inherited by
                ``fork``. If a model or an operator fails, reading the result's outputs raises.
        """
        self._owner.require()
        pixels = _own_pixels(image)

        future: Future[RunResult] = Future()
        with self._frame_slots:
            self._check_running()
            self._node.dispatcher.post([partial(self._begin, pixels, future)])
            while not wait([future], _RECHECK_S).done:
                self._check_running()

        result = future.result()
        if result.state == "dropped":  # by a shutdown
            self._check_running()
        if isinstance(image, str | os.PathLike):
            result.path = Path(image)
        return result

    def close(self) -> None:
        """Unloads the models. Calls that are under way may raise UsageError. Idempotent."""
        self._is_closed = True
        atexit.unregister(self.close)
        if self._owner.is_current:
            self._resources.close()

    def __enter__(self) -> Analyser:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _check_running(self) -> None:
        self._node.check()
        if self._is_closed:
            raise UsageError("this Analyser is closed; create a new one")

    def _begin(self, pixels: NDArray[np.uint8], future: Future[RunResult]) -> None:
        """Starts the analysis of one image. Runs on the dispatcher."""
        now_ns = time.monotonic_ns()
        height, width = pixels.shape[:2]
        sequence = next(self._sequences)
        info = FrameInfo(sequence, 1, now_ns, time.time_ns(), width, height, origin_ns=now_ns)
        read_only = pixels.view()
        read_only.flags.writeable = False

        self._pending[sequence] = pixels, future
        try:
            pipeline = self._node.pipeline_manager.unopened[CAMERA].fresh_copy()
            pipeline.keep_pixels = True  # or the observer is not called
            pipeline.frame(info, FrameView(read_only), now_ns)
        except Exception as error:
            self._pending.pop(sequence, None)
            future.set_exception(error)

    def _on_frame_done(
        self, camera: str, info: FrameInfo, view: FrameView, results: Sequence[FrameResult]
    ) -> None:
        pixels, future = self._pending.pop(info.sequence)
        result = result_of(info, pixels, results)
        result._latest = note_latest({}, results)
        result._shapes = shapes_of(self._node, camera)
        future.set_result(result)


def _refuse_tracking(node: Node) -> None:
    """A tracker reports an object only after several frames, so its results would be empty."""
    assert node.plan is not None
    for operator in node.plan.operators:
        if operator.kind == "track" and operator.custom is None:
            raise UsageError(
                f"Analyser: track() at {operator.location} needs consecutive frames. Return the "
                "detections instead, or pass an iterable of frames to edge.run"
            )


def _own_pixels(image: object) -> NDArray[np.uint8]:
    """Returns *image* as a BGR array that the caller cannot change."""
    if isinstance(image, str | os.PathLike):
        return read_image(Path(image).expanduser(), MAX_PIXELS)
    if isinstance(image, bytes | bytearray | memoryview):
        return decode_image(bytes(image), MAX_PIXELS)
    return np.array(as_bgr(image, "the image"), order="C")
