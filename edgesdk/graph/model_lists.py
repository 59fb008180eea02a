"""Makes the models in a detector's list interchangeable.

The list's last model is the operator's own, and is *required*. Each better one is *optional*: it is
a rung that a frame uses if the site has spare capacity for it. The operator's values always have
the classes and the score scale of the last model, so nothing after it notices a change of rung.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from edgesdk.errors import GraphError
from edgesdk.graph.place import graph_error
from edgesdk.graph.plan import Card, ExecutionPlan, PlannedOperator
from edgesdk.graph.streams.detections import HIGH_SCORE, START_SCORE
from edgesdk.support.model_references import DEFAULT_REQUIREMENT, GPU_MODELS
from edgesdk.support.redaction import redact
from edgesdk.values import Detections

log = logging.getLogger(__name__)


class ListedModel(NamedTuple):
    """A better model of *detector*. *card* is that of its rung, or None while it has none."""

    detector: PlannedOperator
    reference: str
    card: Card | None

    @property
    def name(self) -> str:
        return display_name(self.reference) if self.card is None else self.card.name


def listed_models(plan: ExecutionPlan, detector: PlannedOperator) -> list[ListedModel]:
    """Returns the better models of *detector*, the best first; none unless it has their ladder."""
    if detector.index not in plan.ladders:
        return []
    rungs = plan.ladders[detector.index].rungs
    cards = {rung.number: plan.operators[rung.operator].model for rung in rungs}
    references = enumerate(detector.better_models)
    return [ListedModel(detector, reference, cards.get(number)) for number, reference in references]


def display_name(reference: str) -> str:
    """Returns *reference* without the secrets that an address may contain."""
    return redact(reference.partition("?")[0])


def check_substitute(plan: ExecutionPlan, detector: PlannedOperator, card: Card) -> None:
    """Raises GraphError unless *card* can do the work of the last model of *detector*."""
    last = detector.model
    assert last is not None
    own_classes = {name.casefold() for name in card.labels.values()}
    last_classes = {name.casefold() for name in last.labels.values()}
    missing_classes = sorted(filtered_classes(plan, detector) - own_classes)

    if card.task != "detect":
        problem = f"it has the task {card.task}"
    elif card.backbone is not None or last.backbone is not None:
        problem = "one of them runs on a backbone's outputs"
    elif getattr(card, "keypoints", None) != getattr(last, "keypoints", None):
        problem = "they have different key points"
    elif not own_classes or not last_classes:
        problem = "classes match by name, and one of their cards has no labels"
    elif missing_classes:
        problem = f"it has no class {missing_classes[0]!r}"
    elif own_classes.isdisjoint(last_classes):
        problem = "they have no class in common"
    else:
        return
    text = f"model {card.name!r} cannot replace {last.name!r}: {problem}; remove it from the list"
    raise graph_error("detect", text, detector.places[0])


def for_classes(models: Sequence[str], classes: Sequence[str], requirements: str) -> Sequence[str]:
    """Returns a list that ``init`` writes with *requirements* as its last model, because the owner
    may have changed the *classes* since. Any other list stays as it is."""
    follows_classes = models[-1] == DEFAULT_REQUIREMENT
    if tuple(models) == GPU_MODELS:
        from edgesdk.models.card import CATALOGUE, load_card

        known_classes = load_card(CATALOGUE / f"{models[-1]}.toml").classes
        follows_classes = any(name.casefold() not in known_classes for name in classes)
    return [*models[:-1], requirements] if follows_classes else models


def without_unfit_default(
    plan: ExecutionPlan, card_of: Callable[[str], Card | None]
) -> ExecutionPlan:
    """Returns *plan* without the better model of ``init``'s list, wherever that cannot replace the
    model that the requirements have selected. Operator ids stay the same."""
    best_model, _ = GPU_MODELS
    operators = list(plan.operators)
    for detector in plan.operators:
        is_default = detector.has_requirements and detector.better_models == (best_model,)
        card = card_of(best_model) if is_default else None
        if card is None:
            continue
        try:
            check_substitute(plan, detector, card)
        except GraphError:
            log.info(
                "camera %s does not use %s, which cannot do the work of the selected detector",
                detector.camera,
                best_model,
            )
            operators[detector.index] = replace(detector, better_models=())
    return replace(plan, operators=tuple(operators))


def filtered_classes(plan: ExecutionPlan, detector: PlannedOperator) -> set[str]:
    """Returns the classes that the filters after *detector* name, in lower case."""
    classes: set[str] = set()
    sources = {detector.index}
    for operator in plan.operators:
        if operator.kind in ("filter", "track") and operator.inputs[0] in sources:
            sources.add(operator.index)
            classes.update(map(str.casefold, operator.params.get("classes") or ()))
    return classes


def in_score_scale_of(detections: Detections, source: Card, target: Card) -> Detections:
    """Returns the *detections* of the model *source* with scores that reach each threshold of
    *target* where they reached that of *source*. The mapping is linear in between."""
    source_scale = score_scale(source)
    target_scale = score_scale(target)
    if source_scale == target_scale:
        return detections
    scores = np.interp(detections.scores, source_scale, target_scale)
    return replace(detections, scores=scores.astype(np.float32))


def score_scale(card: Card) -> tuple[float, ...]:
    """Returns the scores of *card* that mean the same for every model."""
    thresholds = getattr(card, "thresholds", None)  # optional for other implementations of Card
    if thresholds is None:
        return 0.0, HIGH_SCORE, START_SCORE, 1.0
    return 0.0, thresholds.high, max(thresholds.high, thresholds.start), 1.0
