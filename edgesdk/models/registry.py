"""Finds the models available on this machine: the built-in catalogue and user-added cards."""

from __future__ import annotations

import difflib
import hashlib
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from edgesdk.errors import CardError, EdgeError, ModelError, ModelNotFound, UsageError
from edgesdk.inference.artifacts import default_cache
from edgesdk.inference.model_file import weight_names
from edgesdk.models.card import CATALOGUE, ModelCard, at_size, load_card, with_size
from edgesdk.models.card_schema import Variant
from edgesdk.models.choices import ChoiceStore, ClusterChoice, StoredChoices
from edgesdk.models.download import Download, fetch, locked, publish
from edgesdk.models.lookup.chooser import ModelChooser, ObtainedModel
from edgesdk.models.lookup.samples import fetch_asset
from edgesdk.models.remote import TIMEOUT_S, Progress
from edgesdk.models.requirements import parse_requirements
from edgesdk.support.model_references import (
    CARD_SUFFIXES,
    PINNED,
    SIZED,
    is_address,
    is_path,
    split_size,
)

MAX_REGISTRY_BYTES = 16 << 20
_MAX_BACKBONES = 4
"""The maximum length of a chain of backbones and heads."""


def pin_of(card: ModelCard) -> str:
    """Returns the hex SHA-256 by which a deployment names *card*; may read its files.

    Beyond the card's digest, it covers the keys that change results without entering that one.
    """
    keys = [card.digest, card.similarity, [variant.backends for variant in card.variants]]
    if card.custom_thresholds is not None:
        keys.append(msgspec.to_builtins(card.custom_thresholds))
    return hashlib.sha256(msgspec.msgpack.encode(keys)).hexdigest()


@dataclass(frozen=True, slots=True)
class RegisteredModel:
    """Describes a known model; where its card cannot be used *problem* says why."""

    name: str
    origin: Literal["catalogue", "added"]
    path: Path
    card: ModelCard | None
    problem: str = ""

    @property
    def present(self) -> bool:
        """Returns whether a variant's file is on this machine."""
        return self.card is not None and self.card.has_files


class _Index(msgspec.Struct, forbid_unknown_fields=True):
    """The file of added cards: paths by name."""

    schema: Literal[1]
    cards: dict[str, str]


