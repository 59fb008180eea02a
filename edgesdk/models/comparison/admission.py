"""Admits a model to an accelerator at the fastest precision at which it agrees with the CPU."""

from __future__ import annotations

import logging
import re
import threading
from collections.abc import Callable, Collection, Mapping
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
    InferFailed,
    PrepareFailed,
    WorkerCrashed,
)
from edgesdk.inference import (
    ArtifactStore,
    Backend,
    Device,
    Probe,
    Session,
)
from edgesdk.inference.backend import Progress, load_limits
from edgesdk.inference.discovery import CPU_RUNTIMES
from edgesdk.inference.selftest import FAILED_SELF_TEST, require_correct
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import Variant
from edgesdk.models.codec import Codec
from edgesdk.models.comparison import reports, samples
from edgesdk.models.comparison.quantised import (
    cpu_session,
    gross_fault,
    reference_of,
    shows_something,
)
from edgesdk.models.comparison.rounding import SessionDifference, compare_sessions
from edgesdk.models.comparison.site_checks import SiteCheck, SiteCheckRounds
from edgesdk.models.comparison.tally import ObjectTally
from edgesdk.models.comparison.verdicts import CORRECT, Verdicts, verdict_key
from edgesdk.models.postprocess.outputs import NOT_FINITE
from edgesdk.models.validation import verify
from edgesdk.models.validation.verify import VerifyResult
from edgesdk.support.problems.kinds import Kind
from edgesdk.support.problems.problem import NodeProblem

log = logging.getLogger(__name__)

Precision = Literal["exact", "fast"]
Load = Callable[[Precision], tuple[Session, Mapping[int, int]]]
"""Returns a warmed-up session, and the duration of each batch size."""

_NOT_CHECKED = "not checked"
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
        return replace(verdict, detail=reports.NO_REFERENCE)
    return reports.on_test_images(card, verdict, reference)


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

    def tally_key(self, precision: Precision) -> str:
        parts = self.card, self.variant, self.backend, self.device, self.probe, precision
        return f"{verdict_key(*parts, for_any_size=True)}-tally"

    @property
    def chip(self) -> str:
        return self.device.chip(self.backend.name)

    def refusal(self, fault: str, *, is_on_site: bool = False) -> DeviceUnavailable:
        return DeviceUnavailable(
            f"{fault}; {reports.retest_advice(self.card, needs_objects=is_on_site)}",
            backend=self.backend.name,
            device=self.device.name,
            detail=reports.WRONG,
        )

    def refusal_on_site(self, tally: ObjectTally) -> DeviceUnavailable:
        fault = reports.fault_of(self.variant.file, self.device.name, tally)
        return self.refusal(fault, is_on_site=True)


class Admission(NamedTuple):
    """Holds the result of a :data:`Load` that may get frames.

    *is_confirmed* means that it has just agreed with the same file on the CPU. *fallback* explains
    why it uses float32. Unless it *has_reference*, nothing could be compared with it.
    """

    session: Session
    costs: Mapping[int, int]
    is_confirmed: bool = False
    fallback: str = ""
    has_reference: bool = True

    @property
    def precision(self) -> Precision:
        return "exact" if self.fallback else "fast"


