"""Tests a model's variants for ``models verify``, as a node tests them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from edgesdk.errors import BackendError, EdgeError, ModelUnsupported
from edgesdk.inference import ArtifactStore, Backend, Device, LoadOptions, Session, open_session
from edgesdk.inference.backend import device_errors
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import Variant
from edgesdk.models.codec import Codec
from edgesdk.models.comparison import reports, samples
from edgesdk.models.comparison.admission import Admission, Candidate, CpuComparison, Precision
from edgesdk.models.comparison.quantised import reference_of, shows_something
from edgesdk.models.comparison.runtimes import RuntimeComparison, is_foreign
from edgesdk.models.comparison.samples import Samples
from edgesdk.models.comparison.tally import ObjectTally
from edgesdk.models.validation import verify
from edgesdk.models.validation.verify import VerifyResult

_PRECISIONS: tuple[Precision, ...] = ("fast", "exact")


class DeviceTests:
    """Replaces the verdicts in *store*. *frames* are real images, uint8 ``[height, width, 3]`` in
    BGR. Without them, what a node has learnt from its own frames stays."""

    def __init__(
        self, store: ArtifactStore | None, frames: Sequence[NDArray[np.uint8]] = ()
    ) -> None:
        self._store = store
        self._frames = frames
        self._comparison = CpuComparison(store, retests=True)
        self._verdicts = self._comparison.verdicts
        self._runtimes = RuntimeComparison(store, ())

    def __call__(
        self, card: ModelCard, variant: Variant, backend: Backend, device: Device
    ) -> VerifyResult | None:
        """Runs *variant* on *device*. Returns None if it has nothing to add to the golden test."""
        candidate = Candidate(card, variant, backend, device, backend.probe())
        try:
            card.check_file(variant)
            with device_errors(backend.name, device.name):
                if refusal := self._refusal_of_runtime(candidate):
                    return refusal
                if not candidate.is_compared and not self._frames:
                    return None
                return self._test(candidate, self._take_refusals(candidate) if self._frames else {})
        except EdgeError as error:
            if isinstance(error, BackendError) and error.detail == reports.WRONG:
                return VerifyResult(
                    variant.file, backend.name, "disagrees", str(error), comparison="wrong"
                )
            return VerifyResult(variant.file, backend.name, "failed", str(error))

    def _refusal_of_runtime(self, candidate: Candidate) -> VerifyResult | None:
        """Returns the result of a runtime that nodes replace by the format's own, or else None."""
        if not is_foreign(candidate):
            return None
        self._runtimes.forget(candidate)
        file = candidate.card.model_file(candidate.variant)
        options = LoadOptions(precision="fast")
        session = open_session(candidate.backend, file, candidate.device.name, options)
        try:
            self._runtimes.finds_fault(candidate, session)
            self._runtimes.precision(candidate)
        except BackendError:
            result = verify.measure(candidate.card, candidate.variant, session, 1, verify.ROUNDS)
            detail = f"{self._runtimes.fault(candidate)}; nodes use the format's own runtime"
            return replace(result, outcome="disagrees", detail=detail)
        finally:
            session.unload()
        return None

    def _test(self, candidate: Candidate, refusals: dict[str, ObjectTally]) -> VerifyResult:
        """*refusals* are the tallies that the frames may refute. The others are stored again."""
        card = candidate.card
        variant = candidate.variant

        def load(precision: Precision) -> tuple[Session, Mapping[int, int]]:
            if self._runtimes.fault(candidate):
                precision = "exact"
            options = LoadOptions(precision=precision, store=self._store)
            file = card.model_file(variant)
            return open_session(candidate.backend, file, candidate.device.name, options), {}

        try:
            admission = self._comparison.admit(candidate, load)
            try:
                result = self._on_test_images(candidate, admission)
                tally = self._tally_of_frames(candidate, admission.session)
            finally:
                admission.session.unload()
            key = candidate.tally_key(admission.precision)
            if tally.traced:  # only then have the frames refuted a refusal
                refusals.pop(key, None)
        finally:
            for refused_key, refusal in refusals.items():
                self._verdicts.put_tally(refused_key, refusal)

        if self._frames and result.outcome != "failed" and not tally.objects:
            result = _without_objects(card, result)
        result = reports.with_tally(result, tally)

        stored = self._update(key, tally) if candidate.is_compared else tally
        can_fall_back = candidate.is_compared and candidate.has_float32 and not admission.fallback
        if stored.verdict == "wrong" and can_fall_back:
            return self._test(candidate, {})  # in float32, as a node goes on
        if stored != tally:
            own_detail = result.detail
            result = reports.with_tally(result, stored)
            if self._frames:
                result = replace(result, detail=f"{own_detail}; earlier, {result.detail}")
        return replace(result, detail="; ".join(filter(None, (admission.fallback, result.detail))))

    def _take_refusals(self, candidate: Candidate) -> dict[str, ObjectTally]:
        """Removes the tallies that keep *candidate* from loading, and returns them by key."""
        refusals = {}
        for key in map(candidate.tally_key, _PRECISIONS):
            tally = self._verdicts.get_tally(key)
            if tally.verdict == "wrong":
                refusals[key] = tally
                self._verdicts.forget(key)
        return refusals

    def _update(self, key: str, tally: ObjectTally) -> ObjectTally:
        """Stores *tally* unless the stored one knows more. Returns the one that nodes now have."""
        stored = self._verdicts.get_tally(key)
        knows_more = stored.verdict != "unchecked" or len(stored.objects) > len(tally.objects)
        if not tally.objects or (tally.verdict == "unchecked" and knows_more):
            return stored if stored.objects else tally
        self._verdicts.put_tally(key, tally)
        return tally

    def _on_test_images(self, candidate: Candidate, admission: Admission) -> VerifyResult:
        card = candidate.card
        session = admission.session
        reference = None
        distance = 1
        if candidate.is_compared and admission.has_reference and not admission.is_confirmed:
            reference, distance = reference_of(card, candidate.backend.name)

        has_golden_objects = card.document.golden is not None and (
            reference is None or shows_something(reference)
        )
        distance = 1 if has_golden_objects else distance
        result = verify.measure(card, candidate.variant, session, distance, verify.ROUNDS)
        if admission.is_confirmed and result.detections != []:
            return replace(result, outcome="agrees", detail="", comparison="correct")
        if not admission.has_reference:
            return self._without_reference(candidate, admission, result)
        if reference is None or has_golden_objects:  # the card's own tolerance decides
            return result
        return reports.on_test_images(card, result, reference)

    def _without_reference(
        self, candidate: Candidate, admission: Admission, result: VerifyResult
    ) -> VerifyResult:
        """Fails *result* if it is the same for every image, here and on the node."""
        session = admission.session
        codec = Codec(candidate.card, candidate.variant, session.describe())
        key = candidate.tally_key(admission.precision)
        images = (
            codec.shrink([(frame, "BGR", None) for frame in self._frames]) if self._frames else []
        )
        if not self._verdicts.get_tally(key).has_output:
            constant = samples.constant_result(codec, session)
            digests = (samples.output_digest(codec, session, image) for image in images)
            if constant is not None and all(digest == constant for digest in digests):
                return replace(result, outcome="failed", detail=reports.CONSTANT)
            if samples.has_only_zero_scores(codec, session, images):
                return replace(result, outcome="failed", detail=reports.ZERO_SCORES)
            self._verdicts.put_tally(key, ObjectTally(has_output=True))

        is_final = candidate.card.document.golden is None
        comparison = "unchecked" if is_final else ""
        return replace(result, detail=reports.NO_REFERENCE, comparison=comparison)

    def _tally_of_frames(self, candidate: Candidate, session: Session) -> ObjectTally:
        card = candidate.card
        if self._frames:
            codec = Codec(card, candidate.variant, session.describe())
            images = codec.shrink([(frame, "BGR", None) for frame in self._frames])
            batch = Samples.of(card, codec, images)
            with suppress(ModelUnsupported):  # it has no variant for the CPU
                return samples.tallied(
                    ObjectTally(), codec, session, batch, samples.objects_on_cpu(batch)
                )
        return ObjectTally()


def _without_objects(card: ModelCard, result: VerifyResult) -> VerifyResult:
    if not samples.cpu_variants(card):
        return result
    detail = "not checked with the given images, because the CPU finds no object in them"
    return replace(result, outcome="runs", detail=detail, comparison="unchecked")
