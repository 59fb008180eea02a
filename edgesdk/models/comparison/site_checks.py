"""Finishes a device's comparison with the CPU on the site's own frames, in the background.

A check collects a few of the model's inputs, which stay in memory. In each **round**, a child
process runs them on the CPU and exits, so that the node holds neither that runtime nor its model.
"""

from __future__ import annotations

import logging
import math
import pickle
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from edgesdk.errors import EdgeError
from edgesdk.inference import Session
from edgesdk.models.card import ModelCard
from edgesdk.models.codec import Codec
from edgesdk.models.comparison import samples
from edgesdk.models.comparison.samples import CpuObjects, Samples
from edgesdk.models.comparison.tally import ObjectTally
from edgesdk.models.memory import has_spare_memory
from edgesdk.models.preprocess import ResizedImage
from edgesdk.support.background import BackgroundLoop, Interval, loop_time
from edgesdk.support.child import Child, ChildFailure

log = logging.getLogger(__name__)

_SAMPLE_INTERVAL_S = 0.5
_SAMPLES_PER_ROUND = 8
_GATHER_S = 5.0  # a round starts this long after its first sample at the latest
# A round is followed by a pause of this many times its duration. Each round without a new object
# doubles the factor, so that an empty scene costs at most 0.5 % of a core.
_MIN_PAUSE_FACTOR = 3
_MAX_PAUSE_FACTOR = 200
_MIN_ROUND_S = 0.5
_MAX_PAUSE_S = 1800.0
_CHILD_TIMEOUT_S = 600.0
_DEVICE_PAUSE_S = 0.1

# An image is no new sample unless it differs from each recent one in this share of its pixels.
_REMEMBERED_IMAGES = 32
_THUMBNAIL_SIDE = 48
_CHANGED_LEVELS = 24
_CHANGED_SHARE = 0.002
_SKIP_CYCLE = 5

_Item = TypeVar("_Item")


