"""Runs one batch of requests: preprocessing, inference and decoding.

Only the inference needs the device. A request can be preprocessed while it waits
(:func:`prepare`), and a batch can be decoded while the device runs the next one
(:class:`InferredBatch`).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any

from edgesdk.errors import Cancelled, EdgeError
from edgesdk.models.preprocess import InputImage, ResizedImage
from edgesdk.models.worker_codec import DecodedBatch
from edgesdk.runtime.execution.request import (
    Outcome,
    PreparedInputs,
    Request,
    Runnable,
    SerialBatch,
    Times,
    is_gone,
    may_run,
    runnable_of,
)
from edgesdk.support.log import ThrottledLogger

_throttled_log = ThrottledLogger(logging.getLogger(__name__))


def detach(requests: Sequence[Request], model: Runnable) -> None:
    """Replaces the images of *requests* by resized copies.

    That frees their ring slots and allows a retry. A client's tensor needs no copy.
    """
    requests = [request for request in requests if not _is_tensor(request)]
    resized = iter(model.shrink([image for request in requests for image in request.images]))
    for request in requests:
        request.images = list(islice(resized, len(request.images)))


def _is_tensor(request: Request) -> bool:
    return bool(request.images) and isinstance(request.images[0], InputImage)


def prepare(request: Request) -> None:
    """Does as much of a waiting request's preprocessing as is independent of its future batch."""
    model = runnable_of(request)
    started_ns = time.monotonic_ns()
    detach([request], model)

    fills_batch = len(request.images) == model.max_batch
    if fills_batch and may_run(model, [request]):  # encoding also takes samples for the device
        inputs, geometries = _encode_images(model, request.images, [request])
        elapsed_ns = time.monotonic_ns() - started_ns
        request.prepared = PreparedInputs(model, inputs, geometries, elapsed_ns)


@dataclass(slots=True)
class InferredBatch:
    """Holds the outputs of a batch that is not decoded yet. Times are monotonic nanoseconds.

    Attributes:
        image_counts: The number of images of each request.
        model: The instance that ran the batch, which may be on another device than the requests'.
        started_ns: When the batch started. It was preprocessed by *encoded_ns*, and inferred by
            *inferred_ns*.
        early_prepare_ns: The preprocessing time that was spent before *started_ns*.
    """

    requests: Sequence[Request]
    image_counts: Sequence[int]
    model: Runnable
    outputs: Any
    geometries: Sequence[Any]
    started_ns: int
    encoded_ns: int
    inferred_ns: int
    early_prepare_ns: int

    @property
    def device_ns(self) -> int:
        """Returns the time of the inference itself, as nearly as it is known."""
        if isinstance(self.outputs, DecodedBatch):
            return self.outputs.infer_ns
        return self.inferred_ns - self.encoded_ns

    def outcomes(self) -> list[Outcome]:
        """Decodes the outputs and returns one outcome per request; see :func:`run_batch`."""
        model = self.model
        decode_start_ns = time.monotonic_ns()
        try:
            values_by_options = {
                options: model.decode(self.outputs, self.geometries, options)
                for options in {request.options for request in self.requests}
            }
        except Exception as error:
            return _failure_outcomes(self.requests, model, error, self.started_ns)
        decode_ns = time.monotonic_ns() - decode_start_ns

        batch_ns = self._duration_ns(decode_ns)
        is_usual_instance = model is self.requests[0].model and not getattr(
            model, "is_interim", False
        )
        execution = None if is_usual_instance else model.execution()
        outcomes = []
        first_image = 0
        for request, image_count in zip(self.requests, self.image_counts, strict=True):
            values = values_by_options[request.options][first_image : first_image + image_count]
            first_image += image_count
            times = self._times_of(request, image_count, decode_start_ns, decode_ns)
            outcomes.append(
                Outcome(request, values, times=times, execution=execution, batch_ns=batch_ns)
            )
        return outcomes

    def _duration_ns(self, decode_ns: int) -> int:
        """Returns the time of the whole batch, without its wait to be decoded."""
        return self.inferred_ns - self.started_ns + decode_ns

    def _times_of(
        self, request: Request, image_count: int, decode_start_ns: int, decode_ns: int
    ) -> Times:
        """Returns the stage times of one *request*.

        In a serial batch, a request has only its share of them, and waits for the rest.
        """
        is_serial = isinstance(self.outputs, SerialBatch)
        if isinstance(self.outputs, DecodedBatch):
            is_serial = self.outputs.inferences > 1
        share = image_count / sum(self.image_counts) if is_serial else 1
        wait_for_others_ns = int((1 - share) * self._duration_ns(decode_ns))
        wait_for_device_ns = self.started_ns - request.submitted_ns - self.early_prepare_ns
        wait_for_decoding_ns = decode_start_ns - self.inferred_ns
        queue_ns = max(0, wait_for_device_ns + wait_for_decoding_ns) + wait_for_others_ns
        prepare_ns = self.encoded_ns - self.started_ns + self.early_prepare_ns
        if isinstance(self.outputs, DecodedBatch):
            worker_ns = self.outputs.encode_ns + self.device_ns + self.outputs.decode_ns
            queue_ns += int(share * max(0, self.inferred_ns - self.encoded_ns - worker_ns))
            prepare_ns += self.outputs.encode_ns
            decode_ns += self.outputs.decode_ns
        return Times(
            queue=queue_ns,
            prepare=int(share * prepare_ns),
            infer=int(share * self.device_ns),
            decode=int(share * decode_ns),
        )


