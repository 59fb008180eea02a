"""Compares an accelerator's variant of a model with the card's variant for the CPU.

Coral, Hailo and Rockchip devices have no self-test, so this is their only evidence. Their variants
are quantised, which leaves three outcomes: the results agree, they are wrong beyond what
quantisation can explain, or they lie in between. Only wrong results take a device out of service.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from edgesdk.errors import CardError, DeviceUnavailable, EdgeError
from edgesdk.inference import Backend, Device, Session, discover, open_session
from edgesdk.inference.backend import PROCESSOR
from edgesdk.inference.selftest import self_test_of
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import Classify, Variant
from edgesdk.models.validation import verify
from edgesdk.models.validation.probe import ProbeBox, same_object
from edgesdk.models.validation.verify import GoldenDocument, GoldenOutput, VerifyResult

# Quantisation does not move a score from above the first to below the second.
_CONFIDENT_SCORE = 0.5
_TRACE_SCORE = 0.05
# Nor does it round a score above this to zero.
_VISIBLE_SCORE = 0.25
# The limits of the RMS error, as fractions of the reference's standard deviation and of its range.
_MAX_ERROR_OF_DEVIATION = 0.7
_MAX_ERROR_OF_RANGE = 0.1
_TO_CONFIRM = "to confirm it, set golden.input in the card to an image from your camera"
# The test figures are also drawn this many times smaller, since some detectors find only those.
_SHRINK_FACTORS = (3, 6)


class _Reference(NamedTuple):
    """The expected result, if there is one, for the test image at *distance*."""

    result: GoldenDocument | None
    distance: int = 1


def compare_with_cpu(card: ModelCard, file: Path, backend: Backend, device: str) -> VerifyResult:
    """Runs the variant of *card* at *file* on one device, and compares it with the CPU.

    The outcome is ``disagrees`` for results that nodes refuse, and ``runs``, with the reason and
    the remedy, if the comparison proves nothing. Raises CardError if the golden file is wrong.
    """
    variant = next(
        candidate for candidate in card.variants if card.model_file(candidate).path == file
    )
    reference, distance = _reference(card, backend.name)
    verdict = verify.run_variant(card, variant, backend, device, distance=distance)
    verdict = replace(verdict, device=device)

    if verdict.outcome != "runs":
        return verdict
    if reference is None:
        return replace(verdict, detail="add a variant for the CPU to its card")
    if fault := gross_fault(card, reference, verdict):
        return replace(verdict, outcome="disagrees", detail=fault)

    if any(box.score >= verify.EVIDENT for box in reference.detections or ()):
        # Quantisation may move the many rows without an object by any amount.
        reference = msgspec.structs.replace(reference, outputs={})
    verdict = verify.judged(card, verdict, reference, verify.TOLERANCE)
    if verdict.outcome == "disagrees":
        detail = f"it {verdict.detail}, which quantisation may explain; {_TO_CONFIRM}"
        return replace(verdict, outcome="runs", detail=detail)
    return verdict if verdict.outcome == "agrees" else replace(verdict, outcome="runs")


class CpuComparison:
    """Keeps a node's devices from running models whose results are wrong on them. Not thread-safe.

    It remembers its refusals, because a node looks for unused devices periodically.
    """

    def __init__(self) -> None:
        # The fault by card digest, variant file, backend and device.
        self._refused: dict[tuple[str, str, str, str], str] = {}
        # The last reference, and its card digest and backend: the cores of one NPU share it.
        self._reference_key = "", ""
        self._last_reference = _Reference(None)

    def require_correct(
        self,
        card: ModelCard,
        variant: Variant,
        backend: Backend,
        device: Device,
        session: Session | None = None,
    ) -> None:
        """Raises DeviceUnavailable if *variant* gives wrong results on *device*.

        It is tested in *session*; without one, only earlier refusals count. Devices with a
        self-test, and cards without a reference, are not compared.
        """
        key = card.digest, variant.file, backend.name, device.name
        is_local = device.kind not in ("cpu", "other")
        if session is not None and is_local and self_test_of(backend, device.name) is None:
            try:
                if fault := self._fault(card, variant, backend.name, session):
                    self._refused[key] = fault
            except CardError:  # a golden file is missing, which `models verify` reports
                return
        if key in self._refused:
            raise DeviceUnavailable(
                f"{variant.file} gives wrong results on {device.name}: {self._refused[key]}; "
                "check its conversion and its card, then see: edgesdk doctor",
                backend=backend.name,
                device=device.name,
            )

    def _fault(self, card: ModelCard, variant: Variant, backend: str, session: Session) -> str:
        if self._reference_key != (card.digest, backend):
            self._last_reference = _reference(card, backend)
            self._reference_key = card.digest, backend
        reference, distance = self._last_reference
        if reference is None:
            return ""
        return gross_fault(card, reference, verify.measure(card, variant, session, distance))


def gross_fault(card: ModelCard, reference: GoldenDocument, verdict: VerifyResult) -> str:
    """Describes how *verdict* differs from *reference* beyond quantisation; "" if it does not."""
    expected = reference.detections
    actual = verdict.detections
    if expected is None or actual is None:
        for role, output in reference.outputs.items():
            if _is_unrelated(output, verdict.outputs.get(role), isinstance(card.decode, Classify)):
                return f"its output {role!r} is far from that of {reference.made_by}"
        return ""

    # Built-in NMS drops the low scores, so only raw scores can show that a model is blind.
    has_raw_scores = verdict.outputs and not isinstance(card.decode, verify.BUILT_IN_NMS)
    min_score = _VISIBLE_SCORE if has_raw_scores and not actual else _CONFIDENT_SCORE
    missed = _best_unconfirmed_box(expected, actual, min_score)
    invented = _best_unconfirmed_box(actual, expected, _CONFIDENT_SCORE)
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
    traces = [other for other in others if other.score >= _TRACE_SCORE]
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
    if is_scores and np.abs(error).max() <= _CONFIDENT_SCORE:  # uncertain classes may swap places
        return actual.high == actual.low and expected.high - expected.low > _VISIBLE_SCORE

    limit = max(
        _MAX_ERROR_OF_DEVIATION * np.std(expected.samples),
        _MAX_ERROR_OF_RANGE * (expected.high - expected.low),
    )
    is_constant = actual.high == actual.low
    rms_error = np.sqrt(np.mean(error**2))
    return bool(is_constant or rms_error > limit)


def _reference(card: ModelCard, backend: str) -> _Reference:
    """Returns the result of a variant on the CPU, or else the card's golden outputs.

    Neither may come from *backend* itself. Raises CardError if the golden file is wrong.
    """
    for variant in filter(card.is_present, card.variants):
        for entry in discover():
            if entry.name == backend or entry.name not in variant.backends:
                continue
            if entry.backend is not None and entry.probe().available:
                with suppress(EdgeError):
                    return _on_cpu(card, variant, entry.backend)

    golden = verify.load_golden(card)
    if golden is None or golden.made_by.split(" ")[0] == backend:
        return _Reference(None)
    return _Reference(golden)


def _on_cpu(card: ModelCard, variant: Variant, backend: Backend) -> _Reference:
    """Runs *variant* on the test image in which it detects most confidently. Raises EdgeError."""
    has_own_image = card.document.golden is not None and card.document.golden.input is not None
    card.check_file(variant)
    session = open_session(backend, card.model_file(variant), PROCESSOR)
    try:
        results = {1: verify.measure(card, variant, session)}
        if results[1].detections is not None and not has_own_image:
            results |= {
                distance: verify.measure(card, variant, session, distance)
                for distance in _SHRINK_FACTORS
            }
    finally:
        session.unload()

    def best_score(distance: int) -> float:
        return max([0, *(box.score for box in results[distance].detections or ())])

    best_distance = max(results, key=best_score)
    best_result = replace(results[best_distance], backend_version="on the CPU")
    return _Reference(verify.golden_of(best_result), best_distance)
