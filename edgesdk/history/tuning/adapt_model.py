"""Adapts a detector to one camera, from marks or from a teacher, or reverts the last change."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Literal

import msgspec
from msgspec.structs import replace

from edgesdk.config import Config, state_directory
from edgesdk.errors import CaptureError, UsageError
from edgesdk.history.corrections.learning import (
    CameraDetector,
    detectors_on,
    learn_from_marks,
    marks_of_models,
)
from edgesdk.history.corrections.marks import marks_of, unmark
from edgesdk.history.corrections.report import (
    ChangedEvent,
    CorrectionReport,
    StoredReport,
    SuspectMark,
)
from edgesdk.history.corrections.updates import confirm_update, undo_update, withdraw_marks
from edgesdk.history.frame_details import FrameDetails
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.frame_annotations import Verdict
from edgesdk.history.store.location import history_root
from edgesdk.history.store.spans import Span, parse_span
from edgesdk.history.tuning.adaptation import (
    SampleFrame,
    learn,
    recorded_samples,
    teacher_of,
    video_samples,
)
from edgesdk.models import ModelRegistry
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import YoloX
from edgesdk.runtime.models.manager import Progress, no_progress, open_sessions
from edgesdk.runtime.node_spec import cache_directory
from edgesdk.runtime.pipeline.score_heads import (
    AdaptedModel,
    check_heads,
    heads_file,
    read_heads,
    write_heads,
)


class AdaptDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The output of ``models adapt --json``.

    head: the digest of the score head now in use.
    before, after: average precision on *pictures* held-out frames that contain *things* objects.
    report: what an update from marks changes. An ``unconfirmed`` one awaits ``--confirm``.
    """

    schema: Literal[1] = 1
    command: Literal["models adapt"] = "models adapt"
    camera: str
    model: str
    teacher: str | None = None
    outcome: Literal["accepted", "trial", "unconfirmed", "refused", "undone"]
    head: str | None
    before: float | None = None
    after: float | None = None
    pictures: int = 0
    things: int = 0
    report: CorrectionReport | None = None
    file: str


def adapt_model(
    settings: Config,
    name: str | None,
    camera: str,
    *,
    since: str,
    max_frames: int,
    until: str | None = None,
    history: Path | None = None,
    teacher: str | None = None,
    undo: bool = False,
    confirm: bool = False,
    yes: bool = False,
    thumbnails: Path | None = None,
    progress: Progress = no_progress,
    unmarked: Sequence[str] = (),
) -> AdaptDocument:
    """Adapts the model *name* to *camera* (``NAME`` or ``NAME=VIDEO``), and stores the result.

    Without *name*, it is the detector of the camera's applications. The other arguments are the
    options of ``edgesdk models adapt``. Raises EdgeError.
    """
    state = state_directory(settings.node)
    check_heads(state)
    card = None if name is None else ModelRegistry(cache_directory(settings.node)).resolve(name)
    camera, is_video, uri = camera.partition("=")
    if undo:
        return _undo(state, camera, card)
    if confirm:
        return _document_of(state, camera, confirm_update(state, camera))
    if is_video:
        if card is None:
            raise UsageError(f"--camera {camera}=VIDEO needs a model: edgesdk models adapt MODEL")
        return _calibrate(
            settings, card, camera, video_samples(uri, max_frames), max_frames, teacher, progress
        )

    span = Span(Archive(history_root(settings, history)), *parse_span(since, until))
    if unmarked:
        unmark(span.archive, camera, unmarked)
        withdraw_marks(state, camera, unmarked)

    marks = marks_of(span.archive, camera, span.start_ns, span.end_ns, _learned_ids(state, camera))
    uses_marks = teacher in (None, "none") and (
        card is None or _teach_more_than_scores(marks, card)
    )
    if uses_marks and not marks:
        raise UsageError(
            f"camera {camera!r} has no marks in that period on this node; in the web UI, mark a "
            "false alarm as wrong, or a missed object as missing. To calibrate scores without "
            "marks, name a more accurate model with --teacher MODEL"
        )

    if uses_marks:
        marks = marks_of_models(settings, camera, marks)

    detector = None
    if uses_marks or card is None:
        detector = _marked_detector(settings, span, camera, card, marks)
    if detector is not None and uses_marks:
        stored = learn_from_marks(settings.node, span, detector, marks, progress)
        if yes and stored.proposal is not None:
            stored = confirm_update(state, camera)
        if thumbnails is not None:
            stored = replace(
                stored, report=_with_thumbnails(stored.report, span.archive, camera, thumbnails)
            )
        return _document_of(state, camera, stored)

    card = card if detector is None else detector.card
    if card is None:
        raise UsageError(
            f"camera {camera!r} has no application whose detector can be adapted; give its node's "
            "file with --config, and check that the application is not exact"
        )
    samples = recorded_samples(span.archive, camera, span.start_ns, span.end_ns, max_frames)
    return _calibrate(settings, card, camera, samples, max_frames, teacher, progress)


