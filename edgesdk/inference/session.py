"""Validates a session's inputs and outputs around each runtime call, for every backend.

:class:`CheckedSession` handles input checks, queueing, counters and unloading. :func:`rows_agree`
tests whether a model can be batched.
"""

from __future__ import annotations

import queue
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import EdgeError, InferFailed, InputMismatch, OutOfMemory, UsageError
from edgesdk.inference.backend import (
    IOSpec,
    Session,
    Stats,
    Tensors,
    TensorSpec,
    Ticket,
    batched,
    zeros,
)

Run = Callable[[Tensors], Tensors]
Same = Callable[[NDArray[Any], NDArray[Any]], bool]
_T = TypeVar("_T")
_MAX_CACHED_SHAPES = 64


class CheckedSession(ABC):
    """A session base class that validates inputs, limits concurrency to *parallel*, counts
    inferences and unloads once.

    A backend implements ``_run`` and ``_release``. Submitted inferences run on one thread, started
    by the first ``submit``. A backend that can overlap them overrides ``submit``.
    """

    max_inflight = 2

    def __init__(self, spec: IOSpec, parallel: int = 1) -> None:
        self._spec = spec
        self._checker = InputChecker(spec)
        self._parallel = parallel
        # A semaphore that runs no Python code: it holds one token per inference that may start.
        self._run_tokens: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._return_tokens(parallel)
        self._unloaded = False
        self._stats = Stats(0, 0, 0, 0)
        self._stats_lock = threading.Lock()
        self._tickets = 0
        self._pending: queue.Queue[tuple[Ticket, Tensors, int] | None] = queue.Queue()
        self._slots = threading.Semaphore(self.max_inflight)
        self._thread: threading.Thread | None = None
        self._submit_lock = threading.Lock()

    @abstractmethod
    def _run(self, inputs: Tensors, batch: int) -> Tensors:
        """Runs one inference on validated inputs (C-contiguous, canonical names) and returns new
        arrays.

        Up to ``parallel`` threads call it at once. Exceptions other than EdgeError become
        InferFailed.
        """

    @abstractmethod
    def _release(self) -> None:
        """Releases all runtime resources; called once."""

    def describe(self) -> IOSpec:
        return self._spec

    def infer(self, inputs: Mapping[str, NDArray[Any]]) -> Tensors:
        checked, batch = self._checker.check(inputs)
        return self._counted_run(checked, batch)

    def warm(self, batches: Sequence[int] = (), rounds: int = 3) -> dict[int, int]:
        costs = {}
        for batch in batches or self._spec.batches:
            inputs = zeros(self._spec, batch)
            durations = []
            for _ in range(rounds):
                start = time.perf_counter_ns()
                self.infer(inputs)
                durations.append(time.perf_counter_ns() - start)
            costs[batch] = min(durations)
        return costs

    def submit(
        self, inputs: Mapping[str, NDArray[Any]], done: Callable[[Ticket], None] | None = None
    ) -> Ticket:
        checked, batch = self._checker.check(inputs)
        copies = {name: array.copy() for name, array in checked.items()}
        self._slots.acquire()
        with self._submit_lock:
            if self._unloaded:
                self._slots.release()
                raise self._unloaded_error()
            ticket = Ticket(self._tickets)
            self._tickets += 1
            ticket.notify(done)
            self._pending.put((ticket, copies, batch))
            if self._thread is None:
                self._thread = threading.Thread(
                    target=self._serve, name=f"infer-{self._spec.backend}", daemon=True
                )
                self._thread.start()
        return ticket

    def stats(self) -> Stats:
        return self._stats

    def unload(self) -> None:
        with self._submit_lock:
            if self._unloaded:
                return
            self._unloaded = True
            self._end_queue()
            thread = self._thread
        if thread is not None and thread is not threading.current_thread():
            thread.join()
        for _ in range(self._parallel):  # waits for running inferences
            self._run_tokens.get()
        self._release()
        self._return_tokens(self._parallel)

    def _return_tokens(self, count: int) -> None:
        for _ in range(count):
            self._run_tokens.put(None)

    def _end_queue(self) -> None:
        """Stops the session's thread after the submitted inferences."""
        self._pending.put(None)

    def _serve(self) -> None:
        while (item := self._pending.get()) is not None:
            ticket, inputs, batch = item
            try:
                if ticket.start():
                    try:
                        outputs = self._counted_run(inputs, batch, submitted=True)
                    except EdgeError as error:
                        ticket.fail(error)
                    else:
                        ticket.finish(outputs)
            finally:
                self._slots.release()

    def _counted_run(self, inputs: Tensors, batch: int, submitted: bool = False) -> Tensors:
        return self._counted(lambda: self._run(inputs, batch), batch, submitted)

    def _counted(self, run: Callable[[], _T], batch: int, submitted: bool = False) -> _T:
        self._run_tokens.get()
        try:
            if self._unloaded and not submitted:
                raise self._unloaded_error()
            start = time.perf_counter_ns()
            try:
                outputs = run()
            except EdgeError:
                self._count()
                raise
            except Exception as error:
                self._count()
                kind = OutOfMemory if isinstance(error, MemoryError) else InferFailed
                raise kind(
                    f"{self._spec.backend} failed on {self._spec.executed_on}: {error}",
                    backend=self._spec.backend,
                    device=self._spec.device,
                    detail=str(error),
                ) from error
            self._count(batch, time.perf_counter_ns() - start)
            return outputs
        finally:
            self._run_tokens.put(None)

    def _count(self, batch: int = 0, busy_ns: int = 0) -> None:
        """Counts an inference of *batch* rows. A failed inference has 0 rows."""
        with self._stats_lock:
            previous = self._stats
            self._stats = Stats(
                previous.inferences + (1 if batch > 0 else 0),
                previous.items + batch,
                previous.failures + (1 if batch == 0 else 0),
                previous.busy_ns + busy_ns,
            )

    def _unloaded_error(self) -> UsageError:
        return UsageError(f"this {self._spec.backend} session was unloaded; load the model again")


