"""Runs a model's codec in its accelerator's worker, so that only bytes and results cross over.

The node resizes the images. The worker converts them to the model's input, and decodes the outputs
with the same :class:`~edgesdk.models.codec.Codec` that the node would use.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, TypeVar

from edgesdk.errors import EdgeError, InferFailed
from edgesdk.inference.backend import IOSpec, Session, Tensors
from edgesdk.inference.session import RenewableSession
from edgesdk.inference.worker import WorkerSession, Wrapper
from edgesdk.inference.worker_process import PackedError, packed_error, unpacked_error
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import Raw, Variant
from edgesdk.models.codec import Codec
from edgesdk.models.preprocess import ResizedImage

Options = tuple[tuple[str, Any], ...]
"""The keyword arguments of :meth:`Codec.decode`."""
_T = TypeVar("_T")
_Infer = Callable[[Tensors], tuple[Tensors, int]]


class ImageBatch(NamedTuple):
    """Holds *images* for consecutive batches of the ascending *sizes*. Their outputs are decoded
    once for each of *options*."""

    images: Sequence[ResizedImage]
    sizes: Sequence[int]
    options: Sequence[Options]


@dataclass(slots=True)
class DecodedBatch:
    """Holds the values of an :class:`ImageBatch` by options, and the worker's times.

    An *error* of the decoding is no fault of the device, so the inference does not raise it.
    """

    values: dict[Options, list[Any]]
    error: PackedError | None = None
    inferences: int = 0
    encode_ns: int = 0
    infer_ns: int = 0
    decode_ns: int = 0

    def values_for(self, options: Options) -> Sequence[Any]:
        """Returns one value per image. Raises as :meth:`Codec.decode` does."""
        if self.error is not None:
            raise unpacked_error(*self.error)
        return self.values[options]


def split_images(images: Sequence[_T], sizes: Sequence[int]) -> list[tuple[Sequence[_T], int]]:
    """Returns *images* in parts, each with the smallest of the batch *sizes* that holds it."""
    parts = []
    for first in range(0, len(images), sizes[-1]):
        part = images[first : first + sizes[-1]]
        parts.append((part, next(size for size in sizes if size >= len(part))))
    return parts


def codec_wrapper(
    session: Session, card: ModelCard, variant: Variant, spec: IOSpec
) -> Wrapper | None:
    """Describes the codec of a model in the worker of *session*, for :func:`run_in_worker`.

    Returns None if the session has no worker, or the node itself needs the model's tensors.
    """
    if card.document.backbone is not None or isinstance(card.decode, Raw):
        return None
    if isinstance(session, RenewableSession):
        return session.on_current_session(lambda inner: codec_wrapper(inner, card, variant, spec))
    if not isinstance(session, WorkerSession):
        return None
    return Wrapper(f"{__name__}:wrap", (card, variant, spec))


def install_codec(session: Session, wrapper: Wrapper) -> None:
    """Creates the codec in the worker now, instead of in the first batch. Raises BackendError."""
    if isinstance(session, RenewableSession):
        session.on_current_session(lambda inner: install_codec(inner, wrapper))
    elif isinstance(session, WorkerSession):
        session.install(wrapper)


def run_in_worker(session: Session, wrapper: Wrapper, batch: ImageBatch) -> DecodedBatch:
    """Encodes, infers and decodes *batch*. Raises as ``session.infer`` does."""
    if isinstance(session, RenewableSession):
        return session.on_current_session(lambda inner: run_in_worker(inner, wrapper, batch))
    assert isinstance(session, WorkerSession)
    sizes = [size for _, size in split_images(batch.images, batch.sizes)]
    decoded: DecodedBatch = session.infer_through(wrapper, batch, sizes)
    return decoded


# The following functions run in the worker.


def wrap(
    infer: _Infer, card: ModelCard, variant: Variant, spec: IOSpec
) -> Callable[[ImageBatch], DecodedBatch]:
    """Returns the function that runs the batches of one model."""
    return partial(_run, infer, Codec(card, variant, spec))


def _run(infer: _Infer, codec: Codec, batch: ImageBatch) -> DecodedBatch:
    decoded = DecodedBatch({options: [] for options in batch.options})
    for images, size in split_images(batch.images, batch.sizes):
        start_ns = time.monotonic_ns()
        inputs, geometries = codec.encode(images, size * codec.batch)
        decoded.encode_ns += time.monotonic_ns() - start_ns

        outputs, infer_ns = infer(inputs)
        decoded.inferences += 1
        decoded.infer_ns += infer_ns

        start_ns = time.monotonic_ns()
        try:
            for options, values in decoded.values.items():
                values += codec.decode(outputs, geometries, **dict(options))
        except EdgeError as raised:
            decoded.error = packed_error(raised)
        except Exception as raised:
            decoded.error = packed_error(InferFailed(f"{type(raised).__name__}: {raised}"))
        decoded.decode_ns += time.monotonic_ns() - start_ns
        if decoded.error is not None:
            break
        del inputs, outputs  # so that the next batch reuses their memory
    return decoded
