"""Compares an accelerator's variant of a model with the card's variant for the CPU.

This is the comparison on the test images, before the device gets frames. Such variants are
quantised, so it takes a device out of service only for results that quantisation cannot explain.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from edgesdk.errors import EdgeError
from edgesdk.inference import BackendEntry, LoadOptions, Session, discover, open_session
from edgesdk.inference.backend import PROCESSOR, device_errors
from edgesdk.inference.discovery import own_runtime
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import Classify, Variant
from edgesdk.models.comparison.tally import CONFIDENT_SCORE, TRACE_SCORE
from edgesdk.models.validation import verify
from edgesdk.models.validation.probe import SHRINK_FACTORS, ProbeBox, same_object
from edgesdk.models.validation.verify import GoldenDocument, GoldenOutput, VerifyResult

VISIBLE_SCORE = 0.25  # a box from this score is an object, which quantisation cannot round away
# The limits of the RMS error, as fractions of the reference's standard deviation and of its range.
_MAX_ERROR_OF_DEVIATION = 0.7
_MAX_ERROR_OF_RANGE = 0.1


class Reference(NamedTuple):
    """The expected result, if there is one, for the test image at *distance*."""

    result: GoldenDocument | None
    distance: int = 1


def shows_something(reference: GoldenDocument) -> bool:
    """Returns whether *reference* can serve for a comparison. A detector's needs an object."""
    boxes = reference.detections
    return boxes is None or any(box.score >= VISIBLE_SCORE for box in boxes)


def gross_fault(card: ModelCard, reference: GoldenDocument, verdict: VerifyResult) -> str:
    """Describes how *verdict* differs from *reference* beyond quantisation; "" if it does not."""
    expected = reference.detections
    actual = verdict.detections
    if not shows_something(reference):
        return ""
    if expected is None or actual is None:
        for role, output in reference.outputs.items():
            if _is_unrelated(output, verdict.outputs.get(role), isinstance(card.decode, Classify)):
                return f"its output {role!r} is far from that of {reference.made_by}"
        return ""

    # Built-in NMS drops the low scores, so only raw scores can show that a model is blind.
    has_raw_scores = verdict.outputs and not isinstance(card.decode, verify.BUILT_IN_NMS)
    min_score = VISIBLE_SCORE if has_raw_scores and not actual else CONFIDENT_SCORE
    missed = _best_unconfirmed_box(expected, actual, min_score)
    invented = _best_unconfirmed_box(actual, expected, CONFIDENT_SCORE)
    differing = missed or invented
    if not differing:
        return ""
    name = card.labels.get(differing.label_id) or f"class {differing.label_id}"
    if missed:
        return (
            f"it misses every object that {reference.made_by} detects ({name}, "
            f"{differing.score:.2f})"
        )
    return (
        f"it detects only objects that {reference.made_by} does not ({name}, {differing.score:.2f})"
    )


def _best_unconfirmed_box(
    boxes: Sequence[ProbeBox], others: Sequence[ProbeBox], min_score: float
) -> ProbeBox | None:
    """Returns the best of the *boxes* that reach *min_score*, unless *others* confirms any of them.

    *boxes* are sorted best first.
    """
    confident_boxes = [box for box in boxes if box.score >= min_score]
    traces = [other for other in others if other.score >= TRACE_SCORE]
    for box in confident_boxes:
        for trace in traces:
            if trace.label_id == box.label_id and same_object(box.box, trace.box):
                return None
    return confident_boxes[0] if confident_boxes else None


def _is_unrelated(expected: GoldenOutput, actual: GoldenOutput | None, is_scores: bool) -> bool:
    if actual is None or actual.shape != expected.shape:
        return False  # a variant may lay out its outputs differently
    if len(actual.samples) != len(expected.samples) or not expected.high > expected.low:
        return False

    error = np.subtract(actual.samples, expected.samples)
    if not np.isfinite(error).all():
        return True
    if is_scores and np.abs(error).max() <= CONFIDENT_SCORE:  # uncertain classes may swap places
        return actual.high == actual.low and expected.high - expected.low > VISIBLE_SCORE

    limit = max(
        _MAX_ERROR_OF_DEVIATION * np.std(expected.samples),
        _MAX_ERROR_OF_RANGE * (expected.high - expected.low),
    )
    is_constant = actual.high == actual.low
    rms_error = np.sqrt(np.mean(error**2))
    return bool(is_constant or rms_error > limit)


def reference_of(card: ModelCard, backend: str) -> Reference:
    """Returns the result of a variant on the CPU, or else the card's golden outputs.

    The latter may not come from *backend* itself. Raises CardError if the golden file is wrong.
    """
    for variant in filter(card.is_present, card.variants):
        with suppress(EdgeError), cpu_session(card, variant) as session:
            if session is not None:
                return _on_cpu(card, variant, session)

    golden = verify.load_golden(card)
    if golden is None or golden.made_by.split(" ")[0] == backend:
        return Reference(None)
    return Reference(golden)


@contextmanager
def cpu_session(
    card: ModelCard, variant: Variant, *, threads: int = 0, needs_own_runtime: bool = False
) -> Iterator[Session | None]:
    """Loads *variant* on the CPU in float32 for the block. Yields None if no backend can.

    It prefers the format's own runtime. Unless it *needs_own_runtime*, one that is already imported
    comes first, since that takes no further memory.
    """

    def rank(entry: BackendEntry) -> tuple[bool, bool]:
        is_free = entry.name in sys.modules and not needs_own_runtime
        return not is_free, entry.name != own_runtime(variant.file)

    session = None
    options = LoadOptions(threads)
    for entry in sorted(discover(), key=rank):
        if entry.name in variant.backends and entry.backend is not None and entry.probe().available:
            with suppress(EdgeError), device_errors(entry.name):
                session = open_session(entry.backend, card.model_file(variant), PROCESSOR, options)
                break
    try:
        yield session
    finally:
        if session is not None:
            session.unload()


def _on_cpu(card: ModelCard, variant: Variant, session: Session) -> Reference:
    """Runs *variant* on the test image in which it detects most confidently. Raises EdgeError."""
    has_own_image = card.document.golden is not None and card.document.golden.input is not None
    results = {1: verify.measure(card, variant, session)}
    if results[1].detections is not None and not has_own_image:
        for distance in SHRINK_FACTORS:
            results[distance] = verify.measure(card, variant, session, distance)

    def best_score(distance: int) -> float:
        return max([0, *(box.score for box in results[distance].detections or ())])

    best_distance = max(results, key=best_score)
    best_result = replace(results[best_distance], backend_version="on the CPU")
    return Reference(verify.golden_of(best_result), best_distance)