class CpuComparison:
    """Keeps a node's devices from running models whose results are wrong on them. Thread-safe.

    Verdicts are remembered in *store*; with *retests*, earlier ones are replaced. Only wrong
    results exclude a device for good, since any other failure may pass.

    Attributes:
        rounds: Set on a node, which finishes comparisons on its own frames.
        on_wrong: Called from any thread when those frames have shown wrong results.
    """

    def __init__(self, store: ArtifactStore | None = None, *, retests: bool = False) -> None:
        self.rounds: SiteCheckRounds | None = None
        self.on_wrong: Callable[[], object] = lambda: None
        self._store = store
        self.verdicts = Verdicts(store)
        self._retests = retests
        self._fallbacks: dict[str, dict[str, str]] = {}
        self._problems: dict[tuple[str, str], NodeProblem] = {}  # by card digest and device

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
        fallbacks.pop(candidate.chip, None)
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
                self.verdicts.put(unbuildable_key, str(error))
            raise

        self.verdicts.forget(unbuildable_key)
        if is_lasting:  # the device works, so the precision was the cause
            self.verdicts.put(candidate.key("fast"), fault)
        fallback = f"uses float32, because float16 failed: {fault}"
        log.warning("%s on %s %s", candidate.card.name, candidate.device.name, fallback)
        fallbacks[candidate.chip] = fallback
        return admission._replace(fallback=fallback)

    def forget_overflow(self, candidate: Candidate) -> None:
        """Lets the next start use float16 again, because float32 fails on real frames too."""
        key = candidate.key("fast")
        if self.verdicts.get(key) == _OVERFLOW:
            self.verdicts.forget(key)

    def _stored(self, key: str) -> str:
        return "" if self._retests else self.verdicts.get(key)

    def stored_tally(self, candidate: Candidate) -> ObjectTally:
        """Returns the tally at the precision that nodes use for *candidate*."""
        fast_tally = self.verdicts.get_tally(candidate.tally_key("fast"))
        is_refused = self.verdicts.get(candidate.key("fast")) not in ("", CORRECT)
        if candidate.has_float32 and (is_refused or fast_tally.verdict == "wrong"):
            return self.verdicts.get_tally(candidate.tally_key("exact"))
        return fast_tally

    def site_refusal(self, candidate: Candidate) -> str:
        """Returns why real frames have excluded *candidate* at every precision, or else ""."""
        if not candidate.is_compared or not candidate.card.is_present(candidate.variant):
            return ""
        tally = self.stored_tally(candidate)
        if tally.verdict != "wrong":
            return ""
        self._note(candidate, tally)
        return str(candidate.refusal_on_site(tally))

    def site_check(
        self, candidate: Candidate, admission: Admission, codec: Codec
    ) -> SiteCheck | None:
        """Returns the check that real frames must finish for *admission*, if there is one.

        Raises EdgeError.
        """
        if self.rounds is None or not candidate.is_compared:
            return None
        card = candidate.card
        key = candidate.tally_key(admission.precision)
        tally = self.verdicts.get_tally(key)

        constant = None
        if not admission.has_reference:
            subject = f"{candidate.variant.file} on {candidate.device.name}"
            remark = ""
            if samples.has_only_zero_scores(codec, admission.session):
                remark = f" ({reports.ZERO_SCORES})"
            log.info("%s is not checked%s: %s", subject, remark, reports.NO_REFERENCE)
            if not tally.has_output:
                constant = samples.constant_result(codec, admission.session)
        self._note(candidate, tally, constant)

        can_count = admission.has_reference and samples.has_objects(card)
        can_count = can_count and bool(samples.cpu_variants(card))
        if tally.verdict != "unchecked" or (constant is None and not can_count):
            return None

        def on_change(changed: ObjectTally) -> None:
            self.verdicts.put_tally(key, changed)
            self._note(candidate, changed)
            if changed.verdict == "correct":
                self.verdicts.put(candidate.key(admission.precision), CORRECT)
                log.info("%s is correct on %s: %s", card.name, candidate.device.name, changed)
            elif changed.verdict == "wrong":
                self.on_wrong()

        return SiteCheck(self.rounds, card, codec, admission.session, tally, on_change, constant)

    def problems(self, digests: Collection[str]) -> list[NodeProblem]:
        """Returns what real frames have shown about the models *digests*."""
        problems = self._problems.copy()
        return [problem for (digest, _), problem in problems.items() if digest in digests]

    def _note(
        self, candidate: Candidate, tally: ObjectTally, constant: bytes | None = None
    ) -> None:
        """Lists and logs the problem that *tally* or a *constant* result shows, or removes it."""
        file = candidate.variant.file
        device = candidate.device.name
        key = candidate.card.digest, candidate.chip
        kind: Kind = "accuracy"
        if tally.verdict == "wrong":
            text = str(candidate.refusal_on_site(tally))
        elif tally.verdict == "lossy":
            text = reports.loss_of(file, device, tally)
        elif constant is not None:
            kind = "configuration"
            text = f"{file} on {device}: {reports.CONSTANT}"
        else:
            self._problems.pop(key, None)
            return

        problem = NodeProblem(kind, f"{candidate.card.name} on {candidate.chip}", text)
        if self.rounds is not None and self._problems.get(key) != problem:
            log.warning("%s", text)
        self._problems[key] = problem

    def _attempt(
        self,
        candidate: Candidate,
        precision: Precision,
        load: Load,
        progress: Progress | None,
        cancel: threading.Event | None,
    ) -> Admission:
        """Loads *candidate* at one precision, and compares it unless it has a verdict."""
        tally_key = candidate.tally_key(precision)
        tally = self.verdicts.get_tally(tally_key)
        if tally.verdict == "wrong":  # the test images cannot refute that
            self._note(candidate, tally)
            raise candidate.refusal_on_site(tally)

        key = candidate.key(precision)
        unchecked_key = f"{key}-unchecked"
        verdict = self._stored(key) or self._stored(unchecked_key)
        if not verdict:
            require_correct(candidate.backend, candidate.device, self._store, precision, cancel)
        elif verdict not in (CORRECT, _NOT_CHECKED):
            raise candidate.refusal(verdict)

        with load_limits(cancel):
            session, costs = load(precision)
        if verdict:
            return Admission(session, costs)

        try:
            if cancel is not None and cancel.is_set():
                raise Cancelled(f"loading {candidate.card.name} was cancelled")
            if progress is not None:
                progress(1.0, "comparing with the CPU")
            difference, is_same_file = _compare(candidate, session, precision)
            if difference is not None and difference.fault:
                file = candidate.variant.file
                verdict = reports.fault_of(file, candidate.device.name, difference.fault)
                self.verdicts.put(key, verdict)
                raise candidate.refusal(verdict)
        except BaseException:
            session.unload()
            raise

        self.verdicts.forget(key)
        self.verdicts.forget(unchecked_key)
        if difference is None:  # the CPU may be able to run it at the next start
            return Admission(session, costs, has_reference=False)

        if difference.is_conclusive:
            self.verdicts.put(key, CORRECT)
            self.verdicts.put_tally(tally_key, msgspec.structs.replace(tally, is_exempt=True))
        else:
            self.verdicts.put(unchecked_key, _NOT_CHECKED)
        return Admission(session, costs, is_same_file and difference.is_conclusive)