def infer_batch(requests: Sequence[Request], model: Runnable) -> InferredBatch | list[Outcome]:
    """Runs *requests* as one batch on *model*, an instance of their model, without decoding.

    If that fails, it returns the final outcomes; see :func:`run_batch`.
    """
    started_ns = time.monotonic_ns()
    try:
        return _infer(requests, model, started_ns)
    except Exception as error:
        return _failure_outcomes(requests, model, error, started_ns)


def run_batch(requests: Sequence[Request], model: Runnable) -> list[Outcome]:
    """Runs *requests* as one batch on *model*, an instance of their model.

    If the batch fails, each request is retried alone, so that one bad frame does not fail the
    others.
    """
    result = infer_batch(requests, model)
    return result.outcomes() if isinstance(result, InferredBatch) else result


def _infer(requests: Sequence[Request], model: Runnable, started_ns: int) -> InferredBatch:
    image_counts = [len(request.images) for request in requests]
    inputs, geometries, early_prepare_ns = _encode(requests, model)
    encoded_ns = time.monotonic_ns()

    outputs = model.infer(inputs, max(request.submitted_ns for request in requests))
    inferred_ns = time.monotonic_ns()
    return InferredBatch(
        requests=requests,
        image_counts=image_counts,
        model=model,
        outputs=outputs,
        geometries=geometries,
        started_ns=started_ns,
        encoded_ns=encoded_ns,
        inferred_ns=inferred_ns,
        early_prepare_ns=early_prepare_ns,
    )


def _encode(requests: Sequence[Request], model: Runnable) -> tuple[Any, Sequence[Any], int]:
    """Returns the inputs and geometries of a batch, and the time spent on them before the call."""
    first_request = requests[0]
    prepared, first_request.prepared = first_request.prepared, None

    if len(requests) > 1:
        detach(requests, model)
        images = [image for request in requests for image in request.images]
        inputs, geometries = _encode_images(model, images, requests)
        return inputs, geometries, 0

    if prepared is not None and prepared.model is model:
        return prepared.inputs, prepared.geometries, prepared.elapsed_ns

    inputs, geometries = _encode_images(model, first_request.images, requests)
    if not isinstance(first_request.images[0], ResizedImage | InputImage):
        first_request.images = ()  # frees their slot in the ring
    return inputs, geometries, 0


def _encode_images(
    model: Runnable, images: Sequence[Any], requests: Sequence[Request]
) -> tuple[Any, Sequence[Any]]:
    is_exact = any(request.exact for request in requests)
    return model.encode(images, exact=is_exact, options={request.options for request in requests})


def _failure_outcomes(
    requests: Sequence[Request], model: Runnable, error: Exception, started_ns: int
) -> list[Outcome]:
    """Returns the outcomes of a failed batch, after retrying its requests singly if that helps."""
    if is_gone(error):
        return [Outcome(request, error=error) for request in requests]

    if len(requests) > 1:
        return list(chain.from_iterable(run_batch([request], model) for request in requests))

    request = requests[0]
    if isinstance(error, Cancelled):
        return [Outcome(request, dropped="shutdown")]
    if not isinstance(error, EdgeError):
        _throttled_log.warn("inference failed", error, started_ns)
    elapsed_ns = time.monotonic_ns() - started_ns
    times = Times(queue=started_ns - request.submitted_ns, infer=elapsed_ns)
    return [Outcome(request, error=error, times=times, batch_ns=elapsed_ns)]
