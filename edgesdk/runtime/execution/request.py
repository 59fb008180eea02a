"""Defines requests to a model or operator, their outcomes, and their provenance.

A request is the unit of scheduling: the images of one frame for one model, or one call of a
stateless operator. It may run locally or on a peer.
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, Protocol, cast

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.balance.interface import Reach
from edgesdk.core.yuv import YuvImage
from edgesdk.errors import BackendError, OutOfMemory
from edgesdk.graph.frames import FrameInfo

if TYPE_CHECKING:
    from edgesdk.runtime.privacy import CameraPrivacy

_FIELDS_THAT_AFFECT_OUTPUT = (
    "model",
    "backend",
    "backend_version",
    "executed_on",
    "hardware",
    "precision",
    "codec",
)
_PROVENANCE_NAMES = {"model": "variant", "codec": "wire codec"}
_Text = Annotated[str, msgspec.Meta(max_length=256)]

# The maximum number of images in one request (a frame group).
MAX_GROUP = 8
# One call to an accelerator's worker serves as many frames as take this long, and a second one may
# follow it at once. An urgent request may have to wait for both. Beside a longer inference, the
# worker's own steps leave the device idle for only a small share of the time.
MAX_WORKER_BATCH_NS = 30_000_000


class Execution(msgspec.Struct, frozen=True, array_like=True):
    """Identifies the model variant, runtime and node that produced a result.

    *model* is the variant's SHA-256. *executed_on* is the runtime's name for the device, and
    *hardware* the vendor's. *codec* is the wire codec, or None if the images were not compressed.
    """

    node: _Text
    model: _Text
    backend: _Text
    backend_version: _Text
    device: _Text
    executed_on: _Text
    hardware: _Text
    precision: _Text
    evidence: Literal["real", "stand-in"] = "real"
    codec: _Text | None = None

    @property
    def key(self) -> str:
        """Returns a hex SHA-256. Executions with equal keys give equal bytes for equal frames."""
        values = [getattr(self, name) for name in _FIELDS_THAT_AFFECT_OUTPUT]
        return hashlib.sha256(msgspec.msgpack.encode(values)).hexdigest()

    def differences(self, other: Execution) -> list[str]:
        """Names the differences from *other* that can change the output, as provenance does."""
        return [
            _PROVENANCE_NAMES.get(name, name.replace("_", " "))
            for name in _FIELDS_THAT_AFFECT_OUTPUT
            if getattr(self, name) != getattr(other, name)
        ]


class ModelRef(Protocol):
    """Identifies the model or operator of a request, independently of the node. Thread-safe.

    *digest* is a hex SHA-256 that is equal on all nodes: a card's digest or an operator id. *name*
    is for display. *travels* is whether it can be offloaded, as far as is known.
    """

    @property
    def digest(self) -> str: ...
    @property
    def name(self) -> str: ...
    @property
    def travels(self) -> bool: ...


class Runnable(ModelRef, Protocol):
    """Describes a model or operator that this node can run.

    It is thread-safe, except that an operator's :meth:`infer` is called from one thread at a time.

    Attributes:
        runs_on: The device whose executor runs it.
        instances: This instance, followed by its instances on other devices.
        max_batch: The maximum number of images or calls per batch.
        costs_ns: Initial time estimates for batches of 1, 2, ...
        settled: Whether its current run times are representative of later ones.
    """

    @property
    def runs_on(self) -> str: ...
    @property
    def instances(self) -> Sequence[Runnable]: ...
    @property
    def max_batch(self) -> int: ...
    @property
    def costs_ns(self) -> Sequence[int]: ...
    @property
    def settled(self) -> bool: ...

    def revive(self) -> None:
        """Reloads it after its device was lost. Raises EdgeError if that is still unusable."""
        ...

    def execution(self, node: str = "") -> Execution:
        """Returns its provenance when it runs on the node called *node*."""
        ...

    def shrink(self, images: Sequence[Any]) -> Sequence[Any]:
        """Returns copies of the needed parts of *images*, which :meth:`encode` also accepts."""
        ...

    def encode(
        self, images: Sequence[Any], *, exact: bool = False, options: Collection[Any] = ()
    ) -> tuple[Any, Sequence[Any]]:
        """Returns the inputs for :meth:`infer`, and the geometries for :meth:`decode`, which will
        be called with each of *options*."""
        ...

    def infer(self, inputs: Any, ready_ns: int = 0) -> Any: ...
    def decode(
        self, outputs: Any, geometries: Sequence[Any], options: tuple[tuple[str, Any], ...]
    ) -> Sequence[Any]: ...


class SerialBatch(NamedTuple):
    """Holds the inputs or outputs of sequential inferences that are scheduled as one batch."""

    parts: Sequence[Any]


class PreparedInputs(NamedTuple):
    """Holds the inputs of a request that was preprocessed for *model* while it waited."""

    model: Runnable
    inputs: Any
    geometries: Sequence[Any]
    elapsed_ns: int


@dataclass(frozen=True, slots=True)
class Times:
    """Holds the stage times of one request, in nanoseconds.

    *prepare*, *infer* and *decode* are those of its batch. In a :class:`SerialBatch` they are its
    share, and the rest counts as *queue*. *wire* is the additional transfer time to a peer and
    back.
    """

    queue: int = 0
    prepare: int = 0
    infer: int = 0
    decode: int = 0
    wire: int = 0


_NO_TIMES = Times()


@dataclass(eq=False, slots=True)
class LocalQueue:
    """Describes the scheduler stream of one operator on one camera.

    A "stream" is a queue of up to *depth* requests. *weight* is that of *app*, in the scheduler's
    range. On a cluster member the stream is opened on demand, because its model may be loaded and
    unloaded at any time. An application that *is_archive* gets only the capacity that others leave.
    """

    app: str
    weight: float
    deadline_ns: int
    depth: int
    closed: bool = False
    is_archive: bool = False


@dataclass(frozen=True, slots=True)
class Terms:
    """Holds the conditions for routing the requests of one operator on one live camera.

    Attributes:
        app: The application that is charged for the work, with its *weight*.
        apps: All applications that use the result.
        operator: The operator id.
        reach: How far the camera's frames may be offloaded, as of the pipeline's start.
        exact: Results must be byte-identical to local ones, so frames are sent uncompressed and
            only to peers with an equal session.
        interactive: The client waits for each response before its next request, so low latency
            matters more than just meeting the deadline.
        queue: Where its requests wait while no peer can run them. If it is None, they run only in
            device time that was reserved for them.
        queued_frames: The camera's ``queue``, for which its ring has slots.
        privacy: Decides whether a frame may leave now. None for a client's images.
        is_optional: Its frames have a cheaper model to fall back on, so it gets only spare time.
    """

    camera: str
    app: str
    apps: frozenset[str]
    weight: float
    operator: str
    reach: Reach = "cluster"
    exact: bool = False
    interactive: bool = False
    queue: LocalQueue | None = field(default=None, compare=False)
    queued_frames: int = 1
    privacy: CameraPrivacy | None = field(default=None, compare=False)
    is_optional: bool = False


def _never() -> bool:
    return False


def _ignore(outcome: Outcome) -> None:
    pass


@dataclass(eq=False, slots=True)
class Request:
    """Requests the values for the images of one frame, or for one call of a custom operator.

    Attributes:
        stream: The number of the executor's queue for it, or negative if it has none.
        images: ImageRegion or ResizedImage items, or one OperatorCall.
        done: The pipeline's callback. The executor never calls it.
        options: The operator's decoding options (``score``, ``iou``).
        captured_ns: The capture time; set if the request can be offloaded.
        terms: Set if the request can be offloaded, or is optional.
        origin: The requesting node's name, if that is a peer.
        exact: Its values must not depend on other requests in the batch.
        holds_frame: Its frame stays in the ring until it has ended, for later stages or previews.
        ended: It has had an outcome, so any further one is a duplicate.
        split: Set if it is a part of a larger request: the object that gathers the parts' outcomes,
            and the index of this part's first image.
        abandoned: Returns True once the result is no longer needed. The request is then dropped
            (``cancelled``) instead of run.
        preparation_tried: The host stage has tried to preprocess it.
        prepared: Its inputs, if it was preprocessed while it waited.
        shortcut: Set if this node can run it at a smaller input size.
        stays_here: Its images must not reach a device on another machine.
    """

    stream: int
    model: ModelRef
    images: Sequence[Any]
    deadline_ns: int
    done: Callable[[Outcome], None]
    options: tuple[tuple[str, Any], ...] = ()
    submitted_ns: int = 0
    captured_ns: int = 0
    terms: Terms | None = None
    origin: str = ""
    exact: bool = False
    ended: bool = False
    split: tuple[SplitRequest, int] | None = None
    abandoned: Callable[[], bool] = _never
    preparation_tried: bool = False
    prepared: PreparedInputs | None = None
    holds_frame: bool = False
    shortcut: Shortcut | None = None
    stays_here: bool = False

    def complete(self, outcome: Outcome) -> None:
        """Calls ``done``, unless it has been called.

        The request forgets its callbacks, because their owner may refer to it. That cycle would
        hold the images until a garbage collection.
        """
        done = self.done
        self.done = _ignore
        self.abandoned = _never
        done(outcome)


def may_run(instance: Runnable, requests: Sequence[Request]) -> bool:
    """Returns whether the device of *instance* may get the images of all *requests*."""
    is_remote = getattr(instance, "is_remote", False)
    return not is_remote or not any(request.stays_here for request in requests)


def runnable_of(request: Request) -> Runnable:
    """Returns the model of *request*, which is loaded locally by the time the request runs."""
    return cast("Runnable", request.model)


@dataclass(eq=False, slots=True)
class Outcome:
    """Holds a request's outcome: *values* (one per image), a *dropped* reason, or an *error*.

    *request* is None for work that was not an inference. *execution* is set if it ran on a peer or,
    with an empty node name, on another local device. *batch_ns* is the duration of its whole batch.
    """

    request: Request | None = None
    values: Sequence[Any] | None = None
    dropped: str | None = None
    error: Exception | None = None
    times: Times = _NO_TIMES
    execution: Execution | None = None
    batch_ns: int = 0


class SplitRequest:
    """Gathers the outcomes of a request that was split over several batches.

    :meth:`add` is thread-safe.
    """

    def __init__(self, request: Request) -> None:
        self._lock = threading.Lock()
        self._request = request
        self._values: list[Any] = [None] * len(request.images)
        self._parts_pending = 0
        self._part_outcomes: list[Outcome] = []

    def part(self, start: int, stop: int) -> Request:
        """Returns the request for ``images[start:stop]``."""
        self._parts_pending += 1
        return replace(self._request, images=self._request.images[start:stop], split=(self, start))

    def add(self, outcome: Outcome, start: int) -> Outcome | None:
        """Adds the outcome of the part that begins with image *start*.

        Returns the whole request's outcome after its last part. One failed part fails the request.
        """
        with self._lock:
            if outcome.values is not None:
                self._values[start : start + len(outcome.values)] = outcome.values
            self._part_outcomes.append(outcome)
            self._parts_pending -= 1
            if self._parts_pending:
                return None
            # The parts refer to this object, so keeping their outcomes would form a cycle.
            part_outcomes, self._part_outcomes = self._part_outcomes, []

        times = Times(
            queue=min(part.times.queue for part in part_outcomes),
            prepare=sum(part.times.prepare for part in part_outcomes),
            infer=sum(part.times.infer for part in part_outcomes),
            decode=sum(part.times.decode for part in part_outcomes),
        )
        self._request.images = ()
        for part in part_outcomes:
            if part.values is None:
                return replace(part, request=self._request, times=times)
        return Outcome(self._request, values=self._values, times=times)


def batch_sizes(items: int, max_batch: int) -> list[int]:
    """Returns the sizes of the batches for *items*. All but the last have *max_batch* items."""
    full_batches, remainder = divmod(items, max_batch)
    sizes = [max_batch] * full_batches
    if remainder:
        sizes.append(remainder)
    return sizes


def split_requests(requests: Sequence[Request], max_batch: int) -> list[tuple[Request, ...]]:
    """Returns the requests of each batch, in order; a request may span several batches."""
    if sum([len(request.images) for request in requests]) <= max_batch:
        return [tuple(requests)]

    batches: list[list[Request]] = [[]]
    free_items = max_batch  # in the last batch
    for request in requests:
        image_count = len(request.images)
        split = None
        start = 0
        while start < image_count:
            if not free_items:
                batches.append([])
                free_items = max_batch
            stop = min(image_count, start + free_items)
            free_items -= stop - start

            if start == 0 and stop == image_count:
                batches[-1].append(request)
            else:
                split = split or SplitRequest(request)
                batches[-1].append(split.part(start, stop))
            start = stop
    return [tuple(batch) for batch in batches]


class ImageRegion(NamedTuple):
    """Holds a model's input: the *box* (x1, y1, x2, y2 in pixels) of *image*, or else all of it.

    *image* is uint8 ``[h, w, 3]`` in the channel order of *colour*, or ``[h, w]`` for GRAY. For a
    YuvImage, *colour* is ignored.
    """

    image: NDArray[np.uint8] | YuvImage
    colour: str
    box: tuple[float, float, float, float] | None = None


class SparseImage(ImageRegion):
    """An image of a model's input size that is blank below its first *used_rows*."""

    used_rows = 0


class Shortcut(NamedTuple):
    """Runs the one *image* of a request on *model*, its model at an input of only *rows* rows. The
    request then waits in *queue*."""

    image: SparseImage
    model: Runnable
    rows: int
    queue: LocalQueue


class OperatorCall(NamedTuple):
    """Holds the arguments of a custom operator: its input *values*, and the frame's *info*.

    Frames among *values* are FrameViews that point into a ring until :meth:`RemoteOperator.shrink`.
    """

    values: tuple[Any, ...]
    info: FrameInfo


@cache
def version_of(distribution: str) -> str:
    """Returns the version of an installed package, or ``unknown``."""
    try:
        return version(distribution)
    except PackageNotFoundError:
        return "unknown"


def is_gone(error: BaseException | None) -> bool:
    """Returns whether *error* means that the device is lost, and not that one inference failed."""
    is_retryable = isinstance(error, BackendError) and error.retryable
    return is_retryable and not isinstance(error, OutOfMemory)