class RenewableSession:
    """Wraps a session that can be replaced while in use, as after its device recovers. Thread-safe.

    *load* returns a new session of the same model.
    """

    def __init__(self, session: Session, load: Callable[[], Session]) -> None:
        self._session = session
        self._load = load
        self.describe = session.describe
        self.stats = session.stats

    def renew(self) -> None:
        """Replaces the session. If loading raises an exception, the old session remains."""
        self._switch(self._load())

    def adopt(self, other: RenewableSession) -> None:
        """Continues with the session of *other*, which must accept all that this one does."""
        self._load = other._load
        self._switch(other._session)

    def _switch(self, new: Session) -> None:
        old, self._session = self._session, new
        self.describe = new.describe
        self.stats = new.stats
        # Unloading may hang, as the device did.
        threading.Thread(target=old.unload, name="unload", daemon=True).start()

    def infer(self, inputs: Mapping[str, NDArray[Any]]) -> Tensors:
        return self.on_current_session(lambda session: session.infer(inputs))

    def submit(
        self, inputs: Mapping[str, NDArray[Any]], done: Callable[[Ticket], None] | None = None
    ) -> Ticket:
        return self.on_current_session(lambda session: session.submit(inputs, done))

    def warm(self, batches: Sequence[int] = (), rounds: int = 3) -> dict[int, int]:
        return self._session.warm(batches, rounds)

    def unload(self) -> None:
        self._session.unload()

    def on_current_session(self, call: Callable[[Session], _T]) -> _T:
        """Returns the result of *call* for the session that it wraps now."""
        while True:
            session = self._session
            try:
                return call(session)
            except UsageError:
                if session is self._session:
                    raise
                # It was replaced and unloaded while the call waited for its turn.


class InputChecker:
    """Checks the inputs of one session. Thread-safe."""

    def __init__(self, spec: IOSpec) -> None:
        self._spec = spec
        self._dtypes = {tensor.name: np.dtype(tensor.dtype) for tensor in spec.inputs}
        self._batches: dict[tuple[str, tuple[int, ...]], int] = {}  # of shapes that have passed

        self._inputs_by_name = {tensor.name: tensor for tensor in spec.inputs}
        for tensor in spec.inputs:
            for alias in tensor.aliases:
                self._inputs_by_name.setdefault(alias, tensor)

    def check(self, inputs: Mapping[str, NDArray[Any]]) -> tuple[Tensors, int]:
        """Returns the inputs by canonical name, C-contiguous, and their batch size.

        Raises InputMismatch, naming the input and its actual and expected values.
        """
        arrays: Tensors = {}
        batch = 0
        for name, array in inputs.items():
            spec = self._inputs_by_name.get(name)
            if spec is None:
                raise self._error(f"no input is named {name!r}; the model has {self._listing()}")
            if not isinstance(array, np.ndarray):
                raise self._error(
                    f"input {name!r} is a {type(array).__name__}; expected a numpy array"
                )
            if array.dtype != self._dtypes[spec.name]:
                raise self._error(f"input {name!r} is {array.dtype}; the model takes {spec.dtype}")

            count = self._batches.get((name, array.shape)) or self._batch(spec, array.shape)
            if len(self._batches) < _MAX_CACHED_SHAPES:
                self._batches[name, array.shape] = count
            if batch and count != batch:
                raise self._error(f"input {name!r} is a batch of {count}, another of {batch}")
            batch = count
            arrays[spec.name] = np.asarray(array, order="C")  # ascontiguousarray has no scalars

        for spec in self._spec.inputs:
            if spec.name not in arrays:
                raise self._error(
                    f"input {spec.name!r} is missing; the model has {self._listing()}"
                )
        return arrays, batch or 1  # a model without inputs

    def _batch(self, spec: TensorSpec, shape: tuple[int, ...]) -> int:
        """Returns the batch size of an input of *shape*. Raises InputMismatch."""
        expected = spec.shape
        fits = len(shape) == len(expected) and all(
            expected_size is None or expected_size == size
            for expected_size, size in zip(expected[1:], shape[1:], strict=True)
        )
        if fits and (not expected or expected[0] is None):
            return 1

        rows_per_item = (expected[0] or 0) if fits else 0
        if rows_per_item > 0 and shape[0] % rows_per_item == 0:
            count = shape[0] // rows_per_item
            if count in self._spec.batches:
                return count
            raise self._error(
                f"input {spec.name!r} is a batch of {count}; this session supports batches of "
                f"{_alternatives(self._spec.batches)}"
            )
        raise self._error(
            f"input {spec.name!r} has shape {list(shape)}; the model takes {_shape_text(expected)}"
        )

    def _listing(self) -> str:
        return ", ".join(
            f"{tensor.name!r} {tensor.dtype} {_shape_text(tensor.shape)}"
            for tensor in self._spec.inputs
        )

    def _error(self, message: str) -> InputMismatch:
        return InputMismatch(message, backend=self._spec.backend, device=self._spec.device)


