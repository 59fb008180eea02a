"""Verifies that this machine's backends reproduce the outputs recorded for a model card.

Each backend runs a golden input. Its outputs, and a detector's decoded boxes, are compared with the
recorded ones.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from edgesdk.errors import CardError, DeviceUnavailable, EdgeError
from edgesdk.inference import Backend, Device, LoadOptions, Session, discover, open_session
from edgesdk.inference.backend import device_errors
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import (
    Classify,
    DetectionOutput,
    Embed,
    Raw,
    SsdNms,
    TflitePostprocess,
    Variant,
    YoloNmsFree,
)
from edgesdk.models.codec import Codec
from edgesdk.models.validation.probe import (
    ProbeBox,
    distant_image,
    input_image,
    probe_boxes,
    unmatched,
)

Outcome = Literal["agrees", "disagrees", "runs", "failed", "unavailable", "absent"]
MAX_GOLDEN_BYTES = 16 << 20
SAMPLES = 64
ROUNDS = 5
TOLERANCE = 0.02  # of an output's range, for a card without golden outputs
EVIDENT = 0.1  # quantisation may remove a detection with a lower score
_SCORE_TOLERANCE = 0.2  # by which quantisation may lower a score
BUILT_IN_NMS = SsdNms | TflitePostprocess | DetectionOutput | YoloNmsFree
_REMEDY = "verify it with a photo or a camera that shows objects, or set golden.input in the card"


class GoldenOutput(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Holds samples of one output, evenly spread over it, and its extremes."""

    shape: list[int]
    low: float
    high: float
    samples: Annotated[list[float], Meta(max_length=4096)]


