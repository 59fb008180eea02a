"""Learns an update from a camera's marks, tests it, and applies it if that is safe."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from functools import cache, partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from edgesdk.config import Config, NodeConfig, state_directory
from edgesdk.core.limits import available_bytes
from edgesdk.errors import EdgeError, UsageError
from edgesdk.graph import Application
from edgesdk.graph.node import CAMERA_DETECTIONS
from edgesdk.history.corrections.changes import EventChanges
from edgesdk.history.corrections.clips import held_out_frames
from edgesdk.history.corrections.comparison import UpdateComparison
from edgesdk.history.corrections.examples import ExampleLearner, LearningResult
from edgesdk.history.corrections.marks import group_id, marked_image, revoked_marks
from edgesdk.history.corrections.report import StoredReport, write_report
from edgesdk.history.corrections.review import review
from edgesdk.history.corrections.updates import confirm_update, withdraw_marks
from edgesdk.history.replay.configured import applications_on, recording_plan
from edgesdk.history.store.archive import Archive
from edgesdk.history.store.frame_annotations import Verdict
from edgesdk.history.store.spans import Span
from edgesdk.inference.host import cpu_seconds
from edgesdk.models import ModelCard, ModelRegistry
from edgesdk.models.score_head import EMPTY_HEAD, Corrections
from edgesdk.runtime.models.manager import Progress, open_sessions
from edgesdk.runtime.models.session import ModelLoader
from edgesdk.runtime.node_spec import cache_directory
from edgesdk.runtime.pipeline.score_heads import AdaptedModel, read_heads
from edgesdk.support.locks import locked_file
from edgesdk.support.time_units import SECOND

# In CPU seconds from the start. The rest of two minutes is for starting and stopping.
_LEARNING_CPU_S = 40
_TOTAL_CPU_S = 85
_MIN_TEST_CPU_S = 10
_MAX_MARKS = 80  # a small copy of each one's frame stays in memory
_NEEDED_MB = 180  # besides what this process holds once it has imported its modules
_BYTES_PER_PIXEL = 15  # for the frames of the decoder and the ring
_SMALLEST_RUNTIME = "onnxruntime"


class CameraDetector(NamedTuple):
    """A model that detects on a camera, the id of its operator, and the *apps* that can test it.

    *all_cards* are the models of all applications on that camera.
    """

    card: ModelCard
    operator_id: str
    apps: list[Application[Any]]
    all_cards: list[ModelCard]


def detectors_on(settings: Config, archive: Archive, camera: str) -> list[CameraDetector]:
    """Returns the detectors of the applications that run on *camera*, except exact ones.

    Raises UsageError if an application cannot be loaded, and ModelError.
    """
    apps = [app for app in applications_on(settings, camera, camera) if not app.exact]
    if not apps:
        return []
    plan = recording_plan(settings, archive, apps, camera)

    # A second instance of an operator with close() could overwrite the files of the running one.
    for planned in plan.operators:
        if planned.custom is not None and planned.custom.declares_close:
            apps = [app for app in apps if app.name not in planned.applications]

    cards = [planned.model for planned in plan.operators if isinstance(planned.model, ModelCard)]
    detectors: dict[str, CameraDetector] = {}
    for planned in plan.operators:
        card = planned.model
        if planned.kind == "detect" and isinstance(card, ModelCard) and card.backbone is None:
            detector = CameraDetector(card, planned.id, [], cards)
            users = detectors.setdefault(card.digest, detector).apps
            users += [app for app in apps if app.name in planned.applications and app not in users]
    return list(detectors.values())


def marks_of_models(settings: Config, camera: str, marks: Sequence[Verdict]) -> list[Verdict]:
    """Returns those *marks* that cannot be on the camera's own detections.

    Raises UsageError if none is left, or an application cannot be loaded.
    """
    graphs = (app.build(camera) for app in applications_on(settings, camera, camera))
    if not any(node.kind == CAMERA_DETECTIONS for graph in graphs for node in graph.nodes()):
        return list(marks)

    # Later operators, such as track, have the same name after a model and after the camera.
    model_marks = [mark for mark in marks if mark.operator == "detect"]
    if not model_marks:
        raise UsageError(
            f"camera {camera!r} makes its own detections, which no update can change; ignore that "
            "area in the editor, or raise score. For another application's model, mark its events"
        )
    return model_marks


def learn_from_marks(
    node: NodeConfig,
    span: Span,
    detector: CameraDetector,
    marks: Sequence[Verdict],
    progress: Progress,
) -> StoredReport:
    """Updates *detector* from the *marks* of one camera, and stores and returns the report.

    The update is tested on the recordings of *span*. Raises UsageError if memory is short or
    another update is being learned, and the errors of running the camera's applications.
    """
    _require_memory(span.archive, marks[0])

    state = state_directory(node)
    state.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        try:
            stack.enter_context(locked_file(state / "learning.lock", wait=False))
        except BlockingIOError:
            raise UsageError(
                "this node is already learning; try again when it has finished"
            ) from None

        camera = marks[0].camera
        stored = _tested_update(
            _cheapest_settings(node, detector.all_cards), span, detector, marks, progress
        )
        stored = replace(stored, learned_from=frozenset(map(group_id, marks)))
        write_report(state, camera, stored)
        if revoked := revoked_marks(span.archive, camera, marks):
            withdraw_marks(state, camera, [group_id(mark) for mark in revoked])
            raise UsageError("a mark was taken back or changed meanwhile; learn again")
        return stored if stored.report.concerns else confirm_update(state, camera)


def _require_memory(archive: Archive, mark: Verdict) -> None:
    rows = archive.video_rows(mark.camera, mark.utc_ns - SECOND, mark.utc_ns + SECOND)
    pixels = int(rows["width"].max(initial=0)) * int(rows["height"].max(initial=0))
    needed_mb = _NEEDED_MB + pixels * _BYTES_PER_PIXEL // 10**6
    available_mb = available_bytes() // 10**6
    if available_mb < needed_mb:
        raise UsageError(
            f"learning needs another {needed_mb} MB of memory, and only {available_mb} MB are "
            "available; stop another program or a camera, and try again"
        )


def _cheapest_settings(node: NodeConfig, cards: Sequence[ModelCard]) -> NodeConfig:
    """Returns the settings that run *cards* with the least CPU time and memory."""
    node = replace(node, threads=1)
    smallest = replace(node, backends=(_SMALLEST_RUNTIME,), devices=())
    with suppress(EdgeError), closing(_open_loader(smallest)) as loader:
        if not any(map(loader.obstacle, cards)):
            return smallest
    return node


def _open_loader(node: NodeConfig) -> ModelLoader:
    return open_sessions(ModelRegistry(cache_directory(node)), node)


def _tested_update(
    node: NodeConfig,
    span: Span,
    detector: CameraDetector,
    marks: Sequence[Verdict],
    progress: Progress,
) -> StoredReport:
    end_cpu_s = cpu_seconds(os.getpid()) + _TOTAL_CPU_S
    camera = marks[0].camera
    card = detector.card
    heads = read_heads(state_directory(node), camera)
    adapted = heads.get(card.digest, AdaptedModel(name=card.name))
    head = adapted.head or EMPTY_HEAD

    learned = _learn(node, span.archive, card, head.examples, marks, progress)
    proposal = None
    changes = None
    if learned.corrections != head.examples:
        seen_ns = max(head.seen_ns, marks[0].utc_ns)
        proposal = replace(head, corrections=learned.corrections, seen_ns=seen_ns)
        changes = EventChanges(marks)
        rows = held_out_frames(span, camera, marks, detector.operator_id)
        comparison = UpdateComparison(detector.apps, span.archive.root / camera, node, progress)
        max_cpu_s = max(_MIN_TEST_CPU_S, end_cpu_s - cpu_seconds(os.getpid()))
        comparison.run(
            changes, rows, heads, heads | {card.digest: adapted.accept(proposal)}, max_cpu_s
        )

    return StoredReport(
        model=card.name,
        card_digest=card.digest,
        report=review(learned, changes, time.time_ns()),
        outcome="refused" if proposal is None else "unconfirmed",
        proposal=proposal,
        compared_with=None if adapted.head is None else adapted.head.digest,
    )


def _learn(
    node: NodeConfig,
    archive: Archive,
    card: ModelCard,
    earlier: Corrections,
    marks: Sequence[Verdict],
    progress: Progress,
) -> LearningResult:
    end_cpu_s = time.process_time() + _LEARNING_CPU_S
    with closing(_open_loader(node)) as loader:
        learner = ExampleLearner(card, cache(partial(loader.load, card)), earlier, marks)
        for number, mark in enumerate(learner.pending_marks):
            progress("learning from the marks", number / len(learner.pending_marks))
            if number >= _MAX_MARKS or time.process_time() > end_cpu_s:
                learner.skip(
                    "there are too many for one run; learn again, or choose them with --to", mark
                )
            elif (image := marked_image(archive, mark)) is None:
                learner.skip("the video is gone", mark)
            else:
                learner.add(mark, image)
        return learner.finish()