def _alternatives(numbers: tuple[int, ...]) -> str:
    return " or ".join(map(str, numbers))


def _shape_text(shape: Sequence[int | None]) -> str:
    return str(["any" if size is None else size for size in shape])


def samples(inputs: tuple[TensorSpec, ...], count: int, seed: int = 20261121) -> list[Tensors]:
    """Generates *count* different inputs at batch size 1: smooth blobs over noise, in the range of
    the dtype.
    """
    rng = np.random.default_rng(seed)
    generated: list[Tensors] = []
    for _ in range(count):
        sample: Tensors = {}
        for spec in inputs:
            shape = tuple(size or 1 for size in spec.shape)
            dtype = np.dtype(spec.dtype)
            noise = rng.random(shape, np.float32)
            # Each sample gets a different gradient, because a network responds alike to all pure
            # noise.
            ramp = np.linspace(rng.random(), rng.random(), max(noise.size, 1), dtype=np.float32)
            mixed = 0.5 * noise + 0.5 * ramp.reshape(shape)
            if dtype.kind == "f":
                values: NDArray[Any] = 2 * mixed - 1
            elif dtype.kind in "iu":
                low, high = (0, 255) if dtype.kind == "u" else (-128, 127)
                values = low + mixed * (high - low)
            else:
                values = mixed > 0.5
            sample[spec.name] = np.asarray(values, dtype=dtype)
        generated.append(sample)
    return generated


def rows_agree(
    inputs: tuple[TensorSpec, ...], single: Run, together: Run, batch: int, same: Same | None = None
) -> bool:
    """Returns whether *together* produces the same result for each row of a batch as *single* does
    for that row alone.

    A runtime may accept a batch and still mix its rows: a Reshape with -1 absorbs axis 0, or a
    post-processing operator reads only row 0. Every batch size is therefore tested before use.
    *same* compares two outputs, by default with :func:`close`.
    """
    same = same or close
    if any(not spec.shape or spec.shape[0] is None for spec in inputs):
        return False

    singles = samples(inputs, batch)
    try:
        expected = [single(sample) for sample in singles]
        stacked = {
            spec.name: np.concatenate([sample[spec.name] for sample in singles]) for spec in inputs
        }
        batch_outputs = together(stacked)
    except EdgeError:
        return False

    for name, first in expected[0].items():
        array = batch_outputs[name]
        if first.ndim == 0 or array.shape != batched(first.shape, batch):
            return False
        rows_per_item = first.shape[0]
        for row, single_outputs in enumerate(expected):
            start = row * rows_per_item
            if not same(array[start : start + rows_per_item], single_outputs[name]):
                return False
    return True


def close(a: NDArray[Any], b: NDArray[Any]) -> bool:
    """Returns whether two outputs are equal within the error of a different summation order.
    Integers may differ by one.
    """
    if a.shape != b.shape:
        return False
    if a.dtype.kind in "iu":
        return bool(np.abs(a.astype(np.int64) - b.astype(np.int64)).max(initial=0) <= 1)
    if a.dtype.kind != "f":
        return bool(np.array_equal(a, b))
    scale = float(np.abs(b).max(initial=0.0))
    return bool(np.allclose(a, b, rtol=1e-3, atol=1e-4 * max(1.0, scale)))
