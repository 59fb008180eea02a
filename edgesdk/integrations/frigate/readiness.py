"""Tests whether this machine can run Frigate's models, before Frigate is switched to the pool.

Frigate stops asking a detector whose model did not load, so a failed switch leaves it blind.
"""

from __future__ import annotations

import tempfile
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from edgesdk.errors import DeviceUnavailable, EdgeError
from edgesdk.inference import Backend, LoadOptions, discover, open_session
from edgesdk.inference.bus import find_accelerators
from edgesdk.integrations.frigate.bindings import REGISTRY_SUFFIX
from edgesdk.integrations.frigate.models import FrigateModels
from edgesdk.integrations.frigate.settings import (
    CORAL_MODEL,
    CPU_MODEL,
    MARGIN_MS,
    FrigateSettings,
    configured_form,
    upload_name,
)
from edgesdk.integrations.frigate.variants import trial_card
from edgesdk.models.validation.verify import measure

if TYPE_CHECKING:
    from edgesdk.integrations.frigate.config import FrigateConfig, ModelSection
    from edgesdk.models import ModelRegistry
    from edgesdk.models.card import ModelCard
    from edgesdk.models.card_schema import Variant

_IMAGE_MODELS = {CPU_MODEL: "litert", CORAL_MODEL: "coral"}  # and the backend that runs each
_SINGLE_USER = ("coral", "hailo")
_ROUNDS = 5


@dataclass(frozen=True)
class ReadinessCheck:
    """The outcome of one test, and its evidence or its cause and remedy."""

    passed: bool
    text: str


def check_readiness(
    config: FrigateConfig,
    settings: FrigateSettings,
    registry: ModelRegistry,
    *,
    answer_limit_ms: int | None = None,
    backends: Collection[str] = (),
) -> list[ReadinessCheck]:
    """Returns a check for each model of *settings*, and one for each of their obstacles.

    A device that another program has open is left alone. *backends* are those that the node may
    use, by default all. May take seconds per model.
    """
    limit_ms = answer_limit_ms or settings.timeout_ms - MARGIN_MS
    if settings.lists_models:  # Frigate does not wait longer, whatever the limit
        limit_ms = min(limit_ms, settings.timeout_ms - MARGIN_MS)
    # Frigate's previous detector servers stay in use, so this machine may be slow.
    tester = _Tester(registry, backends, float("inf") if settings.servers else limit_ms)
    checks = [ReadinessCheck(False, obstacle) for obstacle in settings.obstacles]
    for model, _ in settings.models:
        failures: list[str] = []
        for check in tester.attempts(config, model):
            if check.passed:
                if failures and not check.text.startswith(f"{upload_name(model)} "):
                    check = replace(check, text=f"{check.text}; but {failures[0]}")
                checks.append(check)
                break
            failures.append(check.text)
        else:
            checks += [ReadinessCheck(False, text) for text in dict.fromkeys(failures)]
    return checks


def verdict(checks: Sequence[ReadinessCheck]) -> str:
    """Formats *checks* for Frigate's administrator."""
    failures = [f"- {check.text}" for check in checks if not check.passed]
    if not failures:
        return "\n".join(["Ready to switch Frigate:", *(f"- {check.text}" for check in checks)])
    recheck_advice = "Then check again with the same command; add --print-only while the pool runs."
    return "\n".join(["Do not switch yet:", *failures, recheck_advice])


