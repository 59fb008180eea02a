"""Compares a runtime on the CPU with the one whose makers define the file's format.

Both compute the same file, so their raw numbers can be compared without any object. They differ
where 8-bit sums saturate, as OpenVINO's do on an x86 CPU without VNNI.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Sequence
from typing import Literal

import numpy as np

from edgesdk.errors import BackendError, EdgeError
from edgesdk.inference import ArtifactStore, Session
from edgesdk.inference.discovery import CPU_RUNTIMES, own_runtime
from edgesdk.inference.host import processor
from edgesdk.models.codec import Codec
from edgesdk.models.comparison.admission import Candidate
from edgesdk.models.comparison.quantised import cpu_session
from edgesdk.models.comparison.rounding import (
    best_score,
    compare_sessions,
    comparison_images,
    run_image,
)
from edgesdk.models.comparison.samples import cpu_runtimes
from edgesdk.models.comparison.verdicts import CORRECT, Verdicts
from edgesdk.models.memory import has_spare_memory
from edgesdk.models.validation.verify import BUILT_IN_NMS

log = logging.getLogger(__name__)

# With five 8-bit YOLO files, rounding moved the best score by up to 0.04, and the output by up to
# 0.13 of its standard deviation. Saturation moved them by 0.18 and 0.22 at least.
_MAX_SCORE_ERROR = 0.1
_MAX_OUTPUT_ERROR = 0.15
# If no score reaches the first, the output is the only evidence, and the second is its limit.
_FAINT_SCORE = 0.05
_MAX_UNSCORED_ERROR = 0.05


class RuntimeComparison:
    """Keeps a runtime from running a file for which its results differ. Thread-safe.

    *preferred* are the only backends that the user allows, if any. Verdicts stay in *store*.
    """

    def __init__(self, store: ArtifactStore | None, preferred: Sequence[str]) -> None:
        self._verdicts = Verdicts(store)
        self._preferred = preferred
        self._logged: set[str] = set()

    def fault(self, candidate: Candidate) -> str:
        """Returns how the results of *candidate* are known to differ, or else ""."""
        verdict = self._verdicts.get(_key(candidate)) if is_foreign(candidate) else ""
        return "" if verdict == CORRECT else verdict

    def precision(self, candidate: Candidate) -> Literal["exact", "fast"]:
        """Returns the precision at which *candidate* may run on the CPU.

        Raises BackendError if its results differ, and the format's own runtime can replace it.
        """
        fault = self.fault(candidate)
        if not fault:
            return "fast"

        own = own_runtime(candidate.variant.file)
        allowed = set(self._preferred or CPU_RUNTIMES) & set(candidate.variant.backends)
        if own in allowed & cpu_runtimes():
            raise BackendError(fault, backend=candidate.backend.name, device=candidate.device.name)
        if fault not in self._logged:
            self._logged.add(fault)
            log.warning("%s, so it computes in float32; %s may be faster", fault, own)
        return "exact"

    def forget(self, candidate: Candidate) -> None:
        self._verdicts.forget(_key(candidate))

    def finds_fault(self, candidate: Candidate, session: Session) -> bool:
        """Compares *session*, unless *candidate* has a verdict. Returns whether it differs."""
        is_quantised = "int8" in (candidate.variant.precision, session.describe().precision)
        is_chosen_by_speed = not self._preferred and own_runtime(candidate.variant.file) in (
            cpu_runtimes() & set(candidate.variant.backends)
        )
        if not is_foreign(candidate) or not (is_quantised or is_chosen_by_speed):
            return False
        key = _key(candidate)
        if self._verdicts.get(key) or not has_spare_memory(candidate.card):
            return False

        try:
            fault = _compare(candidate, session, is_quantised=is_quantised)
        except EdgeError as error:  # the frames report a model that fails
            log.debug("the runtimes of %s were not compared: %s", candidate.card.name, error)
            fault = ""
        self._verdicts.put(key, fault or CORRECT)
        return bool(fault)


def is_foreign(candidate: Candidate) -> bool:
    """Returns whether *candidate* runs on the CPU in another runtime than its format's own."""
    name = candidate.backend.name
    is_cpu_runtime = candidate.device.kind == "cpu" and name in CPU_RUNTIMES
    return is_cpu_runtime and own_runtime(candidate.variant.file) not in ("", name)


def _key(candidate: Candidate) -> str:
    """Returns a key that all input sizes of a file share."""
    parts = (
        candidate.card.sha256_of(candidate.variant),
        candidate.backend.name,
        candidate.probe.version,
        processor(),
    )
    return "verdict-runtime-" + hashlib.sha256(repr(parts).encode()).hexdigest()


def _compare(candidate: Candidate, session: Session, *, is_quantised: bool) -> str:
    """Returns the fault of *session*, or "". Without the format's own runtime, the reference is
    float32 in its own."""
    variant = candidate.variant
    with cpu_session(candidate.card, variant, needs_own_runtime=True) as reference:
        if reference is None:
            return ""
        fault, _ = compare_sessions(candidate.card, variant, reference, session, is_strict=False)
        if is_quantised and not fault:
            fault = _saturation_fault(candidate, reference, session)
        if not fault:
            return ""

        spec = reference.describe()
        other = "float32" if spec.backend == candidate.backend.name else spec.backend
        return f"{variant.file} on {candidate.backend.name} disagrees with {other}: {fault}"


def _saturation_fault(candidate: Candidate, reference: Session, session: Session) -> str:
    """Describes how an 8-bit detector's scores or outputs differ; "" if they do not."""
    reference_codec = Codec(candidate.card, candidate.variant, reference.describe())
    codec = Codec(candidate.card, candidate.variant, session.describe())

    highest_score = 0.0
    error = 0.0
    for image in comparison_images(codec):
        expected = run_image(reference_codec, reference, image)
        actual = run_image(codec, session, image)
        if expected.boxes is None or actual.boxes is None:
            return ""

        score = best_score(expected.boxes)
        if abs(best_score(actual.boxes) - score) > _MAX_SCORE_ERROR:
            return f"its best score is {best_score(actual.boxes):.2f} instead of {score:.2f}"
        highest_score = max(highest_score, score)

        for role, output in expected.outputs.items():
            if actual.outputs[role].shape == output.shape and output.std() > 0:
                rms_error = np.sqrt(np.mean(np.square(actual.outputs[role] - output)))
                error = max(error, float(rms_error / output.std()))

    limit = _MAX_OUTPUT_ERROR if highest_score >= _FAINT_SCORE else _MAX_UNSCORED_ERROR
    has_ordered_rows = isinstance(candidate.card.decode, BUILT_IN_NMS)  # rounding reorders them
    if error > limit and not has_ordered_rows:
        return f"its output differs by {error:.0%} of its standard deviation"
    return ""