class SiteCheck:
    """Compares *session*, which runs a variant of *card* with *codec*, with the CPU.

    Args:
        rounds: Runs its rounds.
        on_change: Receives each new tally, on the thread of the rounds.
        constant: Without a variant for the CPU, the digest of its output for all test images. The
            check then only waits for another output.
    """

    def __init__(
        self,
        rounds: SiteCheckRounds,
        card: ModelCard,
        codec: Codec,
        session: Session,
        tally: ObjectTally,
        on_change: Callable[[ObjectTally], None],
        constant: bytes | None = None,
    ) -> None:
        self.tally = tally
        self._rounds = rounds
        self._card = card
        self._codec = codec
        self._session = session
        self._on_change = on_change
        self._constant = constant

        self._lock = threading.Lock()
        self._images: list[ResizedImage] = []
        self._thumbnails: deque[NDArray[np.int16]] = deque(maxlen=_REMEMBERED_IMAGES)
        self._next_sample_s = 0.0
        self._repeats = 0
        self._inputs_to_skip = 0
        self._gathered_s = math.inf
        self._paused_until_s = 0.0
        self._pause_factor = _MIN_PAUSE_FACTOR

    @property
    def due_s(self) -> float:
        """Returns the loops' time of the next round; infinity while there is nothing to run."""
        return max(self._gathered_s, self._paused_until_s)

    def offer(self, image: Any) -> None:
        """Copies *image*, an input of ``Codec.encode``, if a sample is due. Any thread."""
        now_s = loop_time()
        if now_s < self._next_sample_s:
            return

        with self._lock:
            if now_s < self._next_sample_s:
                return
            if self._inputs_to_skip:
                self._inputs_to_skip -= 1
                return

            self._next_sample_s = now_s + _SAMPLE_INTERVAL_S
            (resized,) = self._codec.shrink([image])
            if not self._remember(resized.image):
                # Or a still camera could be first at every sample, in step with a busy one.
                self._repeats += 1
                self._inputs_to_skip = self._repeats % _SKIP_CYCLE
                return

            self._images.append(resized._replace(image=resized.image.copy()))
            self._gathered_s = min(self._gathered_s, now_s + _GATHER_S)
            if len(self._images) == _SAMPLES_PER_ROUND:
                self._next_sample_s = math.inf
                self._gathered_s = now_s
        self._rounds.schedule(self)

    def _remember(self, pixels: NDArray[np.uint8]) -> bool:
        """Returns False if a recent sample looks like *pixels*."""
        step = max(1, len(pixels) // _THUMBNAIL_SIDE)
        thumbnail = pixels[::step, ::step].astype(np.int16)
        for earlier in self._thumbnails:
            if np.mean(np.abs(thumbnail - earlier) > _CHANGED_LEVELS) < _CHANGED_SHARE:
                return False
        self._thumbnails.append(thumbnail)
        return True

    def run_round(self) -> None:
        """Compares the samples, on the thread of the rounds."""
        with self._lock:
            images = self._images
            self._images = []
            self._gathered_s = math.inf
            self._next_sample_s = math.inf

        started_s = loop_time()
        tally = self.tally
        try:
            tally = self._tallied(images)
        except (EdgeError, ChildFailure, OSError) as error:  # such as a device that was unplugged
            log.debug("%s was not compared with the CPU: %s", self._card.name, error)
            self._thumbnails.clear()

        if tally == self.tally:
            self._pause_factor = min(_MAX_PAUSE_FACTOR, 2 * self._pause_factor)
        else:
            self._pause_factor = _MIN_PAUSE_FACTOR
            self.tally = tally
            self._on_change(tally)

        duration_s = max(_MIN_ROUND_S, loop_time() - started_s)
        self._paused_until_s = loop_time() + min(_MAX_PAUSE_S, self._pause_factor * duration_s)
        if tally.verdict == "unchecked" and (self._constant is None or not tally.has_output):
            self._next_sample_s = 0.0

    def _tallied(self, images: list[ResizedImage]) -> ObjectTally:
        if self._constant is not None:
            for image in self._rounds.paced(images):
                if samples.output_digest(self._codec, self._session, image) != self._constant:
                    return replace(self.tally, has_output=True)
            return self.tally

        if not has_spare_memory(self._card):
            raise ChildFailure("there is too little free memory")
        batch = Samples.of(self._card, self._codec, images)
        on_cpu = self._rounds.objects_on_cpu(batch)
        return samples.tallied(
            self.tally, self._codec, self._session, batch, on_cpu, pace=self._rounds.paced
        )


class SiteCheckRounds:
    """Runs the rounds of a node's checks one at a time. Its thread starts with the first sample."""

    def __init__(self) -> None:
        self._checks: weakref.WeakSet[SiteCheck] = weakref.WeakSet()  # each ends with its model
        self._lock = threading.Lock()
        self._child: Child | None = None
        self._loop = BackgroundLoop("comparison with the CPU", self._step, self._interval_s)

    def schedule(self, check: SiteCheck) -> None:
        """Notes that *check* has a new sample. Any thread."""
        with self._lock:
            self._checks.add(check)
        self._loop.wake()
        self._loop.start()

    def stop(self) -> None:
        """Ends the current round, without waiting for an inference on the device."""
        with self._lock:
            self._loop.stop()
            if self._child is not None:
                self._child.kill()

    def objects_on_cpu(self, batch: Samples) -> CpuObjects:
        """Returns the CPU's objects in each image. Raises ChildFailure and OSError."""
        child = Child(f"{samples.__name__}:objects_in_child", priority="low")
        with self._lock:
            self._child = child
            if self._loop.is_stopped:
                child.kill()
        reply = child.call(pickle.dumps(batch), _CHILD_TIMEOUT_S)
        objects: CpuObjects = pickle.loads(reply)  # noqa: S301 (from its own child)
        return objects

    def paced(self, items: Sequence[_Item]) -> Iterator[_Item]:
        """Yields *items* with pauses, in which the device can run live frames."""
        for item in items:
            if self._loop.is_stopped:
                return
            yield item
            self._loop.sleep(_DEVICE_PAUSE_S)

    def _next_check(self) -> SiteCheck | None:
        with self._lock:
            return min(self._checks, key=lambda check: check.due_s, default=None)

    def _interval_s(self) -> Interval:
        check = self._next_check()
        if check is None or check.due_s == math.inf:
            return None
        return check.due_s - loop_time()

    def _step(self) -> None:
        check = self._next_check()
        if check is not None and check.due_s <= loop_time():
            check.run_round()
