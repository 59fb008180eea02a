"""Defines what a camera's pipeline needs from its node: executors, a history, and ports."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.records import Provenance
from edgesdk.sinks import Sink

if TYPE_CHECKING:
    from edgesdk.runtime.pipeline_stages import Stage
    from edgesdk.runtime.request import Outcome, Terms
    from edgesdk.runtime.results import FrameResult
    from edgesdk.runtime.score_heads import ScoreHeads


class PipelineServices(Protocol):
    """Does what a pipeline cannot do on the dispatcher's thread; see
    :class:`~edgesdk.runtime.inference_service.InferenceService`."""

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
    ) -> None: ...
    def infer(
        self,
        port: Port,
        pictures: Sequence[Any],
        deadline_ns: int,
        done: Callable[[Outcome], None],
        captured_ns: int = 0,
    ) -> None: ...

    def provenance(self, stage: Stage, camera: str) -> Provenance | None: ...
    def provenance_of(self, stage: Stage, camera: str, outcome: Outcome) -> Provenance: ...
    def observed(
        self, camera: str, info: FrameInfo, view: FrameView, results: Sequence[FrameResult]
    ) -> None: ...


class FrameHistory(Protocol):
    """Remembers what was made of a camera's frames; :mod:`edgesdk.history` implements it.

    Called on the dispatcher: nothing here waits. *operator* is an operator's id. ``sink`` gets all
    results; None if they are not kept. ``record`` returns the folder in which a camera's stream is
    kept, empty if it is not; ``incarnation`` the last one of which anything is kept, or 0.
    ``value`` returns what is known of the *count* pictures that an operator looks at, as ``values``
    and ``made_by``, None if it has to be computed; ``gate`` whether one let a frame pass, None if
    it has to look.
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
        made_by: Sequence[Provenance],
    ) -> None: ...
    def gate(self, camera: str, operator: str, info: FrameInfo) -> bool | None: ...
    def keep_gate(self, camera: str, operator: str, info: FrameInfo, passed: bool) -> None: ...
    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Port:
    """Says where the requests of one stage of one camera enter a scheduler.

    *group*: the most pictures of a request. *terms*: given where other nodes may do them too.
    *exact*: see :class:`~edgesdk.runtime.request.Request`.
    """

    stream: int
    group: int  # pictures a request may have
    model: Any  # a ModelRef
    options: tuple[tuple[str, Any], ...] = ()
    terms: Terms | None = None
    exact: bool = False