class ModelRegistry:
    """Holds cards by name, and files below ``<cache>/models``. Safe for threads and processes.

    An added card overrides a catalogue card of the same name. Requirements prefer a model for an
    attached accelerator; with *backends*, only for an accelerator of those.
    """

    def __init__(
        self,
        cache_dir: Path | str | None = None,
        *,
        announces: bool = True,
        backends: Collection[str] = (),
    ) -> None:
        self.cache = Path(cache_dir) if cache_dir is not None else default_cache()
        self._models = self.cache / "models"
        self._index = self._models / "added.json"
        self._choices = ChoiceStore(self.cache, lambda: [e.name for e in self.list() if e.present])
        self._chooser = ModelChooser(self, self._choices, backends, announces=announces)

    def list(self) -> Sequence[RegisteredModel]:
        """Lists everything known: added first, then the catalogue in its order of preference."""
        added = [self._added_entry(n, Path(p)) for n, p in sorted(self._read_index().items())]
        names = {entry.name for entry in added}
        built_in = (card for card in self._catalogue() if card.name not in names)
        return [*added, *(RegisteredModel(c.name, "catalogue", c.path, c) for c in built_in)]

    def _catalogue(self) -> Iterator[ModelCard]:
        return (_read_card(path, directory=self._models / path.stem) for path in card_paths())

    def unnamed_folder(self, digest: str) -> Path:
        """Returns the folder for a peer's model whose name belongs to another model here.

        No name or requirement resolves to such a model; only :meth:`cards` lists it.
        """
        return self._models / "by-digest" / digest

    def pinned_folder(self, pin: str) -> Path:
        """Returns the folder for the copy of a deployment's model. Like an :meth:`unnamed_folder`,
        it gives the model no name."""
        return self._models / "deployed" / pin

    def cards(self) -> Sequence[ModelCard]:
        """Lists the usable cards, including those that have no name here."""
        cards = [entry.card for entry in self.list() if entry.card is not None]
        for folder in self.unnamed_folder(""), self.pinned_folder(""):
            cards += _usable_cards(sorted(folder.glob("*/card.*")))
        return cards

    def pinned(self, pin: str) -> Iterator[ModelCard]:
        """Yields the cards with this :func:`pin_of`: the deployment's copy, the catalogue's even if
        an added card hides it, then any other. Their files may be missing."""

        def candidates() -> Iterator[ModelCard]:
            yield from _usable_cards(self.pinned_folder(pin).glob("card.*"))
            yield from self._catalogue()
            yield from self.cards()

        for card in candidates():
            with suppress(EdgeError):  # its digest needs files that are not here
                if pin_of(card) == pin:
                    yield card

    def resolve(self, reference: str, progress: Progress | None = None) -> ModelCard:
        """Returns the card for a name, a ``sha256:`` prefix, requirements, the path of a card or a
        model file, or an ``https://`` or ``hf://`` address.

        ``NAME@320x320`` selects that input width and height, if the model file allows it. A head is
        returned with its ``backbone``. Requirements resolve to their recorded choice (see
        :meth:`choosing`), or else to the best model. Only an address is downloaded, once, with
        *progress*. The card of a model file or an address is drafted in the cache, and not added.

        Raises:
            ModelNotFound: No model matches. The message lists the available ones.
            CardError: The model's card is invalid.
            EdgeError: A model file cannot be loaded, or an address cannot be fetched.
        """
        model, size = split_size(reference)
        if model.startswith(PINNED):
            card = self._find_pinned(model.removeprefix(PINNED).split("+"))
        elif is_address(model) or self._is_model_file(model):
            from edgesdk.models.drafting import direct  # names and cards need none of it

            if is_address(model):
                card = direct.card_of_address(model, self.cache, progress or (lambda *step: None))
            else:
                card = direct.card_of_file(Path(model), self.cache)
            card = self._with_backbone(card, depth=0)
        else:
            return self._with_backbone(self._find(reference), depth=0)
        return with_size(card, size)

    def _is_model_file(self, reference: str) -> bool:
        is_card = reference.endswith(CARD_SUFFIXES)
        return is_path(reference) and not is_card and reference not in self._read_index()

    def _find_pinned(self, pins: Sequence[str]) -> ModelCard:
        """Returns the card of the first of *pins*, with the others as its backbones."""
        card = next(self.pinned(pins[0]), None) if re.fullmatch("[0-9a-f]{64}", pins[0]) else None
        if card is None:
            raise ModelNotFound("a model that the deployment pins is not on this machine")
        return replace(card, backbone=self._find_pinned(pins[1:])) if pins[1:] else card

    def _with_backbone(self, card: ModelCard, depth: int) -> ModelCard:
        """Returns *card* with its chain of backbones. *depth* counts the heads above *card*."""
        backbone_name = card.document.backbone
        if backbone_name is None:
            return card
        if depth == _MAX_BACKBONES:
            raise CardError(
                f"{card.path}: the chain of backbones is a cycle, or longer than {_MAX_BACKBONES}; "
                "check each card's `backbone`"
            )
        if backbone_name.endswith(CARD_SUFFIXES):
            backbone_name = str(card.path.parent / backbone_name)
        try:
            backbone = self._with_backbone(self._find(backbone_name), depth + 1)
        except ModelNotFound as error:
            raise CardError(f"{card.path}: backbone: {error}") from None
        if backbone.task != "raw":
            raise CardError(
                f"{card.path}: backbone: {backbone.name!r} has the task {backbone.task}; a "
                'backbone\'s card must have task = "raw"'
            )
        return replace(card, backbone=backbone)

    def _find(self, reference: str) -> ModelCard:
        sized = SIZED.fullmatch(reference)
        if sized:
            return at_size(self._find(sized[1]), int(sized[2]), int(sized[3]))
        if reference.endswith(CARD_SUFFIXES):
            return load_card(Path(reference))

        path = self._read_index().get(reference)
        if path is not None:
            added = self._added_entry(reference, Path(path))
            if added.card is None:
                raise CardError(f"the model {reference!r} cannot be used: {added.problem}")
            return added.card

        cards = {e.name: e.card for e in self.list() if e.card is not None}
        if reference in cards:
            return cards[reference]
        if reference.startswith("sha256:"):
            prefix = reference.removeprefix("sha256:").lower()
            return _by_fingerprint(reference, prefix, list(cards.values()))

        if parse_requirements(reference) is None:
            raise ModelNotFound(f"there is no model {reference!r}; {_nearest(reference, cards)}")
        return self._chooser.current_choice(reference)

    def is_requirement(self, reference: str) -> bool:
        """Returns whether *reference* states requirements instead of naming one model."""
        if reference in self._read_index():
            return False
        return not SIZED.fullmatch(reference) and parse_requirements(reference) is not None

    def obtain(
        self, reference: str, progress: Progress | None = None, *, fallback: str | None = None
    ) -> ObtainedModel:
        """Returns the model that *reference* names, or the best one for its requirements, and pulls
        it if necessary. Recorded choices are ignored: this is for work that stores no values.

        If a download from a publisher fails or is silent for :data:`FALLBACK_TIMEOUT_S`,
        requirements fall back to a model that is present or comes from a package registry, and a
        name to the model *fallback*, if given.

        :raises ModelError, NetworkUnavailable: as :meth:`resolve` and :meth:`pull` do.
        """
        return self._chooser.obtain(reference, progress, fallback)

    @contextmanager
    def choosing(
        self,
        progress: Progress | None = None,
        *,
        stored: StoredChoices = dict,
        pinned: Mapping[str, str] | None = None,
        cluster: ClusterChoice | None = None,
    ) -> Iterator[Callable[[str], ModelCard]]:
        """Yields a :meth:`resolve` for applications that are about to run.

        A requirement without a recorded choice gets its model as by :meth:`obtain`. If the block
        succeeds, all choices are recorded, and only :meth:`choose` changes them afterwards.

        Args:
            progress: Receives the progress of downloads.
            stored: Is consulted only for a requirement that the cache has no choice for.
            pinned: Model names by requirement, in place of the recorded choices. A failed download
                is then an error. A name that does not meet its requirement here is ignored.
            cluster: Lets a model that a peer has loaded win over one that must be downloaded or
                cannot run here, and prevents downloads that the node has no use for.
        """
        with self._chooser.choosing(progress, stored, pinned, cluster) as resolve:
            yield resolve

    def choose(
        self, requirement: str, model: str | None = None, progress: Progress | None = None
    ) -> ModelCard:
        """Pulls the *model* of that name, by default the best one, and records it as the choice
        for *requirement*. Values stored by the previous model stay, but are not reused.

        :raises UsageError: *requirement* is a name, or *model* does not meet it.
        :raises ModelError, NetworkUnavailable: as :meth:`pull` does; the choice is unchanged.
        """
        return self._chooser.choose(requirement, model, progress)

    def preferred_to_fallback(self, requirement: str, model: str) -> str:
        """Returns the name of the model in whose place *requirement* uses *model* as a fallback;
        empty if *model* is no fallback, or the user chose it."""
        return self._chooser.preferred_to_fallback(requirement, model)

    def choices(self) -> dict[str, str]:
        """Returns the recorded model names by requirement."""
        return self._choices.read().chosen

    def add(self, path: Path | str, *, with_files: bool = True) -> ModelCard:
        """Registers a card by its path, after validating it and the digests of its files.

        Whether it matches its models is checked when they are loaded: see
        :func:`edgesdk.models.validation.verify.check`. Raises CardError if the card is invalid, and
        DigestMismatch or ModelNotFound if a file differs or, unless *with_files* is false, is
        missing.
        """
        card = load_card(Path(path))
        for variant in card.variants:
            if (with_files and variant.source is None) or card.is_present(variant):
                card.check_file(variant)
        self._choices.create()
        with locked(self._models, "added"):
            index = self._read_index()
            if index.get(card.name) != str(card.path.resolve()):  # the disk may be full
                self._write_index({**index, card.name: str(card.path.resolve())})
        return card

    def remove(self, name: str) -> None:
        """Unregisters an added card, and leaves its files. Raises ModelNotFound, listing the added
        cards, if there is none of that name.
        """
        with locked(self._models, "added"):
            index = self._read_index()
            if name not in index:
                if any(name == entry.name for entry in self.list()):
                    raise ModelNotFound(f"{name!r} is built into edgesdk and cannot be removed")
                raise ModelNotFound(f"no model {name!r} was added; {_nearest(name, index)}")
            del index[name]
            self._write_index(index)

    def pull(
        self,
        cards: Sequence[ModelCard],
        progress: Progress | None = None,
        *,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        """Fetches what the variants of *cards* lack; see :func:`edgesdk.models.download.fetch`.

        :raises ModelNotFound: a file is missing and its card has no source.
        """
        downloads = []
        for card in cards:
            for variant in card.variants:
                if variant.source is not None and variant.sha256 is not None:
                    downloads.append(
                        Download(card.file_of(variant), variant.sha256, variant.source)
                    )
                else:
                    card.check_file(variant)
        if downloads:
            self._choices.create()
        fetch(downloads, self.cache / "packages", progress, timeout_s=timeout_s)

    def asset(self, name: str, progress: Progress | None = None) -> Path:
        """Returns the path of a catalogue video, fetching it if necessary. Raises ModelNotFound,
        listing the assets, for an unknown name.
        """
        return fetch_asset(name, self.cache, progress)

    def _added_entry(self, name: str, path: Path) -> RegisteredModel:
        try:
            card = _read_card(path)
        except EdgeError as e:
            return RegisteredModel(name, "added", path, None, str(e))
        if card.name != name:
            problem = f"{path} now names the model {card.name!r}; add it again"
            return RegisteredModel(name, "added", path, None, problem)
        return RegisteredModel(name, "added", path, card)

    def _read_index(self) -> dict[str, str]:
        try:
            with self._index.open("rb") as f:
                raw = f.read(MAX_REGISTRY_BYTES)
        except FileNotFoundError:
            return {}
        except OSError as e:
            raise ModelError(f"{self._index} cannot be read: {e.strerror}") from None
        try:
            return msgspec.json.decode(raw, type=_Index).cards
        except msgspec.DecodeError as e:
            raise ModelError(
                f"{self._index} is damaged ({e}); delete it, and add your cards again"
            ) from None

    def _write_index(self, index: dict[str, str]) -> None:
        data = msgspec.json.encode(_Index(1, index))
        publish(iter([data]), hashlib.sha256(data).hexdigest(), self._index)


def card_paths() -> list[Path]:
    """Returns the built-in cards, in the order in which requirements prefer them."""
    paths = sorted(p for p in CATALOGUE.glob("*.toml") if p.name != "assets.toml")
    return sorted(paths, key=lambda p: p.stem != "person-ssdlite")


class _CachedCard(NamedTuple):
    files: list[Path]  # the card's own, and those that it names
    stamps: list[object]
    card: ModelCard


_MAX_CACHED_CARDS = 4096
_card_cache: dict[tuple[Path, Path | None], _CachedCard] = {}


def _read_card(path: Path, *, directory: Path | None = None) -> ModelCard:
    """A cached :func:`~edgesdk.models.card.load_card`. Thread-safe.

    It returns the same object while the card and the files that it names are unchanged. Reading a
    card takes 2 ms, and finding one among a thousand reads them all.
    """
    cached = _card_cache.get((path, directory))
    if cached is not None and _stamp(cached.files) == cached.stamps:
        return cached.card

    # Stamp before reading, so that a concurrent change is read again next time.
    card_stamp = _stamp([path])
    card = load_card(path, directory=directory)
    files = [card.file_of(variant) for variant in card.variants]
    files += [file.parent / name for file in files for name in weight_names(file)]
    referenced_files = card.document.labels_file, getattr(card.decode, "anchors_file", None)
    files += [card.directory / name for name in referenced_files if name]

    while len(_card_cache) >= _MAX_CACHED_CARDS:
        _card_cache.pop(next(iter(_card_cache)), None)
    _card_cache[path, directory] = _CachedCard([path, *files], card_stamp + _stamp(files), card)
    return card


def _usable_cards(paths: Iterable[Path]) -> list[ModelCard]:
    cards = []
    for path in paths:
        with suppress(EdgeError):
            cards.append(_read_card(path))
    return cards


def _stamp(files: Sequence[Path]) -> list[object]:
    """Returns for each file a value that changes with it; None for a missing one."""
    stamps: list[object] = []
    for file in files:
        stat = os.stat(file) if file.exists() else None
        stamps.append(None if stat is None else (stat.st_mtime_ns, stat.st_size, stat.st_ino))
    return stamps


def _by_fingerprint(reference: str, prefix: str, cards: Sequence[ModelCard]) -> ModelCard:
    if not re.fullmatch("[0-9a-f]{8,64}", prefix):
        raise UsageError(f"{reference!r}: a fingerprint is 8 to 64 hex digits")

    def has_prefix(card: ModelCard, variant: Variant) -> bool:
        if (variant.sha256 or "").lower().startswith(prefix):
            return True
        return card.is_present(variant) and card.sha256_of(variant).startswith(prefix)

    matching = {}
    for card in cards:
        for variant in card.variants:
            if has_prefix(card, variant):
                matching[card.name] = card
    if len(matching) == 1:
        return next(iter(matching.values()))
    if matching:
        raise ModelNotFound(f"{reference!r} matches {' and '.join(matching)}: give more digits")
    raise ModelNotFound(f"no model has the fingerprint {reference!r}; see: edgesdk models list")


def _nearest(name: str, names: Collection[str]) -> str:
    """Suggests the most similar name, or lists the available ones."""
    by_lower = {candidate.lower(): candidate for candidate in names}
    near = difflib.get_close_matches(name.lower(), by_lower, n=1)
    if near:
        return f"did you mean {by_lower[near[0]]!r}?"
    examples = ", ".join(list(names)[:8]) + (" and more" if len(names) > 8 else "")
    return (
        f"available: {examples}" if examples else "none has been added yet: edgesdk models add FILE"
    )
