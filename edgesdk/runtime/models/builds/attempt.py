"""Collects and combines the outcomes of loading one card on each of a node's devices."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from edgesdk.errors import BackendUnavailable, EdgeError, ModelError
from edgesdk.inference import Backend, Device, Probe
from edgesdk.models.card import ModelCard
from edgesdk.models.card_schema import Variant
from edgesdk.models.comparison.admission import Candidate

if TYPE_CHECKING:
    from edgesdk.runtime.models.builds.device_builds import Refusals
    from edgesdk.runtime.models.loaded_model import LoadedModel

log = logging.getLogger(__name__)


@dataclass(frozen=True, eq=False)  # a variant with a table of outputs is not hashable
class RunOption:
    """Describes one way to run a card: a variant in a backend on one of its devices."""

    variant: Variant
    backend: Backend
    device: Device
    probe: Probe

    @property
    def runs_on(self) -> str:
        return self.device.chip(self.backend.name)

    def candidate(self, card: ModelCard) -> Candidate:
        return Candidate(card, self.variant, self.backend, self.device, self.probe)


@dataclass
class LoadAttempt:
    """Collects the outcomes of loading one card, by physical device."""

    by_device: dict[str, list[RunOption]]
    refusals: Refusals
    instances: dict[str, LoadedModel] = field(default_factory=dict)
    failures: dict[str, str] = field(default_factory=dict)
    unlogged_failures: list[str] = field(default_factory=list)
    has_changed: bool = False  # since a model was made from it

    def note(self, device: str, instance: LoadedModel | None, refusals: Refusals) -> None:
        self.has_changed = True
        self.refusals += refusals
        if instance is None:
            self.failures[device], _ = refusals[0]
            self.unlogged_failures.append(device)
        else:
            self.instances[device] = instance

    def log_failures(self, card: ModelCard) -> None:
        """Logs each failure once."""
        for device in self.unlogged_failures:
            log.warning("%s does not run on %s: %s", card.name, device, self.failures[device])
        self.unlogged_failures.clear()


def with_same_input_format(
    first: LoadedModel, others: Sequence[LoadedModel], in_use: Sequence[LoadedModel] = ()
) -> list[LoadedModel]:
    """Returns those of *others* with the same input format as *first*, and unloads the rest,
    except the sessions of the instances *in_use*."""
    compatible = [instance for instance in others if instance.codec.form == first.codec.form]
    for instance in others:
        if instance not in compatible:
            message = "%s cannot run %s together with %s: its variant has a different input format"
            log.warning(message, instance.runs_on, instance.name, first.runs_on)
            instance.unload(keep=in_use)
    return compatible


def nothing_runs(card: ModelCard, refusals: Refusals) -> EdgeError:
    """Combines the failures of all ways into one error. A single failure is returned unchanged."""
    errors = [error for _, error in refusals if error is not None]
    if len(refusals) == len(errors) == 1:
        return errors[0]
    # A failed attempt explains more than a backend that is not installed.
    failed_first = sorted(refusals, key=lambda refusal: refusal[1] is None)
    texts = dict.fromkeys(text for text, _ in failed_first)
    message = f"no backend runs model {card.name!r}: " + "; ".join(texts)
    model_error = next((error for error in errors if isinstance(error, ModelError)), None)
    if model_error is not None:
        return type(model_error)(message)
    return BackendUnavailable(message + "; see: edgesdk doctor", reason="package")
