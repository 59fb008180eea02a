"""Defines what a camera's pipeline needs from its node: executors, a history, and ports."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Protocol

from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.runtime.execution.request import MAX_GROUP
from edgesdk.sinks import Sink
from edgesdk.support.records import Provenance
from edgesdk.support.time_units import HOUR, MILLISECOND
from edgesdk.values import Detections

if TYPE_CHECKING:
    from edgesdk.runtime.delivery.results import FrameResult
    from edgesdk.runtime.execution.request import LocalQueue, Outcome, Terms
    from edgesdk.runtime.pipeline.feed.signals import SignalValues
    from edgesdk.runtime.pipeline.regions import SweepBudget
    from edgesdk.runtime.pipeline.score_heads import ScoreHeads
    from edgesdk.runtime.pipeline.stages import Stage

# A *lossless* source, such as a file at pace=fast, waits for the pipeline instead of losing frames.
# This limits the concurrent inferences when all sources are lossless. More would gain little,
# because each inference uses several threads.
MAX_PARALLEL = 4
# The ring slots that a lossless source may hold: one per running inference, plus the next frame,
# one being prepared and one waiting.
LOSSLESS_HELD = MAX_PARALLEL + 3
# The frames in flight per lossless source: a full batch per running inference, and one more. Most
# are already resized and hold no slot.
LOSSLESS_OPEN = (MAX_PARALLEL + 1) * MAX_GROUP
# A lossless source waits for the pipeline, so its frames cannot be late.
NO_DEADLINE_NS = HOUR

_UNKNOWN_COST_NS = 50 * MILLISECOND  # of a model that is not loaded on this node


class PipelineServices(Protocol):
    """Does the work that a pipeline cannot do on the dispatcher's thread.

    :class:`~edgesdk.runtime.inference_service.InferenceService` implements it. *name* is the
    node's. Each *done* callback is called once, on the dispatcher.
    """

    name: str
    history: FrameHistory | None
    heads: ScoreHeads | None

    def call(
        self,
        thread: str,
        function: Callable[[], Any],
        done: Callable[[Outcome], None],
        *,
        lossless: bool,
    ) -> None:
        """Runs *function* on the named *thread*. Unless *lossless*, a full queue drops the call."""

    def infer(
        self,
        port: Port,
        images: Sequence[Any],
        deadline_ns: int,
        done: Callable[[Outcome], None],
        captured_ns: int = 0,
        holds_frame: bool = False,
    ) -> None:
        """Submits one :class:`~edgesdk.runtime.execution.request.Request` through *port*."""

    def is_loaded(self, port: Port, *, here: bool = False) -> bool:
        """Returns whether the optional model of *port* is loaded on this node or, unless *here*, on
        a peer that may have its frames."""

    def provenance(self, stage: Stage, camera: str) -> Provenance | None:
        """Returns the provenance of the values that this node computes for *stage*, if any."""

    def provenance_of(self, stage: Stage, camera: str, outcome: Outcome) -> Provenance:
        """Returns the provenance of an *outcome* from a peer or another device."""

    def observed(
        self, camera: str, info: FrameInfo, view: FrameView, results: Sequence[FrameResult]
    ) -> None:
        """Passes a finished frame and its results to the previews and other observers."""


class FrameHistory(Protocol):
    """Stores and retrieves the values of a camera's frames; :mod:`edgesdk.history` implements it.

    It is called on the dispatcher and must not block. *operator* is an operator id.

    - ``sink`` receives all results; it is None if they are not stored.
    - ``record`` returns the folder of a camera's recording, or is empty if it has none.
    - ``incarnation`` returns the last incarnation with stored data, or 0.
    - ``value`` returns the stored ``values`` and ``provenance`` of an operator's *count* images, or
      None if they must be computed. ``keep`` stores them.
    - ``gate`` returns whether a gate passed a frame, or None if that is not stored. ``keep_gate``
      stores it.
    - ``keep_frame`` stores the identity of an analysed frame that is not itself recorded: a small
      one beside a firmware's video.
    """

    @property
    def sink(self) -> Sink | None: ...
    def record(self, camera: str) -> str: ...
    def incarnation(self, camera: str) -> int: ...
    def value(self, camera: str, operator: str, info: FrameInfo, count: int) -> Any | None: ...
    def keep(
        self,
        camera: str,
        operator: str,
        info: FrameInfo,
        values: Sequence[Any],
        provenance: Sequence[Provenance],
    ) -> None: ...
    def gate(self, camera: str, operator: str, info: FrameInfo) -> bool | None: ...
    def keep_gate(self, camera: str, operator: str, info: FrameInfo, passed: bool) -> None: ...
    def keep_frame(self, camera: str, info: FrameInfo) -> None: ...
    def close(self) -> None: ...


class Start(Enum):
    """Says how an incarnation began for a camera's trackers and counters."""

    RECONNECTION = auto()
    """They went on."""
    RESTART = auto()
    """They began anew, and knew from the stored totals how many objects had been in view."""
    RESTART_WITHOUT_TOTALS = auto()


class Replay:
    """Describes recorded frames. A :class:`FrameHistory` inherits it if its frames are not live."""

    def is_blank(self, camera: str, info: FrameInfo) -> bool:
        """Returns whether the frame was not decoded, because all of its values are stored."""
        return False

    def value_key(self, camera: str, operator: str, info: FrameInfo) -> str:
        """Returns the key of the frame's value of *operator* with the camera's present update."""
        return operator

    def crop_values(
        self, camera: str, operator: str, info: FrameInfo, stage: Stage, boxes: Detections
    ) -> Any | None:
        """Returns the stored ``values`` of *operator* for these *boxes* of *stage*, with their
        ``provenance``; None if any must be computed."""
        return None

    def camera_detections(self, camera: str, operator: str, info: FrameInfo) -> Detections | None:
        """Returns the list that the camera sent with the frame, if *operator* has stored it."""
        return None

    def signals(self, camera: str, info: FrameInfo) -> SignalValues:
        """Returns the signals that are known for the frame."""
        return {}

    def start_between(self, camera: str, earlier: FrameInfo, later: FrameInfo) -> Start:
        """Returns what happened live between two frames of different incarnations."""
        return Start.RECONNECTION

    def rotation(self, camera: str, info: FrameInfo) -> int:
        """Returns the clockwise degrees that turn the frame into the camera's present view."""
        return 0


def replay_of(history: object) -> Replay | None:
    """Returns *history* if its frames are recorded ones."""
    return history if isinstance(history, Replay) else None


@dataclass(frozen=True, slots=True)
class Port:
    """Describes where the requests of one stage of one camera enter a scheduler.

    *group* is the maximum number of images per request. *smaller_queues* has a queue for each
    smaller input size at which its mosaics may run, the smallest first. *sweep_budget* is the
    node's, if its sweeps may be spread over time. The setting ``frames`` of *camera* applies to its
    images. The other fields are those of each
    :class:`~edgesdk.runtime.execution.request.Request`; *terms* is set if it can be offloaded.
    """

    stream: int
    group: int
    model: Any  # a ModelRef
    options: tuple[tuple[str, Any], ...] = ()
    terms: Terms | None = None
    exact: bool = False
    smaller_queues: tuple[LocalQueue, ...] = ()
    sweep_budget: SweepBudget | None = None
    camera: str = ""

    @property
    def cost_ns(self) -> int:
        """Returns the time of one inference on an idle device."""
        costs_ns: Sequence[int] = getattr(self.model, "costs_ns", [_UNKNOWN_COST_NS])
        return costs_ns[0]
