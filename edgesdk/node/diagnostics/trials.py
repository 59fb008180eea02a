"""Runs a test inference on each accelerator, and compares its result with the CPU's."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING

from edgesdk.errors import EdgeError
from edgesdk.inference import Backend, ModelFile, get_backend
from edgesdk.inference.backend import device_errors
from edgesdk.inference.selftest import run_self_test

if TYPE_CHECKING:
    from edgesdk.models.card import ModelCard
    from edgesdk.models.comparison.tally import ObjectTally
    from edgesdk.models.validation.verify import VerifyResult

# The number of installed models to try on a device before giving up on a comparison.
_MAX_MODELS = 3
# From the trial that got furthest to the one that failed earliest.
_OUTCOME_ORDER = ("agrees", "disagrees", "runs", "failed", "unavailable", "absent")


def try_devices(devices: Mapping[str, Sequence[str]], cache: Path) -> list[VerifyResult]:
    """Tests each of *devices* (by backend) with its self-test, or else with the models that are
    installed in the model cache *cache*. A device without any suitable model has no result.
    """
    trials: list[VerifyResult] = []
    for name, backend_devices in devices.items():
        for device in backend_devices:
            trials += _try_device(get_backend(name), device, cache)
    return trials


def best_trial(trials: Iterable[VerifyResult]) -> VerifyResult | None:
    """Returns the one of *trials* that got furthest."""
    return min(trials, key=lambda trial: _OUTCOME_ORDER.index(trial.outcome), default=None)


def installed_for(
    backend: Backend, device: str, cache: Path
) -> Iterator[tuple[ModelCard, ModelFile]]:
    """Yields each installed model that has a file for *device*, with that file. Those with more
    variants come first, since they are more likely to have one for the CPU.
    """
    from edgesdk.models import ModelRegistry

    runnable_backends = {backend.name, *getattr(backend, "runs_variants_of", ())}
    cards = [entry.card for entry in ModelRegistry(cache).list() if entry.card is not None]
    for card in sorted(cards, key=lambda card: -len(card.variants)):
        for variant in card.variants:
            if runnable_backends.isdisjoint(variant.backends) or not card.is_present(variant):
                continue
            file = card.model_file(variant)
            if backend.supports(file, device):
                yield card, file
                break


def _stored_tallies(backend: Backend, device_name: str, cache: Path) -> dict[Path, ObjectTally]:
    """Returns what nodes and ``models verify`` have counted on a device, by model file."""
    from edgesdk.inference.artifacts import ArtifactCache
    from edgesdk.models.comparison.admission import Candidate, CpuComparison

    tallies = {}
    comparison = CpuComparison(ArtifactCache(cache / "artefacts"))
    with suppress(EdgeError), device_errors(backend.name, device_name):  # the trial reports it
        devices = [device for device in backend.devices() if device.name == device_name]
        for device, (card, file) in product(devices, installed_for(backend, device_name, cache)):
            variant = next(v for v in card.variants if card.model_file(v).path == file.path)
            candidate = Candidate(card, variant, backend, device, backend.probe())
            tallies[file.path] = comparison.stored_tally(candidate)
    return tallies


def _try_device(backend: Backend, device: str, cache: Path) -> list[VerifyResult]:
    from edgesdk.models.comparison.admission import compare_with_cpu
    from edgesdk.models.comparison.reports import with_tally
    from edgesdk.models.validation.verify import VerifyResult

    tallies = _stored_tallies(backend, device, cache)
    findings = []
    for path, tally in tallies.items():
        if tally.verdict in ("lossy", "wrong"):
            trial = VerifyResult(path.name, backend.name, "runs", device=device)
            findings.append(with_tally(trial, tally))
    if findings:  # real frames outweigh any test image
        return findings

    if (result := run_self_test(backend, device)) is not None:
        return [VerifyResult(backend=backend.name, device=device, **result._asdict())]

    trials = []
    try:
        for card, file in installed_for(backend, device, cache):
            trial = compare_with_cpu(card, file.path, backend, device)
            if trial.outcome in ("runs", "agrees") and file.path in tallies:
                trial = with_tally(trial, tallies[file.path])
            trials.append(trial)
            if trial.outcome == "agrees" or len(trials) == _MAX_MODELS:
                break
        # A backend may be able to find a mismatch of its libraries without any model.
        if not trials and hasattr(backend, "check_runtime"):
            backend.check_runtime(device)
    except EdgeError as error:
        trials.append(
            VerifyResult("runtime check", backend.name, "failed", str(error), device=device)
        )
    return trials