def _learned_ids(state: Path, camera: str) -> set[str]:
    """Returns the ids of the marks from which the updates in use have their examples."""
    heads = [model.head for model in read_heads(state, camera).values() if model.head]
    ids = {example.mark for head in heads for example in head.examples.classes}
    return ids | {example.mark for head in heads for example in head.examples.false_objects}


def _teach_more_than_scores(marks: Sequence[Verdict], card: ModelCard) -> bool:
    """Returns whether *marks* are learned as examples, even though the user has named a model."""
    has_mistakes = any(mark.verdict != "right" for mark in marks)
    return any(mark.event for mark in marks) or (has_mistakes and isinstance(card.decode, YoloX))


def _marked_detector(
    settings: Config, span: Span, camera: str, card: ModelCard | None, marks: Sequence[Verdict]
) -> CameraDetector | None:
    """Returns the camera's detector with *card*, or else the one that most *marks* may concern."""

    def mark_count(detector: CameraDetector) -> int:
        classes = set(map(str.casefold, detector.card.classes))
        return sum(mark.label.casefold() in classes for mark in marks)

    detectors = detectors_on(settings, span.archive, camera)
    if card is not None:
        detectors = [detector for detector in detectors if detector.card.digest == card.digest]
    return max(detectors, key=mark_count, default=None)


def _with_thumbnails(
    report: CorrectionReport, archive: Archive, camera: str, folder: Path
) -> CorrectionReport:
    """Writes an image of each suspect and change into *folder*, and names it in the result."""
    details = FrameDetails(archive, plan=lambda: None)

    def write_thumbnail(subject: ChangedEvent | SuspectMark, name: str) -> str | None:
        jpeg = None
        with suppress(CaptureError):  # retention has just deleted it
            jpeg = details.thumbnail(camera, subject.utc_ns, subject.box)
        if jpeg is None:
            return None
        file = folder / f"{camera}-{name}.jpg"
        file.write_bytes(jpeg)
        return str(file)

    suspects = []
    for suspect in report.suspects:
        file = write_thumbnail(suspect, f"000-suspect-{suspect.id}")
        suspects.append(replace(suspect, thumbnail=file))

    changes = []
    for number, event in enumerate(report.changes, 1):
        file = write_thumbnail(event, f"{number:03}-{event.change}")
        changes.append(replace(event, thumbnail=file))
    return replace(report, suspects=suspects, changes=changes)


def _document_of(state: Path, camera: str, stored: StoredReport) -> AdaptDocument:
    head = read_heads(state, camera).get(stored.card_digest, AdaptedModel(name=stored.model)).head
    return AdaptDocument(
        camera=camera,
        model=stored.model,
        outcome=stored.outcome,
        head=None if head is None else head.digest,
        report=stored.report,
        file=str(heads_file(state, camera)),
    )


def _calibrate(
    settings: Config,
    card: ModelCard,
    camera: str,
    samples: Iterable[SampleFrame],
    max_frames: int,
    teacher: str | None,
    progress: Progress,
) -> AdaptDocument:
    """Trains the weights of a score head on *samples*."""
    state = state_directory(settings.node)
    registry = ModelRegistry(cache_directory(settings.node))
    adapted = read_heads(state, camera).get(card.digest, AdaptedModel(name=card.name))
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


def _undo(state: Path, camera: str, card: ModelCard | None) -> AdaptDocument:
    digest = undo_update(state, camera, None if card is None else card.digest)
    model = read_heads(state, camera)[digest]
    return AdaptDocument(
        camera=camera,
        model=model.name,
        outcome="undone",
        head=None if model.head is None else model.head.digest,
        file=str(heads_file(state, camera)),
    )