def _is_lasting(error: BackendError) -> bool:
    """Returns whether *error* is a new failure that another attempt would repeat."""
    if isinstance(error, DeviceLost | DeviceUnavailable):
        return error.detail == FAILED_SELF_TEST and not _TRANSIENT.search(str(error))
    return not _TRANSIENT.search(f"{error} {error.detail}")


def _compare(
    candidate: Candidate, session: Session, precision: Precision
) -> tuple[SessionDifference | None, bool]:
    """Returns how *session* differs on the test images, and whether the reference was the same
    file on the CPU. The difference is None if there is no reference.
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
                return compare_sessions(card, variant, on_cpu, session, is_strict=is_strict), True

        reference, distance = reference_of(card, candidate.backend.name)
        result = verify.measure(card, variant, session, distance)
    except CardError:  # a golden file is missing, which `models verify` reports
        return None, False
    except InferFailed as error:
        if error.detail != NOT_FINITE:
            raise
        return SessionDifference(NOT_FINITE, True), False
    if reference is None:
        return None, False

    # A few drawn objects say little about quantisation, so real ones decide wherever they can.
    can_count = samples.has_objects(card) and bool(samples.cpu_variants(card))
    is_conclusive = shows_something(reference) and not can_count
    return SessionDifference(gross_fault(card, reference, result), is_conclusive), False