class _Tester:
    """Runs models on this machine's devices, which must answer within *limit_ms*."""

    def __init__(self, registry: ModelRegistry, backends: Collection[str], limit_ms: float) -> None:
        self._registry = registry
        self._allowed = backends
        self._limit_ms = limit_ms
        self._entries = {entry.name: entry for entry in discover()}

    def attempts(self, config: FrigateConfig, model: ModelSection) -> Iterator[ReadinessCheck]:
        """Tests *model*, then its variants, one device at a time. Yields at least once."""
        path = model.path or ""
        name = upload_name(model)
        if path.endswith(REGISTRY_SUFFIX):
            yield from self._check_registered_model(name.removesuffix(REGISTRY_SUFFIX))
            return
        models = FrigateModels(self._registry)
        file = config.on_host(path.replace("plus://", "/config/model_cache/"))
        if file is None and name in models:
            file = models.file(models[name])
        if file is not None:
            yield from self._check_file(name, file, model)
        elif path in _IMAGE_MODELS:
            yield from self._check_runtime(name, _IMAGE_MODELS[path])
        else:
            yield ReadinessCheck(False, _not_found(config, path))
        for variant in models.variants_for(name):
            yield from self._check_file(f"the variant of {name}", variant, model)

    def _check_registered_model(self, name: str) -> Iterator[ReadinessCheck]:
        try:
            yield from self._check_card(
                f"{name}{REGISTRY_SUFFIX}", self._registry.obtain(name).card
            )
        except EdgeError as error:
            yield ReadinessCheck(False, f"the model {name} is not available: {error}")

    def _check_file(self, name: str, file: Path, model: ModelSection) -> Iterator[ReadinessCheck]:
        try:
            with tempfile.TemporaryDirectory() as folder:
                yield from self._check_card(
                    name, trial_card(file, configured_form(model), Path(folder))
                )
        except (EdgeError, OSError) as error:
            yield ReadinessCheck(False, f"{name} cannot be used: {error}")

    def _check_card(self, name: str, card: ModelCard) -> Iterator[ReadinessCheck]:
        for variant in card.variants:
            # Backends that the card does not name, but that run the variants of one that it names.
            extra_backends = [
                backend_name
                for backend_name, entry in self._entries.items()
                if set(getattr(entry.backend, "runs_variants_of", ())) & set(variant.backends)
            ]
            for backend_name in (*variant.backends, *extra_backends):
                try:
                    backend, devices = self._devices(backend_name)
                except EdgeError as error:
                    if backend_name not in extra_backends:
                        yield ReadinessCheck(False, f"{name} needs {backend_name}: {error}")
                    continue
                for device in devices:
                    yield self._run(name, card, variant, backend, device)

    def _run(
        self, name: str, card: ModelCard, variant: Variant, backend: Backend, device: str
    ) -> ReadinessCheck:
        target = f"{backend.name}:{device}"
        try:
            options = LoadOptions(precision="fast")
            session = open_session(backend, card.model_file(variant), device, options)
            try:
                result = measure(card, variant, session, 1, _ROUNDS, backend.name)
            finally:
                session.unload()
        except EdgeError as error:
            return self._failure(name, backend, device, error)
        if result.milliseconds is None or result.outcome == "failed":
            return ReadinessCheck(False, f"{name} fails on {target}: {result.detail}")
        if result.milliseconds > self._limit_ms:
            return ReadinessCheck(
                False,
                f"{name} takes {result.milliseconds:.0f} ms on {target}, but the answer limit is "
                f"{self._limit_ms:.0f} ms; make an accelerator work (see edgesdk doctor), or raise "
                "--answer-limit",
            )
        return ReadinessCheck(True, f"{name} ran on {target} in {result.milliseconds:.1f} ms")

    def _check_runtime(self, name: str, backend_name: str) -> Iterator[ReadinessCheck]:
        """Tests the runtime for a model in Frigate's image, whose file is out of reach."""
        try:
            backend, devices = self._devices(backend_name)  # LiteRT's probe runs a small model
        except EdgeError as error:
            yield ReadinessCheck(False, f"{name} needs {backend_name}: {error}")
            return
        for device in devices:
            try:
                if hasattr(backend, "check_runtime"):
                    backend.check_runtime(device)
            except EdgeError as error:  # noqa: PERF203
                yield self._failure(name, backend, device, error)
            else:
                evidence = f"{backend_name}:{device} passed its self-test"
                yield ReadinessCheck(True, f"{name} is in Frigate's image; {evidence}")

    def _failure(
        self, name: str, backend: Backend, device: str, error: EdgeError
    ) -> ReadinessCheck:
        """Judges a device that failed. One that Frigate has open passes if all else is in place."""
        target = f"{backend.name}:{device}"
        if not isinstance(error, DeviceUnavailable) or backend.name not in _SINGLE_USER:
            return ReadinessCheck(False, f"{name} fails on {target}: {error}")
        for accelerator in find_accelerators(Path("/"), {}, {backend.name: [device]}, {}):
            if accelerator.routes and accelerator.obstacle:
                cause = f"{accelerator.obstacle}; {accelerator.remedy}"
                return ReadinessCheck(False, f"{name} needs {target}: {cause}")
        if hasattr(backend, "doubt_about") and (concern := backend.doubt_about(device)):
            return ReadinessCheck(False, f"{name} needs {target}: {error}; {concern}")
        return ReadinessCheck(
            True,
            f"{name} has its runtime, which lists {target}. The model was not run: the device does "
            "not open, as expected while Frigate or the pool uses it",
        )

    def _devices(self, name: str) -> tuple[Backend, list[str]]:
        """Returns the backend *name* and its devices. Raises EdgeError if there are none."""
        entry = self._entries.get(name)
        if entry is None or (self._allowed and name not in self._allowed):
            raise EdgeError("it is excluded by backends under [node], or by EDGESDK_BACKENDS")
        probe = entry.probe()
        if entry.backend is None or not probe.available:
            raise EdgeError("; ".join(filter(None, [probe.detail, probe.next_step])))
        if not (devices := [device.name for device in entry.backend.devices()]):
            raise EdgeError(f"{probe.detail or 'it has no device'}; see edgesdk doctor")
        return entry.backend, devices


def _not_found(config: FrigateConfig, path: str) -> str:
    if path.startswith(("plus://", "/config/")):
        return f"{path} is not in {config.folder}; name the config.yml in Frigate's own directory"
    target = config.folder / str(PurePosixPath("/", path)).lstrip("/")
    return f"{path} is not on this machine, so it cannot be tested; copy it to {target}"
