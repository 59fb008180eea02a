"""Calibrates a detector's scores for one camera, or reverts the last calibration."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Literal

import msgspec

from edgesdk.config import Config
from edgesdk.errors import UsageError
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.location import history_root
from edgesdk.history.store.spans import parse_span
from edgesdk.history.tuning.adaptation import learn, recorded_samples, teacher_of, video_samples
from edgesdk.models import ModelRegistry
from edgesdk.models.card import ModelCard
from edgesdk.runtime.models.manager import Progress, no_progress, open_sessions
from edgesdk.runtime.node_spec import cache_directory, state_directory
from edgesdk.runtime.pipeline.score_heads import AdaptedModel, check_heads, read_heads, write_heads


class AdaptDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``models adapt --json``.

    head: the digest of the score head now in use.
    before, after: average precision on *pictures* held-out frames that contain *things* objects.
    """

    schema: Literal[1] = 1
    command: Literal["models adapt"] = "models adapt"
    camera: str
    model: str
    teacher: str | None = None
    outcome: Literal["accepted", "trial", "refused", "undone"]
    head: str | None
    before: float | None = None
    after: float | None = None
    pictures: int = 0
    things: int = 0
    file: str


def adapt_model(
    settings: Config,
    name: str,
    camera: str,
    *,
    since: str,
    max_frames: int,
    until: str | None = None,
    history: Path | None = None,
    teacher: str | None = None,
    undo: bool = False,
    progress: Progress = no_progress,
) -> AdaptDocument:
    """Adapts the model *name* to *camera* (``NAME`` or ``NAME=VIDEO``), and stores the result.

    The arguments are the options of ``edgesdk models adapt``. Raises UsageError and ModelError.
    """
    state = state_directory(settings.node)
    registry = ModelRegistry(cache_directory(settings.node))
    check_heads(state)
    card = registry.resolve(name)
    camera, is_video, uri = camera.partition("=")
    adapted = read_heads(state, camera).get(card.digest, AdaptedModel(name=card.name))
    if undo:
        return _undo(state, camera, card, adapted)

    if is_video:
        samples = video_samples(uri, max_frames)
    else:
        archive = Archive(history_root(settings, history))
        samples = recorded_samples(archive, camera, *parse_span(since, until), max_frames)

    teacher_card = _teacher_card(teacher, card, registry)
    step = f"processing {camera}" + (f", with {teacher_card.name}" if teacher_card else "")

    def report_progress(frame_count: int) -> None:
        progress(step, min(1, frame_count / max_frames))

    with closing(open_sessions(registry, settings.node)) as loader:
        model, outcome, comparison = learn(
            adapted, card, teacher_card, loader, samples, report_progress
        )

    return AdaptDocument(
        camera=camera,
        model=card.name,
        teacher=None if teacher_card is None else teacher_card.name,
        outcome=outcome,
        head=None if model.head is None else model.head.digest,
        before=None if comparison is None else round(comparison.before, 4),
        after=None if comparison is None else round(comparison.after, 4),
        pictures=0 if comparison is None else comparison.frame_count,
        things=0 if comparison is None else comparison.object_count,
        file=str(write_heads(state, camera, card.digest, model)),
    )


def _teacher_card(option: str | None, card: ModelCard, registry: ModelRegistry) -> ModelCard | None:
    if option is None:
        return teacher_of(card, registry)
    return None if option == "none" else registry.resolve(option)


def _undo(state: Path, camera: str, card: ModelCard, adapted: AdaptedModel) -> AdaptDocument:
    if adapted.trial is None and adapted.head is None:
        raise UsageError(f"{card.name} is not adapted to {camera}, so there is nothing to undo")

    model = adapted.undo()
    return AdaptDocument(
        camera=camera,
        model=card.name,
        outcome="undone",
        head=None if model.head is None else model.head.digest,
        file=str(write_heads(state, camera, card.digest, model)),
    )
