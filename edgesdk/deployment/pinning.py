"""Decides which models a deployment pins, on the administrator's machine."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from edgesdk.cluster.models.pinned import in_catalogue
from edgesdk.cluster.models.stream import ModelStream
from edgesdk.deployment.records import ModelPin
from edgesdk.errors import EdgeError, ModelError, ModelNotFound, NetworkUnavailable, WireError
from edgesdk.graph.model_lookup import locate_file, pin_keys
from edgesdk.inference.model_file import model_files
from edgesdk.models.card import ModelCard
from edgesdk.models.registry import ModelRegistry, pin_of
from edgesdk.models.remote import Progress
from edgesdk.models.requirements import parse_requirements
from edgesdk.support.model_references import CARD_SUFFIXES, is_address, is_path
from edgesdk.support.redaction import redact


class ModelUse(msgspec.Struct, frozen=True):
    """A model that an application uses.

    Attributes:
        reference: The model's reference, without its size.
        place: Where the reference is written.
        on_all_cameras: False if its use depends on the camera's name.
        base: A file. With it, a relative path is in the working directory or beside that file.
            Without it, the path is in the application's folder.
        chosen: The model for a requirement, if a manager has chosen it.
        is_optional: Whether it is only a better model in lists.
    """

    reference: str
    place: str
    on_all_cameras: bool
    base: str = ""
    chosen: str = ""
    is_optional: bool = False

    def located(self, file: str) -> str:
        """Returns the reference as the registry takes it, for the application defined in *file*.
        Raises ModelError."""
        return locate_file(self.reference, self.base or file, is_deployed=not self.base)


@dataclass
class DeployedModels:
    """Holds the *pins* for a release, and the *streams* to upload by pin. *digests* has the cards'
    digests by name, and *warnings* the reason for each reference that is not pinned or uploaded."""

    pins: list[ModelPin] = field(default_factory=list)
    streams: dict[str, ModelStream] = field(default_factory=dict)
    digests: dict[str, str] = field(default_factory=dict)
    warnings: dict[str, str] = field(default_factory=dict)


class _LeftToNodes(Exception):
    """Says why each node resolves a reference by itself."""


def pin_models(
    uses: Sequence[ModelUse], file: str, progress: Progress, *, pull: bool
) -> DeployedModels:
    """Resolves the models of the application defined in *file*. With *pull*, it also downloads the
    files that their cards name. Raises EdgeError."""
    registry = ModelRegistry(announces=False)
    models = DeployedModels()

    def report_fetch(title: str, done: int, total: int | None) -> None:
        progress(f"fetching {title}", done, total)

    for use in uses:
        label = redact(use.reference.partition("?")[0])
        try:
            cards = list(_with_backbones(_resolve(registry, use, file, report_fetch)))
            for card in cards:
                if problem := _add_stream(models, registry, card, report_fetch, pull=pull):
                    models.warnings[label] = f"pinned, but not uploaded: {problem}"
        except _LeftToNodes as reason:
            models.warnings[label] = f"not pinned, so each node uses its own: {reason}"
        except EdgeError as error:
            if use.on_all_cameras:
                error.args = (f"{use.place}: {error}", *error.args[1:])
                raise
            models.warnings[label] = f"not pinned, and only some cameras use it: {error}"
        else:
            _add_pin(models, cards, pin_keys(use.reference, file), label)
    return models


def _add_pin(
    models: DeployedModels, cards: Sequence[ModelCard], keys: Iterable[str], label: str
) -> None:
    """Pins a model's card and its backbones. *label* tells apart different cards of one name."""
    is_custom = not all(map(in_catalogue, cards))
    models.pins.append(ModelPin(cards[0].name, tuple(keys), tuple(map(pin_of, cards)), is_custom))
    for card in cards:
        is_name_taken = models.digests.get(card.name, card.digest) != card.digest
        name = f"{card.name} ({label})" if is_name_taken else card.name
        models.digests[name] = card.digest


def weight_files(uses: Iterable[ModelUse], file: str) -> set[Path]:
    """Returns the resolved paths of the model files of *uses*. Loads and downloads nothing."""
    registry = ModelRegistry(announces=False)
    paths: list[Path] = []
    for use in uses:
        with suppress(EdgeError, _LeftToNodes):  # pin_models reports it
            if is_path(use.reference) and not use.reference.endswith(CARD_SUFFIXES):
                paths += model_files(Path(use.located(file)))
            elif not is_address(use.reference):
                cards = _with_backbones(_resolve(registry, use, file, None))
                files = [card.file_of(variant) for card in cards for variant in card.variants]
                paths += [part for path in files for part in model_files(path)]
    return {path.resolve() for path in paths if path.is_file()}


def _resolve(
    registry: ModelRegistry, use: ModelUse, file: str, progress: Progress | None
) -> ModelCard:
    reference = use.chosen or use.reference
    if use.is_optional and not is_path(reference):  # every board would receive its files
        raise _LeftToNodes(
            "one node must have a list's better model; check its use with edgesdk cluster status"
        )
    if os.path.isabs(reference) and not os.path.exists(reference):
        raise _LeftToNodes("this machine has no such file")
    if is_path(reference) or is_address(reference):
        return registry.resolve(use.located(file), progress)
    # A node's stored values are keyed by the model that it chose, perhaps for its accelerator.
    if requirements := parse_requirements(reference):
        catalogue = (entry.card for entry in registry.list() if entry.origin == "catalogue")
        if any(card and requirements.met_by(card) for card in catalogue):
            raise _LeftToNodes("a node keeps its choice for a requirement; name a model to pin it")
    try:
        return registry.resolve(reference)
    except ModelNotFound as error:
        raise _LeftToNodes(f"on this machine, {error}") from None


def _with_backbones(card: ModelCard | None) -> Iterator[ModelCard]:
    while card is not None:
        yield card
        card = card.backbone


def _add_stream(
    models: DeployedModels,
    registry: ModelRegistry,
    card: ModelCard,
    progress: Progress,
    *,
    pull: bool,
) -> str:
    """Adds *card* to the models to upload. Returns why it cannot be uploaded, or an empty string.
    Raises ModelError if a file is damaged."""
    missing_variants = [variant for variant in card.variants if not card.is_present(variant)]
    if pull and any(variant.source for variant in missing_variants):
        try:
            registry.pull([card], progress)
        except (ModelError, NetworkUnavailable) as error:
            if len(missing_variants) == len(card.variants):
                return str(error)

    present_variants = [variant for variant in card.variants if card.is_present(variant)]
    if not present_variants and any(variant.source for variant in missing_variants):
        return ""  # a dry run downloads nothing
    for variant in present_variants or missing_variants:
        card.check_file(variant)

    try:
        models.streams[pin_of(card)] = ModelStream.from_card(card)
    except (ModelError, WireError) as error:
        return f"{error}; add the model on each node with edgesdk models add"
    return ""
