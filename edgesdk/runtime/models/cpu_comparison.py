"""Admits a model to an accelerator at the fastest precision at which it agrees with the CPU."""

from __future__ import annotations

import logging
import re
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from edgesdk.errors import (
    BackendError,
    Cancelled,
    CardError,
    DeviceLost,
    DeviceUnavailable,
    EdgeError,
    InferFailed,
    PrepareFailed,
    WorkerCrashed,
)
from edgesdk.inference import (
    ArtifactStore,
    Backend,
    Device,
    LoadOptions,
    Probe,
    Session,
    open_session,
)
from edgesdk.inference.backend import Progress, device_errors, load_limits
from edgesdk.inference.discovery import CPU_RUNTIMES
from edgesdk.inference.selftest import FAILED_SELF_TEST, require_correct
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import Variant
from edgesdk.models.postprocess.outputs import NOT_FINITE
from edgesdk.models.validation import verify
from edgesdk.models.validation.verify import VerifyResult
from edgesdk.runtime.models.comparison.quantised import cpu_session, gross_fault, reference_of
from edgesdk.runtime.models.comparison.rounding import rounding_fault
from edgesdk.runtime.models.comparison.verdicts import CORRECT, Verdicts, verdict_key

log = logging.getLogger(__name__)

Precision = Literal["exact", "fast"]
Load = Callable[[Precision], tuple[Session, Mapping[int, int]]]
"""Returns a warmed-up session, and the duration of each batch size."""

_TO_CONFIRM = "to confirm it, set golden.input in the card to an image from your camera"
_WRONG = "wrong results"
_OVERFLOW = f"{NOT_FINITE} on a camera's frames"
# Drivers report a lack of memory as any kind of error, and the kernel answers it with SIGKILL.
_TRANSIENT = re.compile(r"memory|alloc|resources|busy|SIGKILL|SIGTERM|did not respond", re.I)


def compare_with_cpu(card: ModelCard, file: Path, backend: Backend, device: str) -> VerifyResult:
    """Runs the variant of *card* at *file* on one device, and compares it with the CPU.

    The outcome is ``disagrees`` for results that nodes refuse, and ``runs``, with the reason and
    the remedy, if the comparison proves nothing. Raises CardError if the golden file is wrong.
    """
    variant = next(
        candidate for candidate in card.variants if card.model_file(candidate).path == file
    )
    reference, distance = reference_of(card, backend.name)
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


@dataclass(frozen=True)
class Candidate:
    """Describes a variant of a card on one device."""

    card: ModelCard
    variant: Variant
    backend: Backend
    device: Device
    probe: Probe

    @property
    def is_compared(self) -> bool:
        """Returns whether the device is a local accelerator, which includes OpenVINO's AUTO."""
        if self.device.kind == "other":
            return self.backend.name in CPU_RUNTIMES
        return self.device.kind != "cpu"

    @property
    def has_float32(self) -> bool:
        return self.device.kind not in ("npu", "tpu")

    def key(self, precision: Precision) -> str:
        return verdict_key(
            self.card, self.variant, self.backend, self.device, self.probe, precision
        )

    def refusal(self, fault: str) -> DeviceUnavailable:
        return DeviceUnavailable(
            f"{fault}; to test it again, run: edgesdk models verify {self.card.name}",
            backend=self.backend.name,
            device=self.device.name,
            detail=_WRONG,
        )


class Admission(NamedTuple):
    """Holds the result of a :data:`Load` that may get frames.

    *is_confirmed* means that it has just agreed with the same file on the CPU. *fallback* explains
    why it uses float32.
    """

    session: Session
    costs: Mapping[int, int]
    is_confirmed: bool = False
    fallback: str = ""


