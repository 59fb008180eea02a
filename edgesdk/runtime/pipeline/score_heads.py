"""Applies each camera's score heads from the node's state directory.

``edgesdk models adapt`` writes the heads. They take effect without a restart.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import UsageError
from edgesdk.graph.compiler import operator_id
from edgesdk.graph.frames import FrameInfo, FrameView
from edgesdk.graph.plan import PlannedOperator
from edgesdk.models.score_head import FLOOR, ScoreHead, brightened, gain_of, glance
from edgesdk.support.files import write_atomically
from edgesdk.support.records import Provenance
from edgesdk.support.stores import check_folder, mark_folder
from edgesdk.values import Detections

log = logging.getLogger(__name__)

_FORMAT = 1
_POLL_INTERVAL_NS = 2_000_000_000
_MAX_HEADS = 5
# One frame in ten, whatever the rate at which an application samples them.
_SPREAD, _TENTH = 0x9E3779B1, (1 << 32) // 10


class AdaptedModel(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the score heads of the model *name* on a camera: the *accepted* ones, of which the last
    is active, and one on *trial*, which serves a tenth of the frames.
    """

    name: str
    accepted: tuple[ScoreHead, ...] = ()
    trial: ScoreHead | None = None

    @property
    def head(self) -> ScoreHead | None:
        """Returns the active head."""
        return self.accepted[-1] if self.accepted else None

    def accept(self, head: ScoreHead) -> AdaptedModel:
        """Returns a copy with *head* active."""
        return AdaptedModel(name=self.name, accepted=(*self.accepted, head)[-_MAX_HEADS:])

    def undo(self) -> AdaptedModel:
        """Returns a copy without the most recent head."""
        remaining = self.accepted if self.trial is not None else self.accepted[:-1]
        return AdaptedModel(name=self.name, accepted=remaining)

    def chosen(self, sequence: int) -> ScoreHead | None:
        """Returns the head that serves frame *sequence*."""
        tried = self.trial is not None and sequence * _SPREAD % (1 << 32) < _TENTH
        return self.trial if tried else self.head


def check_heads(state: Path) -> None:
    """Raises UsageError if the score heads in the node's folder *state* have a newer format."""
    check_folder(state / "heads", _FORMAT)


def read_heads(state: Path, camera: str) -> dict[str, AdaptedModel]:
    """Returns the score heads of *camera* by card digest; *state* is the node's state directory."""
    file = state / "heads" / f"{camera}.json"
    try:
        check_heads(state)
        return msgspec.json.decode(file.read_bytes(), type=dict[str, AdaptedModel])
    except UsageError as error:
        log.error("score heads are not applied: %s", error)
        return {}
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.DecodeError) as error:
        log.warning("%s cannot be read, adapt its models again: %s", file, error)
        return {}


def write_heads(state: Path, camera: str, digest: str, model: AdaptedModel) -> Path:
    """Saves the heads of the model whose card has *digest*. Returns the file.

    Raises OSError, and UsageError where the stored heads have a newer format.
    """
    mark_folder(state / "heads", _FORMAT)
    file = state / "heads" / f"{camera}.json"
    write_atomically(file, msgspec.json.encode({**read_heads(state, camera), digest: model}))
    return file


class Rescoring(NamedTuple):
    """Holds a small copy of a frame until its detections are available for rescoring."""

    head: ScoreHead
    thumbnail: NDArray[np.uint8]
    width: int
    min_score: float
    gain: float

    def options(self, options: tuple[tuple[str, Any], ...]) -> tuple[tuple[str, Any], ...]:
        """Returns the decoder's *options*, lowered to keep detections whose score the head may
        raise.
        """
        return tuple((k, min(v, FLOOR) if k == "score" else v) for k, v in options)

    def adjust_light(self, view: FrameView) -> FrameView:
        """Returns *view* with the brightness that the detector should receive."""
        return FrameView(brightened(view.image, self.gain), view.colour, view.box)

    def rescore(self, detections: Detections) -> Detections:
        """Returns *detections* with the head's scores."""
        return self.head.scored(detections, self.thumbnail, self.width, self.min_score)

    def mark_provenance(self, provenance: Provenance) -> Provenance:
        """Returns *provenance* with the head's name and a different execution id."""
        return msgspec.structs.replace(
            provenance,
            card=f"{provenance.card}+{self.head.digest}",
            execution_id=operator_id(
                name="score head", version=self.head.digest, parameters={},
                inputs=[provenance.execution_id],
            ),
        )  # fmt: skip


def is_rescored(provenance: Sequence[Provenance]) -> bool:
    """Returns whether a score head changed the value that has this provenance."""
    return any("+" in (entry.card or "") for entry in provenance)


class ScoreHeads:
    """Holds the score heads of all cameras. Owned by the dispatcher. A changed file takes effect
    within two seconds.
    """

    def __init__(self, state: Path) -> None:
        self._state = state
        self._cache: dict[str, tuple[int, int, dict[str, AdaptedModel]]] = {}

    def adapted(self, camera: str, planned: PlannedOperator) -> AdaptedModel | None:
        """Returns the heads of *planned*'s model on *camera*; None if it was never adapted."""
        next_poll_ns, written_ns, models = self._cache.get(camera, (0, 0, {}))
        now_ns = time.monotonic_ns()
        if now_ns >= next_poll_ns:
            try:
                changed_ns = (self._state / "heads" / f"{camera}.json").stat().st_mtime_ns
            except OSError:
                changed_ns = 0
            if changed_ns != written_ns:
                models = read_heads(self._state, camera) if changed_ns else {}
            self._cache[camera] = now_ns + _POLL_INTERVAL_NS, changed_ns, models
        return models.get(str(planned.card_digest)) if models else None

    def rescoring(
        self, camera: str, planned: PlannedOperator, info: FrameInfo, view: FrameView
    ) -> Rescoring | None:
        """Returns the rescoring for the detections of *planned* in a frame; None without a head."""
        model = self.adapted(camera, planned)
        head = None if model is None else model.chosen(info.sequence)
        if head is None:
            return None
        thumbnail, width = glance(view.image, view.colour), view.image.shape[1]
        gain = gain_of(thumbnail) if head.bright else 1.0
        min_score = float(planned.params["score"])
        return Rescoring(head, brightened(thumbnail, gain), width, min_score, gain)
