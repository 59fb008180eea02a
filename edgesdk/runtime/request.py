"""Defines requests to a model or operator, their outcomes, and what produced the values.

A request is the unit that the scheduler decides about: the pictures of one frame for one model, or
one call of an operator that keeps no state. It may run on this node or on another one.
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import Annotated, Any, Literal, NamedTuple, Protocol, cast

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.balance.interface import Reach
from edgesdk.errors import BackendError, OutOfMemory
from edgesdk.graph.frames import FrameInfo

_OF_THE_BYTES = (
    *("model", "backend", "backend_version", "executed_on", "hardware", "precision"),
    "codec",
)
_Text = Annotated[str, msgspec.Meta(max_length=256)]

# Pictures in one request (a frame group).
MAX_GROUP = 8


class Execution(msgspec.Struct, frozen=True, array_like=True):
    """Says what produced the bytes of a result, beside its operator: a variant in a runtime on a
    node.

    *model*: the variant's SHA-256. *executed_on*: the runtime's name of what ran it; *hardware*:
    its maker's name. *codec*: what compressed the pictures on their way there; None where they
    travelled raw.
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
        """Returns a hex SHA-256: equal keys promise equal bytes of equal frames."""
        said = [getattr(self, name) for name in _OF_THE_BYTES]
        return hashlib.sha256(msgspec.msgpack.encode(said)).hexdigest()

    def differences(self, other: Execution) -> list[str]:
        """Returns what would have to be equal for equal bytes and is not, in the provenance's
        words."""
        return [
            name.replace("codec", "wire codec").replace("model", "variant").replace("_", " ")
            for name in _OF_THE_BYTES
            if getattr(self, name) != getattr(other, name)
        ]


class ModelRef(Protocol):
    """Names a model or an operator that a request asks for, whichever node has it. Thread-safe.

    *digest*: a hex SHA-256 that is equal on all nodes: a model card's digest, or an operator's id.
    *name*: for people. *travels*: whether another node can do its work, as far as is known.
    """

    @property
    def digest(self) -> str: ...
    @property
    def name(self) -> str: ...
    @property
    def travels(self) -> bool: ...


