"""Runs one batch of requests: preprocessing, inference and decoding.

Only the inference needs the device. A request can be preprocessed while it waits
(:func:`prepare`), and a batch can be decoded after its lane has moved on (:class:`InferredBatch`).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from edgesdk.errors import Cancelled, EdgeError
from edgesdk.models.preprocess import InputImage, ResizedImage
from edgesdk.runtime.execution.request import (
    Outcome,
    PreparedInputs,
    Request,
    Runnable,
    SerialBatch,
    Times,
    is_gone,
    runnable_of,
)
from edgesdk.support.log import ThrottledLogger

_seldom = ThrottledLogger(logging.getLogger(__name__))


def detach(request: Request, model: Runnable) -> None:
    """Replaces the images of *request* by resized copies, which frees their ring slot and allows a
    retry. A client's tensor needs no copy."""
    if not _is_tensor(request):
        request.images = model.shrink(request.images)


def _is_tensor(request: Request) -> bool:
    return bool(request.images) and isinstance(request.images[0], InputImage)


def prepare(request: Request) -> None:
    """Does as much of a waiting request's preprocessing as is independent of its future batch."""
    model, start_ns = runnable_of(request), time.monotonic_ns()
    detach(request, model)
    if len(request.images) == model.max_batch:
        inputs, geometries = model.encode(request.images, exact=request.exact)
        request.prepared = PreparedInputs(model, inputs, geometries, time.monotonic_ns() - start_ns)


@dataclass(slots=True)
class InferredBatch:
    """Holds the outputs of a batch that is not decoded yet. Times are monotonic nanoseconds.

    *counts* is the number of images of each request. *ahead_ns* is the preprocessing time spent
    before *started_ns*.
    """

    requests: Sequence[Request]
    counts: Sequence[int]
    model: Runnable
    outputs: Any
    geometries: Sequence[Any]
    started_ns: int
    encoded_ns: int
    inferred_ns: int
    ahead_ns: int

    def outcomes(self) -> list[Outcome]:
        """Decodes the outputs and returns one outcome per request; see :func:`run_batch`."""
        model, start_ns = self.model, time.monotonic_ns()
        try:
            decoded = {
                options: model.decode(self.outputs, self.geometries, options)
                for options in {request.options for request in self.requests}
            }
        except Exception as error:
            return _failure_outcomes(self.requests, model, error, self.started_ns)
        decode_ns = time.monotonic_ns() - start_ns
        elapsed_ns = self.inferred_ns - self.started_ns + decode_ns
        execution = None if model is self.requests[0].model else model.execution()
        serial = isinstance(self.outputs, SerialBatch)
        outcomes, first = [], 0
        for request, count in zip(self.requests, self.counts, strict=True):
            values = decoded[request.options][first : first + count]
            first += count
            share = count / sum(self.counts) if serial else 1
            waited = self.started_ns - request.submitted_ns + start_ns - self.inferred_ns
            times = Times(
                queue=max(0, waited - self.ahead_ns) + int((1 - share) * elapsed_ns),
                prepare=int(share * (self.encoded_ns - self.started_ns + self.ahead_ns)),
                infer=int(share * (self.inferred_ns - self.encoded_ns)),
                decode=int(share * decode_ns),
            )
            outcomes.append(
                Outcome(request, values, times=times, execution=execution, batch_ns=elapsed_ns)
            )
        return outcomes


def infer_batch(requests: Sequence[Request], model: Runnable) -> InferredBatch | list[Outcome]:
    """Runs *requests* as one batch on *model*, an instance of their model, without decoding.

    If that fails, it returns the final outcomes; see :func:`run_batch`.
    """
    started = time.monotonic_ns()
    try:
        return _infer(requests, model, started)
    except Exception as error:
        return _failure_outcomes(requests, model, error, started)


def run_batch(requests: Sequence[Request], model: Runnable) -> list[Outcome]:
    """Runs *requests* as one batch on *model*, an instance of their model.

    If the batch fails, each request is retried alone, so that one bad frame does not fail the
    others.
    """
    inferred = infer_batch(requests, model)
    return inferred.outcomes() if isinstance(inferred, InferredBatch) else inferred


def _infer(requests: Sequence[Request], model: Runnable, started: int) -> InferredBatch:
    counts = [len(request.images) for request in requests]
    first, ahead_ns = requests[0], 0
    prepared, first.prepared = first.prepared, None
    if len(requests) > 1:
        for request in requests:
            detach(request, model)
        inputs, geometries = model.encode(
            [p for request in requests for p in request.images],
            exact=any(request.exact for request in requests),
        )
    elif prepared is not None and prepared.model is model:
        _, inputs, geometries, ahead_ns = prepared
    else:
        inputs, geometries = model.encode(first.images, exact=first.exact)
        if not isinstance(first.images[0], ResizedImage | InputImage):
            first.images = ()  # frees their slot in the ring
    encoded = time.monotonic_ns()
    outputs = model.infer(inputs, max(request.submitted_ns for request in requests))
    inferred = time.monotonic_ns()
    return InferredBatch(
        requests, counts, model, outputs, geometries, started, encoded, inferred, ahead_ns
    )


def _failure_outcomes(
    requests: Sequence[Request], model: Runnable, error: Exception, started: int
) -> list[Outcome]:
    if is_gone(error):
        return [Outcome(request, error=error) for request in requests]
    if len(requests) > 1:
        return [outcome for request in requests for outcome in run_batch([request], model)]
    if isinstance(error, Cancelled):
        return [Outcome(requests[0], dropped="shutdown")]
    if not isinstance(error, EdgeError):
        _seldom.warn("inference failed", error, started)
    elapsed_ns = time.monotonic_ns() - started
    times = Times(queue=started - requests[0].submitted_ns, infer=elapsed_ns)
    return [Outcome(requests[0], error=error, times=times, batch_ns=elapsed_ns)]