class GoldenDocument(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Holds outputs by role, and a detector's boxes, best first. *made_by* names the backend and
    version that produced them."""

    schema: Literal[1]
    made_by: str
    outputs: dict[str, GoldenOutput]
    detections: Annotated[list[ProbeBox], Meta(max_length=100_000)] | None = None


@dataclass(frozen=True)
class VerifyResult:
    """Holds the result of verifying one variant on one backend.

    Attributes:
        outcome: ``agrees`` or ``disagrees`` with the golden outputs, ``runs`` if there are none,
            ``failed``, ``unavailable`` (the backend) or ``absent`` (the file).
        difference: The largest difference, as a fraction of an output's range.
        detections: Decoded from the golden input, best first. None unless the model is a detector.
        comparison: The state of its comparison with the CPU, if that has decided the outcome:
            ``unchecked``, ``correct``, ``lossy`` or ``wrong``.
    """

    file: str
    backend: str
    outcome: Outcome
    detail: str = ""
    backend_version: str = ""
    executed_on: str = ""
    precision: str = ""
    device: str = ""
    difference: float | None = None
    milliseconds: float | None = None
    inferred: dict[str, str] = field(default_factory=dict)
    outputs: dict[str, GoldenOutput] = field(default_factory=dict, repr=False)
    detections: list[ProbeBox] | None = field(default=None, repr=False)
    comparison: str = ""


DeviceTest = Callable[[ModelCard, Variant, Backend, Device], VerifyResult | None]


def verify(
    card: ModelCard,
    *,
    threads: int = 0,
    recording: bool = False,
    device_test: DeviceTest | None = None,
) -> Iterator[VerifyResult]:
    """Runs the golden input through every variant on every device of the backends that the card
    names.

    Outputs and decoded detections are compared with the card's golden ones; where it has none, with
    the first run. If *recording*, the golden file is about to be written, so it may be missing.
    Yields as each run ends; failures are yielded as results, not raised. A result of *device_test*
    replaces the run in float32 on that device.
    """
    golden_entry = card.document.golden
    is_new = (
        recording
        and golden_entry is not None
        and not (card.path.parent / golden_entry.outputs).exists()
    )
    reference = None if is_new else load_golden(card)
    for variant in card.variants:
        for verdict in _run_everywhere(card, variant, threads, device_test):
            if verdict.outcome != "runs" or verdict.comparison:
                yield verdict
                continue

            min_tolerance = TOLERANCE if verdict.precision == "fp16" else 0.0
            verdict = judged(card, verdict, reference, min_tolerance)
            if verdict.outcome in ("runs", "agrees"):
                as_golden = golden_of(verdict)
                if reference is None:
                    reference = as_golden
                elif reference.detections is None:  # recorded by a release that kept none
                    reference = msgspec.structs.replace(reference, detections=as_golden.detections)
            yield verdict


def check(card: ModelCard) -> None:
    """Loads every present variant, in the first of its backends that has a free device on this
    machine, and checks the card against it.

    Raises:
        CardError: The card does not fit the model.
        ModelInvalid: The model file is damaged.
        ModelUnsupported: The backend cannot load the model.
    """
    entries = {entry.name: entry for entry in discover()}
    for variant in filter(card.is_present, card.variants):
        for name in variant.backends:
            backend = entries[name].backend if name in entries else None
            if backend is not None and entries[name].probe().available:
                try:
                    session = open_session(backend, card.model_file(variant))
                except DeviceUnavailable:  # unplugged, or another program has it
                    continue
                try:
                    Codec(card, variant, session.describe())
                finally:
                    session.unload()
                break


def record_golden(verdict: VerifyResult) -> bytes:
    """Makes the golden outputs document of a verdict that ran."""
    return msgspec.json.format(msgspec.json.encode(golden_of(verdict)), indent=1)


def golden_of(verdict: VerifyResult) -> GoldenDocument:
    """Returns the outputs and detections of *verdict* as a reference for other runs."""
    producer = f"{verdict.backend} {verdict.backend_version}"
    return GoldenDocument(1, producer, verdict.outputs, verdict.detections)


def judged(
    card: ModelCard,
    verdict: VerifyResult,
    reference: GoldenDocument | None,
    min_tolerance: float = 0.0,
) -> VerifyResult:
    """Returns *verdict*, which ran, with the outcome of comparing it with *reference*, within the
    card's tolerance or *min_tolerance*, whichever is larger.
    """
    expected = None if reference is None else reference.detections
    actual = verdict.detections
    has_boxes = actual is not None and any(box.score >= EVIDENT for box in expected or ())
    tolerance = max(
        min_tolerance, card.document.golden.tolerance if card.document.golden else TOLERANCE
    )

    difference = None
    if reference is not None and reference.outputs and verdict.outputs:
        difference = largest_difference(reference.outputs, verdict.outputs)
    if difference == math.inf and has_boxes:  # a variant may lay out its outputs differently
        difference = None

    fault = ""
    if expected is not None and actual is not None:
        fault = _detection_fault(card, expected, actual, max(tolerance, _SCORE_TOLERANCE))
    fault = fault or _output_fault(difference, tolerance)

    if fault and reference is not None:
        detail = f"differs from {reference.made_by} {fault}"
        verdict = replace(verdict, outcome="disagrees", detail=detail)
    elif actual == []:
        verdict = _without_detections(card, verdict)
    elif has_boxes or difference is not None:
        verdict = replace(verdict, outcome="agrees", detail="")
    return replace(verdict, difference=None if difference == math.inf else difference)


def _output_fault(difference: float | None, tolerance: float) -> str:
    """Describes a *difference* of the raw outputs beyond *tolerance*; empty if there is none."""
    if difference is None or difference <= tolerance:
        return ""
    amount = (
        "outputs of another shape" if difference == math.inf else f"{difference:.2g} of the range"
    )
    return f"by {amount} (allowed: {tolerance:g})"


def _without_detections(card: ModelCard, verdict: VerifyResult) -> VerifyResult:
    """Judges a detector that found nothing. Only built-in NMS explains that."""
    if verdict.outputs and not isinstance(card.decode, BUILT_IN_NMS):
        detail = f"every score is zero: the conversion may have rounded them away; or {_REMEDY}"
        return replace(verdict, outcome="failed", detail=detail)
    return replace(verdict, detail=f"no detections to compare; {_REMEDY}")


def _detection_fault(
    card: ModelCard, expected: list[ProbeBox], actual: list[ProbeBox], tolerance: float
) -> str:
    """Describes how *actual* differs from *expected*; empty if they agree."""
    best = max((box.score for box in expected + actual), default=0.0)
    # Without a detection above the card's threshold, the best one below it is the evidence.
    min_score = max(EVIDENT, min(getattr(card.decode, "score", 0.0), best))
    for fault, boxes, others in (("missing", expected, actual), ("additional", actual, expected)):
        if differing := unmatched(boxes, others, min_score=min_score, tolerance=tolerance):
            name = card.labels.get(differing[0].label_id) or f"class {differing[0].label_id}"
            return (
                f"in its detections: {fault} {name} with score {differing[0].score:.2f}; "
                f"its best score is {actual[0].score if actual else 0:.2f}"
            )
    return ""


def _run_everywhere(
    card: ModelCard, variant: Variant, threads: int, device_test: DeviceTest | None
) -> Iterator[VerifyResult]:
    """Runs *variant* on each device of each backend that may run it."""

    def not_run(backend: str, outcome: Outcome, detail: str) -> VerifyResult:
        return VerifyResult(variant.file, backend, outcome, detail)

    entries = {entry.name: entry for entry in discover()}
    # Backends that the card does not name, but that run the variants of one that it names.
    extra_backends = [
        name
        for name, entry in entries.items()
        if set(getattr(entry.backend, "runs_variants_of", ())) & set(variant.backends)
    ]

    for name in (*variant.backends, *extra_backends):
        if not card.is_present(variant):
            remedy = (
                f"edgesdk models pull {card.name}" if variant.source else "copy it to that path"
            )
            yield not_run(name, "absent", f"the file is missing: {remedy}")
            continue
        if name not in entries:
            available = ", ".join(entries)
            yield not_run(name, "unavailable", f"no such backend; available: {available}")
            continue

        backend = entries[name].backend
        probe = entries[name].probe()
        if backend is None or not probe.available:
            if name not in extra_backends:
                detail = f"{probe.detail}; {probe.next_step}" if probe.next_step else probe.detail
                yield not_run(name, "unavailable", detail)
            continue

        try:
            with device_errors(name):
                devices = backend.devices()
            no_device_reason = probe.detail or "none of its devices is available"
        except EdgeError as error:
            devices = []
            no_device_reason = str(error)
        if not devices and name not in extra_backends:
            yield not_run(name, "unavailable", no_device_reason)
        for device in devices:
            verdict = device_test(card, variant, backend, device) if device_test else None
            verdict = verdict or run_variant(card, variant, backend, device.name, threads)
            yield replace(verdict, backend_version=probe.version, device=device.name)


def run_variant(
    card: ModelCard,
    variant: Variant,
    backend: Backend,
    device: str,
    threads: int = 0,
    distance: int = 1,
) -> VerifyResult:
    """Loads *variant* on one device, and calls :func:`measure`. A failure is a result."""
    try:
        card.check_file(variant)
        with device_errors(backend.name, device):
            session = open_session(backend, card.model_file(variant), device, LoadOptions(threads))
            try:
                return measure(card, variant, session, distance, ROUNDS, backend.name)
            finally:
                session.unload()
    except EdgeError as e:
        return VerifyResult(variant.file, backend.name, "failed", str(e))


def measure(
    card: ModelCard,
    variant: Variant,
    session: Session,
    distance: int = 1,
    rounds: int = 0,
    backend: str = "",
) -> VerifyResult:
    """Runs the golden input in *session*, and times *rounds* more inferences. Raises EdgeError.

    With a *distance* above 1, the input is :func:`~edgesdk.models.validation.probe.distant_image`.
    """
    spec = session.describe()
    codec = Codec(card, variant, spec)
    feeds, geometries = codec.encode([_test_input(card, codec, distance)], codec.batch)
    outputs = session.infer(feeds)
    detections = None
    if isinstance(card.decode, Classify | Embed | Raw):
        codec.decode(outputs, geometries)
    else:
        (boxes,) = probe_boxes(codec, outputs, geometries)
        detections = boxes[:1] + [box for box in boxes[1:] if box.score >= EVIDENT / 2]

    durations = []
    for _ in range(rounds):
        start_s = time.perf_counter()
        session.infer(feeds)
        durations.append(time.perf_counter() - start_s)

    roles = codec.by_role(outputs)
    return VerifyResult(
        variant.file,
        backend or spec.backend,
        "runs",
        "no golden outputs to compare with",
        executed_on=spec.executed_on,
        precision=spec.precision,
        milliseconds=round(min(durations) * 1e3, 2) if durations else None,
        inferred=dict(codec.inferred),
        # Boxes that a runtime decodes itself correspond to no output of the file.
        outputs={} if spec.decoded else sample_outputs(card, roles),
        detections=detections,
    )


def _test_input(card: ModelCard, codec: Codec, distance: int) -> Any:
    """Returns an image for ``Codec.encode``; for a head, an example of its backbone's outputs."""
    if codec.features is not None:
        return codec.features.example()
    pixels = (
        distant_image(*codec.size, distance) if distance > 1 else input_image(card, *codec.size)
    )
    crop_box = None
    return pixels, "RGB", crop_box


def load_golden(card: ModelCard) -> GoldenDocument | None:
    """Loads the golden outputs that *card* names, None if it names none.

    :raises CardError: the file is missing or wrong.
    """
    golden = card.document.golden
    if golden is None:
        return None
    path = card.path.parent / golden.outputs
    try:
        if path.exists() and not path.is_file():
            raise CardError(f"{card.path}: golden.outputs: {path} is not a regular file")
        with path.open("rb") as f:
            raw = f.read(MAX_GOLDEN_BYTES)
        return msgspec.json.decode(raw, type=GoldenDocument)
    except OSError as e:
        reason = e.strerror or str(e)
    except msgspec.DecodeError as e:
        reason = str(e)
    raise CardError(f"{card.path}: golden.outputs: {golden.outputs!r}: {reason}")


def sample_outputs(card: ModelCard, roles: Mapping[str, NDArray[Any]]) -> dict[str, GoldenOutput]:
    """Returns the golden samples of the outputs, by role.

    For a model with built-in NMS only the scores are sampled, because rows with similar scores can
    swap.
    """
    has_nms = isinstance(card.decode, SsdNms | TflitePostprocess)
    return {
        role: _sample(array, ranked=has_nms)
        for role, array in roles.items()
        if array.size and (not has_nms or role == "scores")
    }


def _sample(array: NDArray[Any], *, ranked: bool) -> GoldenOutput:
    flat = array.astype(np.float64).ravel()
    # Infinities, as in a mask, have no difference and no place in JSON.
    finite = flat[np.isfinite(flat)]
    flat = flat.clip(finite.min(), finite.max()) if finite.size else np.sign(flat)
    if ranked:
        flat = -np.sort(-flat)
    indices = np.linspace(0, flat.size - 1, min(SAMPLES, flat.size)).round().astype(np.intp)
    samples = [round(float(v), 7) for v in flat[indices]]
    return GoldenOutput(list(array.shape), float(flat.min()), float(flat.max()), samples)


def largest_difference(
    expected: Mapping[str, GoldenOutput], actual: Mapping[str, GoldenOutput]
) -> float:
    """Returns the largest difference, as a part of an output's range; inf for other shapes."""
    worst = 0.0
    for role, reference in expected.items():
        measured = actual.get(role)
        if (
            measured is None
            or measured.shape != reference.shape
            or len(measured.samples) != len(reference.samples)
        ):
            return float("inf")
        extent = max(reference.high - reference.low, 1e-6)
        errors = np.abs(np.array(measured.samples) - np.array(reference.samples))
        difference = errors.max(initial=0.0)
        worst = max(worst, float(difference) / extent) if np.isfinite(difference) else float("inf")
    return worst
