"""Loads a detector at smaller input sizes, for mosaics that fill only the top of its own.

On a CPU, a convolutional model costs in proportion to its input's area. But one with built-in
anchors or positions may accept another size and return wrong boxes, so each size is tested.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from edgesdk.core.sched import SchedulerFull
from edgesdk.errors import EdgeError
from edgesdk.graph.regions.merging import iou
from edgesdk.graph.regions.mosaic_images import BLANK
from edgesdk.inference.model_file import model_files
from edgesdk.models.memory import has_spare_memory
from edgesdk.models.validation.probe import golden_image
from edgesdk.runtime.execution.request import ImageRegion, LocalQueue, Shortcut, SparseImage
from edgesdk.runtime.models.loaded_model import ChangeIfLoaded, LoadedModel
from edgesdk.support.background import start_runtime_thread
from edgesdk.values import Detections

if TYPE_CHECKING:
    from edgesdk.runtime.executor_pool import ExecutorPool

log = logging.getLogger(__name__)

HEIGHT_SHARES = (0.4, 0.6)
"""The heights of the smaller inputs, as shares of the model's own. The width stays. The second
holds a whole frame of 16:9."""
_STRIDE = 32  # that of most detectors' coarsest grid
_MIN_HEIGHT = 96  # a patch with a person needs about that many rows
_MAX_MODEL_BYTES = 64 << 20  # each size holds a copy of the weights

# The test image has two patches of these heights, as shares of the smaller input's.
_FIGURE_SHARES = (0.9, 0.6)
_LOWEST_SCORE = 1e-4  # a model of other classes responds to the figures only faintly
_MIN_SHARE_OF_BEST = 0.5  # weaker detections are not compared
_COMPARED = 10
_SAME_BOX_IOU = 0.8
_SAME_SCORE_SHARE = 0.6


class SmallerInputLoads:
    """Loads each model's smaller inputs once, in the background. Thread-safe.

    *lock* also guards the table of loaded models. *stop* cancels the work.
    """

    def __init__(
        self,
        executor_pool: ExecutorPool,
        change_if_loaded: ChangeIfLoaded,
        lock: threading.Lock,
        stop: threading.Event,
    ) -> None:
        self._executor_pool = executor_pool
        self._change_if_loaded = change_if_loaded
        self._lock = lock
        self._stop = stop
        self._outcomes: dict[LoadedModel, Future[Sequence[LoadedModel]]] = {}

    def get(
        self, find_model: Callable[[], LoadedModel | None], delay_s: float
    ) -> Future[Sequence[LoadedModel]]:
        """Returns the smaller inputs of a model. The first call loads them after *delay_s*.

        *find_model* is called under the lock, so that an unloaded model is not remembered.
        """
        with self._lock:
            model = find_model()
            if model in self._outcomes:
                return self._outcomes[model]
            outcome: Future[Sequence[LoadedModel]] = Future()
            if model is None or model.load_resized is None:
                outcome.set_result(())
                return outcome
            self._outcomes[model] = outcome

        def work() -> None:
            try:
                self._stop.wait(delay_s)
                self._change_if_loaded(model, lambda: self._add_to(model))
            finally:
                outcome.set_result(model.smaller_inputs)

        start_runtime_thread(f"sizes-{model.name}", work)
        return outcome

    def remove(self, model: LoadedModel) -> None:
        self._outcomes.pop(model, None)

    @property
    def is_busy(self) -> bool:
        with self._lock:
            return not all(outcome.done() for outcome in self._outcomes.values())

    def _add_to(self, model: LoadedModel) -> None:
        model.smaller_inputs.extend(load_smaller_inputs(model, self._stop))
        with suppress(SchedulerFull):  # they are then not used
            for smaller in model.smaller_inputs:
                self._executor_pool.executor.add_model(smaller, is_listed=False)


def load_smaller_inputs(model: LoadedModel, cancel: threading.Event) -> list[LoadedModel]:
    """Returns *model* at each smaller input size that gives the same detections, smallest first."""
    if model.load_resized is None or model.others:  # those would be left idle
        return []
    width, own_height = model.codec.size
    heights = {_STRIDE * round(share * own_height / _STRIDE) for share in HEIGHT_SHARES}

    smaller_inputs: list[LoadedModel] = []
    # If the memory suffices for only one, the taller one serves more mosaics.
    for height in sorted((height for height in heights if height >= _MIN_HEIGHT), reverse=True):
        try:
            smaller_inputs.insert(0, _load_tested(model, height, cancel))
        except (EdgeError, OSError) as error:  # noqa: PERF203
            log.info("%s is not used at %dx%d: %s", model.name, width, height, error)
    return smaller_inputs


def _load_tested(model: LoadedModel, height: int, cancel: threading.Event) -> LoadedModel:
    """Raises EdgeError, with the reason, unless *model* works with an input of *height* rows."""
    assert model.load_resized is not None
    files = model_files(model.card.file_of(model.variant))
    file_bytes = sum(file.stat().st_size for file in files)
    if file_bytes > _MAX_MODEL_BYTES or not has_spare_memory(model.card):
        raise EdgeError("another copy of its weights would need too much memory")

    smaller = model.load_resized(height, cancel)
    try:
        image = _test_image(model.codec.size, height)
        expected = _detect(model, image, len(image), height)
        actual = _detect(smaller, image, height, height)
        if not len(expected):
            raise EdgeError("it detects nothing in the test image")
        if not (_confirms(actual, expected) and _confirms(expected, actual)):
            raise EdgeError("its detections differ from those at its own size")
    except BaseException:
        smaller.unload()
        raise
    return smaller


def _test_image(size: tuple[int, int], used_rows: int) -> NDArray[np.uint8]:
    """Returns a BGR mosaic of *size* whose first *used_rows* show drawn people."""
    width, height = size
    image = np.full((height, width, 3), BLANK, np.uint8)
    patch_width = width // len(_FIGURE_SHARES)
    for number, share in enumerate(_FIGURE_SHARES):
        rows = round(share * used_rows)
        figures = golden_image(min(rows, patch_width), rows)[..., ::-1]
        # At the bottom, where a wrong scale of the coordinates shows most.
        left = number * patch_width
        image[used_rows - rows : used_rows, left : left + figures.shape[1]] = figures
    return image


def _detect(model: LoadedModel, image: NDArray[np.uint8], rows: int, used_rows: int) -> Detections:
    """Runs *model* on the first *rows* of *image*. Returns its boxes within the *used_rows*."""
    inputs, geometries = model.encode([ImageRegion(image, "BGR", (0, 0, image.shape[1], rows))])
    (detections,) = model.codec.decode(
        model.infer(inputs), geometries, score=_LOWEST_SCORE, named=False
    )
    assert isinstance(detections, Detections)
    centres_y = detections.boxes[:, 1::2].mean(axis=1)
    return detections.select(centres_y < used_rows)


def _confirms(detections: Detections, reference: Detections) -> bool:
    """Returns whether *detections* have the best boxes of *reference*, with similar scores."""
    best_rows = np.argsort(-reference.scores, kind="stable")[:_COMPARED]
    best = reference.select(best_rows)
    best = best.select(best.scores >= _MIN_SHARE_OF_BEST * best.scores.max(initial=0))

    matches = iou(best.boxes[:, None], detections.boxes[None]) >= _SAME_BOX_IOU
    matches &= best.label_ids[:, None] == detections.label_ids
    matches &= _SAME_SCORE_SHARE * best.scores[:, None] <= detections.scores
    return bool(matches.any(axis=1).all())


def shortcut_for(
    image: SparseImage, smaller_inputs: Sequence[LoadedModel], queues: Sequence[LocalQueue]
) -> Shortcut | None:
    """Returns the smallest of *smaller_inputs* that holds *image*, with its entry of *queues*."""
    for model, queue in zip(smaller_inputs, queues, strict=False):
        width, rows = model.codec.size
        # The width differs if a cheaper model stands in for the one that the image was made for.
        if width == image.image.shape[1] and image.used_rows <= rows <= image.image.shape[0]:
            return Shortcut(image, model, rows, queue)
    return None