class Runnable(ModelRef, Protocol):
    """Describes a model or an operator that this node can run. Thread-safe; :meth:`infer` is called
    from one thread at a time.

    *runs_on*: the device whose executor runs it. *instances*: itself and, after it, the same on
    other devices. *max_batch*: the most pictures, or calls, of one batch. *costs_ns*: a first
    estimate of what batches of 1, 2, ... take. *settled*: whether its times from now on tell what
    later ones will be.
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
        """Makes it run again after its device was lost. Raises EdgeError while that fails."""
        ...

    def execution(self, node: str = "") -> Execution:
        """Returns what produces its bytes, on the node called *node*."""
        ...

    def shrink(self, pictures: Sequence[Any]) -> Sequence[Any]:
        """Returns copies of what it needs of *pictures*, which :meth:`encode` takes too."""
        ...

    def encode(self, pictures: Sequence[Any], *, exact: bool = False) -> tuple[Any, Sequence[Any]]:
        """Returns the inputs for :meth:`infer`, and what :meth:`decode` needs beside the
        outputs."""
        ...

    def infer(self, inputs: Any, ready_ns: int = 0) -> Any: ...
    def decode(
        self, outputs: Any, geometries: Sequence[Any], options: tuple[tuple[str, Any], ...]
    ) -> Sequence[Any]: ...


class SerialBatch(NamedTuple):
    """Joins the inputs or outputs of inferences that run one after another as one batch."""

    each: Sequence[Any]


@dataclass(frozen=True, slots=True)
class Times:
    """Holds the nanoseconds of one request; *prepare*, *infer* and *decode* are those of its batch,
    or its share of a :class:`SerialBatch`, the rest of which it has waited for.

    *wire*: what the way to another node and back took, beside the four others.
    """

    queue: int = 0
    prepare: int = 0
    infer: int = 0
    decode: int = 0
    wire: int = 0


@dataclass(frozen=True, slots=True)
class Terms:
    """Says what holds for all requests of one operator on one live camera.

    *app* is the application whose share pays, with its *weight*; *apps* are all that want the
    result. *operator* is the operator's id. *reach*: how far the camera's frames may go. *exact*:
    an application wants the bytes that this node's own session gives, so frames travel raw, and
    only to peers that have an equal one. *interactive*: who asks waits for the answer before he
    asks again, so an early one is better than one in time.
    """

    camera: str
    app: str
    apps: frozenset[str]
    weight: float
    operator: str
    reach: Reach = "cluster"
    exact: bool = False
    interactive: bool = False


def _never() -> bool:
    return False


@dataclass(eq=False, slots=True)
class Request:
    """Asks for the values of pictures of one frame, or of one call of a user's operator: the unit
    that the scheduler decides about.

    *pictures* are ImageRegion or ResizedImage, or one OperatorCall. *stream* is the scheduler's.
    *done* is the pipeline's and never called by the executor. *options* are the decoding options
    (``score``, ``iou``) of the operator that asks. *captured_ns* and *terms* are given where other
    nodes may do it; *origin* names the node that asks where that is another one. *exact*: its
    values must not depend on what runs beside it. *ended*: its first outcome was settled. *whole*
    is the request that this one is a part of. *abandoned* says whether nobody waits for it any
    more: then it is dropped (``cancelled``) instead of run.
    """

    stream: int
    model: ModelRef
    pictures: Sequence[Any]
    deadline_ns: int
    done: Callable[[Outcome], None]
    options: tuple[tuple[str, Any], ...] = ()
    submitted_ns: int = 0
    captured_ns: int = 0
    terms: Terms | None = None
    origin: str = ""
    exact: bool = False
    ended: bool = False
    whole: Any = None
    abandoned: Callable[[], bool] = _never


def runnable_of(request: Request) -> Runnable:
    """Returns what *request* asks for, which is here once its turn has come."""
    return cast("Runnable", request.model)


@dataclass(eq=False, slots=True)
class Outcome:
    """Says how a request ended: with *values*, one a picture; *dropped*, for a reason; or with an
    *error*.

    *request* is None for what was no inference. *execution* says what ran it, where that was
    another node or, without a node's name, another device of this one. *batch_ns*: what the whole
    batch took in which it ran.
    """

    request: Request | None = None
    values: Sequence[Any] | None = None
    dropped: str | None = None
    error: Exception | None = None
    times: Times = field(default_factory=Times)
    execution: Execution | None = None
    batch_ns: int = 0


class SplitRequest:
    """Gathers the outcomes of a request that was split over several batches. :meth:`add` is
    thread-safe."""

    def __init__(self, request: Request) -> None:
        self._lock = threading.Lock()
        self._request = request
        self._values: list[Any] = [None] * len(request.pictures)
        self._left = 0
        self._ended: list[Outcome] = []

    def part(self, first: int, last: int) -> Request:
        """Returns the request for the pictures from *first* up to *last*."""
        self._left += 1
        return replace(
            self._request, pictures=self._request.pictures[first:last], whole=(self, first)
        )

    def add(self, outcome: Outcome, first: int) -> Outcome | None:
        """Takes the outcome of the part that begins at *first*. Returns the whole request's once
        its last part has ended; one failure fails all."""
        with self._lock:
            if outcome.values is not None:
                self._values[first : first + len(outcome.values)] = outcome.values
            self._ended.append(outcome)
            self._left -= 1
            if self._left:
                return None
        times = Times(
            queue=min(o.times.queue for o in self._ended),
            prepare=sum(o.times.prepare for o in self._ended),
            infer=sum(o.times.infer for o in self._ended),
            decode=sum(o.times.decode for o in self._ended),
        )
        self._request.pictures = ()
        for ended in self._ended:
            if ended.values is None:
                return replace(ended, request=self._request, times=times)
        return Outcome(self._request, values=self._values, times=times)


def batch_sizes(items: int, most: int) -> list[int]:
    """Returns the sizes of the batches for *items*: at most *most* each, all but the last of them
    full."""
    full, rest = divmod(items, most)
    return [most] * full + [rest] * (rest > 0)


def split_requests(requests: Sequence[Request], most: int) -> list[tuple[Request, ...]]:
    """Returns the requests of each batch, in order; a request may lie in several batches."""
    if sum(len(request.pictures) for request in requests) <= most:
        return [tuple(requests)]
    jobs: list[list[Request]] = [[]]
    room = most
    for request in requests:
        whole, first = None, 0
        count = len(request.pictures)
        while first < count:
            if not room:
                jobs.append([])
                room = most
            last = min(count, first + room)
            room -= last - first
            if (first, last) == (0, count):
                jobs[-1].append(request)
            else:
                whole = whole or SplitRequest(request)
                jobs[-1].append(whole.part(first, last))
            first = last
    return [tuple(job) for job in jobs]


class ImageRegion(NamedTuple):
    """Holds what a model looks at: *box* (x1, y1, x2, y2, pixels) of *image*, or all of it.

    image: uint8 ``[h, w, 3]`` in the order of *colour*, or ``[h, w]`` for GRAY.
    """

    image: NDArray[np.uint8]
    colour: str
    box: tuple[float, float, float, float] | None = None


class OperatorCall(NamedTuple):
    """Holds the arguments of one call of a user's operator: the values of its streams, in order,
    and the frame's info.

    Frames among *values* are FrameViews, in a ring until :meth:`RemoteOperator.shrink`.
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
    """Returns whether *error* says that the device itself is gone, and not only one inference."""
    retryable = isinstance(error, BackendError) and error.retryable
    return retryable and not isinstance(error, OutOfMemory)