class CpuComparison:
    """Keeps a node's devices from running models whose results are wrong on them. Thread-safe.

    Verdicts are remembered in *store*; with *retests*, earlier ones are replaced. Only wrong
    results exclude a device for good, since any other failure may pass.
    """

    def __init__(self, store: ArtifactStore | None = None, *, retests: bool = False) -> None:
        self._store = store
        self._verdicts = Verdicts(store)
        self._retests = retests
        self._fallbacks: dict[str, dict[str, str]] = {}

    def fallbacks(self, card: ModelCard) -> dict[str, str]:
        """Returns why the latest load of *card* uses float32, by physical device."""
        return dict(self._fallbacks.get(card.name, {}))

    def admit(
        self,
        candidate: Candidate,
        load: Load,
        progress: Progress | None = None,
        cancel: threading.Event | None = None,
        *,
        has_overflowed: bool = False,
    ) -> Admission:
        """Loads *candidate* at its runtime's default precision. If that fails or *has_overflowed*
        on real frames, it uses float32.

        Raises DeviceUnavailable if its results are wrong, and the errors of *load*.
        """
        if not candidate.is_compared:
            return Admission(*load("fast"))

        fallbacks = self._fallbacks.setdefault(candidate.card.name, {})
        physical_device = candidate.device.chip(candidate.backend.name)
        fallbacks.pop(physical_device, None)
        fault = _OVERFLOW
        is_lasting = True
        # Holds the error of a model that builds at no precision. One attempt per start is enough.
        unbuildable_key = f"{candidate.key('exact')}-unbuildable"
        try:
            if not has_overflowed:
                return self._attempt(candidate, "fast", load, progress, cancel)
        except (PrepareFailed, InferFailed, WorkerCrashed, DeviceLost, DeviceUnavailable) as error:
            is_unbuildable = isinstance(error, PrepareFailed) and self._stored(unbuildable_key)
            if is_unbuildable or not candidate.has_float32:
                raise
            fault = str(error)
            is_lasting = _is_lasting(error) and self._stored(candidate.key("fast")) != CORRECT

        try:
            admission = self._attempt(candidate, "exact", load, progress, cancel)
        except PrepareFailed as error:
            if is_lasting and not has_overflowed and _is_lasting(error):
                self._verdicts.put(unbuildable_key, str(error))
            raise

        self._verdicts.forget(unbuildable_key)
        if is_lasting:  # the device works, so the precision was the cause
            self._verdicts.put(candidate.key("fast"), fault)
        fallback = f"uses float32, because float16 failed: {fault}"
        log.warning("%s on %s %s", candidate.card.name, candidate.device.name, fallback)
        fallbacks[physical_device] = fallback
        return admission._replace(fallback=fallback)

    def forget_overflow(self, candidate: Candidate) -> None:
        """Lets the next start use float16 again, because float32 fails on real frames too."""
        key = candidate.key("fast")
        if self._verdicts.get(key) == _OVERFLOW:
            self._verdicts.forget(key)

    def _stored(self, key: str) -> str:
        return "" if self._retests else self._verdicts.get(key)

    def test_device(
        self, card: ModelCard, variant: Variant, backend: Backend, device: Device
    ) -> VerifyResult | None:
        """Runs *variant* as a node does. Returns None unless *device* is a local accelerator."""
        candidate = Candidate(card, variant, backend, device, backend.probe())
        if not candidate.is_compared:
            return None

        def load(precision: Precision) -> tuple[Session, Mapping[int, int]]:
            options = LoadOptions(precision=precision, store=self._store)
            return open_session(backend, card.model_file(variant), device.name, options), {}

        try:
            card.check_file(variant)
            with device_errors(backend.name, device.name):
                admission = self.admit(candidate, load)
                try:
                    result = verify.measure(card, variant, admission.session, rounds=verify.ROUNDS)
                finally:
                    admission.session.unload()
        except EdgeError as error:
            is_wrong = isinstance(error, BackendError) and error.detail == _WRONG
            outcome: verify.Outcome = "disagrees" if is_wrong else "failed"
            return VerifyResult(variant.file, backend.name, outcome, str(error))

        if admission.is_confirmed and result.detections != []:
            return replace(result, outcome="agrees", detail=admission.fallback)
        return replace(result, detail=admission.fallback or result.detail)

    def _attempt(
        self,
        candidate: Candidate,
        precision: Precision,
        load: Load,
        progress: Progress | None,
        cancel: threading.Event | None,
    ) -> Admission:
        """Loads *candidate* at one precision, and compares it unless it has a verdict."""
        key = candidate.key(precision)
        verdict = self._stored(key)
        if not verdict:
            require_correct(candidate.backend, candidate.device, self._store, precision, cancel)
        elif verdict != CORRECT:
            raise candidate.refusal(verdict)

        with load_limits(cancel):
            session, costs = load(precision)
        if verdict == CORRECT:
            return Admission(session, costs)

        try:
            if cancel is not None and cancel.is_set():
                raise Cancelled(f"loading {candidate.card.name} was cancelled")
            if progress is not None:
                progress(1.0, "comparing with the CPU")
            fault, is_same_file = _compare(candidate, session, precision)
            if fault:
                file = candidate.variant.file
                verdict = f"{file} gives {_WRONG} on {candidate.device.name}: {fault}"
                self._verdicts.put(key, verdict)
                raise candidate.refusal(verdict)
        except BaseException:
            session.unload()
            raise

        if fault is None:  # the CPU may be able to run it at the next start
            self._verdicts.forget(key)
        else:
            self._verdicts.put(key, CORRECT)
        return Admission(session, costs, is_same_file)


def _is_lasting(error: BackendError) -> bool:
    """Returns whether *error* is a new failure that another attempt would repeat."""
    if isinstance(error, DeviceLost | DeviceUnavailable):
        return error.detail == FAILED_SELF_TEST and not _TRANSIENT.search(str(error))
    return not _TRANSIENT.search(f"{error} {error.detail}")


def _compare(
    candidate: Candidate, session: Session, precision: Precision
) -> tuple[str | None, bool]:
    """Returns the fault of *session*, and whether the reference was the same file on the CPU.

    The fault is empty if the results agree, and None if there is no reference.
    """
    card = candidate.card
    variant = candidate.variant
    is_strict = precision == "fast" and candidate.has_float32
    try:
        with cpu_session(card, variant) as on_cpu:
            if on_cpu is not None and "int8" not in (
                variant.precision,
                on_cpu.describe().precision,
            ):
                return rounding_fault(card, variant, on_cpu, session, is_strict=is_strict), True

        reference, distance = reference_of(card, candidate.backend.name)
        result = verify.measure(card, variant, session, distance)
    except CardError:  # a golden file is missing, which `models verify` reports
        return None, False
    except InferFailed as error:
        if error.detail != NOT_FINITE:
            raise
        return NOT_FINITE, False
    return None if reference is None else gross_fault(card, reference, result), False
