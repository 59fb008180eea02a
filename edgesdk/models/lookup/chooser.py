"""Chooses the model for a requirement, and a substitute if its download fails."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from edgesdk.errors import ModelError, ModelNotFound, NetworkUnavailable, UsageError
from edgesdk.inference.attached import attached_accelerators
from edgesdk.models.card import ModelCard, at_size
from edgesdk.models.choices import ChoiceStore, ClusterChoice, StoredChoices
from edgesdk.models.remote import FALLBACK_TIMEOUT_S, TIMEOUT_S, Progress
from edgesdk.models.requirements import (
    CORAL_DETECTOR,
    PACKAGED,
    RankedModel,
    Requirements,
    missing_classes,
    parse_requirements,
    rank_models,
)
from edgesdk.support.model_references import SIZED

if TYPE_CHECKING:
    from edgesdk.models.registry import ModelRegistry

_CLASSES_SHOWN = 16  # of COCO: the vehicles, and up to cat and dog

log = logging.getLogger("edgesdk.models.registry")  # log levels are set by this name


@dataclass(frozen=True, slots=True)
class ObtainedModel:
    """Holds a model whose files are present.

    *fallback* is empty for the preferred model. Otherwise it explains why that one is unavailable,
    and lists the missing classes.
    """

    card: ModelCard
    fallback: str = ""


class ModelChooser:
    """Chooses among the models of *registry*, whose methods of the same names document these."""

    def __init__(
        self,
        registry: ModelRegistry,
        choices: ChoiceStore,
        backends: Collection[str],
        *,
        announces: bool,
    ) -> None:
        self._registry = registry
        self._choices = choices
        self._backends = backends
        # Announcing which model a requirement resolves to leaves a mark in the cache.
        self._announces = announces
        self._logged: set[tuple[str, str]] = set()
        self._failed: dict[str, str] = {}  # by requirement, the model that was not downloaded

    def current_choice(self, reference: str) -> ModelCard:
        """Returns the recorded model for the requirement *reference*, or else the best one."""
        ranked = self._rank_models(reference)
        chosen = self._recorded_choice(reference, ranked) or ranked[0]
        self._announce(reference, chosen, ranked)
        return chosen.card

    def _rank_models(
        self, reference: str, *, earlier: bool = False, for_cpu: bool = False
    ) -> Sequence[RankedModel]:
        """Ranks the models that meet *reference*. Raises ModelNotFound if there are none, unless
        the ranking is that of an *earlier* release. With *for_cpu*, accelerators are ignored."""
        requirements = parse_requirements(reference) or Requirements()
        entries = self._registry.list()
        added = [e.card for e in entries if e.card and e.origin == "added"]
        catalogue = [e.card for e in entries if e.card and e.origin == "catalogue"]
        speeds = _measured_speeds(self._registry.cache / "speeds.json")
        accelerators = [] if earlier or for_cpu else attached_accelerators(self._backends)
        accelerated = {backend for accelerator in accelerators for backend in accelerator.runs}
        accelerated.discard("litert")  # a delegate accelerates only some of those variants
        ranked = rank_models(
            requirements, added, catalogue, speeds, earlier=earlier, accelerated=accelerated
        )
        if not ranked and not earlier:
            alternatives = requirements.nearest([*added, *catalogue])
            raise ModelNotFound(f"no model matches {reference!r}; {alternatives}")
        return ranked

    def _recorded_choice(self, reference: str, ranked: Sequence[RankedModel]) -> RankedModel | None:
        """Returns the model of *ranked* that applications already use for *reference*, if any."""
        choices = self._choices.read()
        name = choices.chosen.get(reference) or self._choices.earlier_choice(reference)
        if not name and choices.inherited:
            earlier = (
                candidate.card.name for candidate in self._rank_models(reference, earlier=True)
            )
            name = next((name for name in earlier if name in choices.inherited), "")
        recorded = next((candidate for candidate in ranked if candidate.card.name == name), None)
        if name and recorded is None and self._is_news(reference, f"without {name}"):
            log.warning("%r used %s, which was removed or no longer meets it", reference, name)
        return recorded

    def _is_news(self, reference: str, message: str) -> bool:
        if not self._announces:
            return False
        was_logged = (reference, message) in self._logged
        self._logged.add((reference, message))
        return not was_logged and self._choices.is_news(reference, message)

    def _announce(self, reference: str, chosen: RankedModel, ranked: Sequence[RankedModel]) -> None:
        """Logs which model is used if there was a choice: once, and again when that changes."""
        best, *others = ranked
        if not others or not self._is_news(reference, f"{chosen.card.name} {best.card.name}"):
            return
        if chosen is best:
            alternatives = ", ".join(candidate.summary for candidate in others[:5])
            if len(others) > 5:
                alternatives += " ..."
            text = "%d models meet %r. Using the best: %s. Alternatives: %s"
            log.warning(text, len(ranked), reference, best.summary, alternatives)
        else:
            text = (
                "%r keeps %s, because stored values are keyed by the model. To switch to %s, run: "
                "edgesdk models choose %r"
            )
            log.warning(text, reference, chosen.summary, best.summary, reference)

    def obtain(
        self, reference: str, progress: Progress | None, fallback: str | None
    ) -> ObtainedModel:
        if not self._registry.is_requirement(reference):
            best = self._registry.resolve(reference, progress)
            substitute = self._registry.resolve(fallback) if fallback else None
            return self._pull_or_substitute(best, substitute, progress)

        first, *others = self._rank_models(reference)
        failure = self._pull_for_coral(first, progress) if others else ""
        if failure:
            first, *others = self._rank_models(reference, for_cpu=True)

        others.sort(key=lambda candidate: not candidate.present)
        usable = (
            candidate.card
            for candidate in others
            if candidate.present or not _from_publisher(candidate.card)
        )
        obtained = self._pull_or_substitute(first.card, next(usable, None), progress)
        if not failure:
            return obtained
        outcome = obtained.fallback or f"{obtained.card.name} is used instead."
        return ObtainedModel(obtained.card, f"{failure} {outcome}")

    def _pull_for_coral(self, best: RankedModel, progress: Progress | None) -> str:
        """Pulls *best* if it is the Coral's detector. Returns the failure, if there is one."""
        try:
            if best.is_accelerated and best.card.name == CORAL_DETECTOR:
                self._pull_if_missing(best.card, progress, FALLBACK_TIMEOUT_S)
        except (ModelError, NetworkUnavailable) as error:
            if not best.card.is_present(best.card.variants[0]):  # the CPU's file is optional
                return f"{CORAL_DETECTOR}, the model for the Coral, is unavailable ({error})."
        return ""

    def _pull_or_substitute(
        self, best: ModelCard, substitute: ModelCard | None, progress: Progress | None
    ) -> ObtainedModel:
        if substitute is None or not _from_publisher(best):
            self._pull_if_missing(best, progress)
            return ObtainedModel(best)
        try:
            self._pull_if_missing(best, progress, FALLBACK_TIMEOUT_S)
            return ObtainedModel(best)
        except (ModelError, NetworkUnavailable) as error:
            message = f"{best.name} is unavailable, so {substitute.name} is used instead ({error})."

        self._pull_if_missing(substitute, progress)
        if missing := missing_classes(best, substitute):
            hidden_count = len(missing) - _CLASSES_SHOWN
            overflow = f" and {hidden_count} more" if hidden_count > 0 else ""
            message += f" Missing classes: {', '.join(missing[:_CLASSES_SHOWN])}{overflow}."
        return ObtainedModel(substitute, message)

    def _pull_if_missing(
        self, card: ModelCard, progress: Progress | None, timeout_s: float = TIMEOUT_S
    ) -> None:
        if not card.has_files:
            self._registry.pull([card], progress, timeout_s=timeout_s)

    @contextmanager
    def choosing(
        self,
        progress: Progress | None,
        stored: StoredChoices,
        pinned: Mapping[str, str] | None,
        cluster: ClusterChoice | None,
    ) -> Iterator[Callable[[str], ModelCard]]:
        is_new = not self._choices.exists()
        chosen: dict[str, str] = {}

        def used_before(reference: str) -> str:
            choices = stored()
            if choices is None and is_new:
                ranked = self._rank_models(reference, earlier=True)
                return ranked[0].card.name if ranked else ""
            return (choices or {}).get(reference, "")

        def resolve(reference: str) -> ModelCard:
            sized = SIZED.fullmatch(reference)
            if sized:
                return at_size(resolve(sized[1]), int(sized[2]), int(sized[3]))
            if reference not in chosen and self._registry.is_requirement(reference):
                name = (pinned or {}).get(reference, "")
                name = self._pull_pinned(reference, name, progress, cluster)
                name = name or self._choose_for_run(reference, used_before, progress, cluster)
                chosen[reference] = name
            return self._registry.resolve(chosen.get(reference, reference), progress)

        yield resolve
        try:
            if chosen and not chosen.items() <= self._registry.choices().items():
                with self._choices.editing() as choices:
                    choices.chosen |= chosen
                    for reference in chosen:
                        if awaited := self._failed.pop(reference, ""):
                            choices.awaited[reference] = awaited
        except ModelError as error:
            log.warning("the choice of models was not recorded: %s", error)

    def _pull_pinned(
        self, requirement: str, name: str, progress: Progress | None, cluster: ClusterChoice | None
    ) -> str:
        """Pulls the model *name* and returns that name; empty if it does not meet *requirement*."""
        if not name:
            return ""
        for model in self._rank_models(requirement):
            if model.card.name == name:
                if cluster is None or cluster.must_download(model.card):
                    self._pull_if_missing(model.card, progress)
                return name
        return ""

    def _choose_for_run(
        self,
        reference: str,
        used_before: Callable[[str], str],
        progress: Progress | None,
        cluster: ClusterChoice | None,
    ) -> str:
        """Returns the name of the model for the requirement *reference*."""
        try:
            ranked = self._rank_models(reference)
        except ModelNotFound:
            if cluster is not None and (name := cluster.adopt(reference)):
                return name
            raise

        chosen = self._recorded_choice(reference, ranked)
        if chosen is None and (name := used_before(reference)):
            chosen = next((candidate for candidate in ranked if candidate.card.name == name), None)
        if chosen is None and cluster is not None:
            best = ranked[0]
            self._pull_for_coral(best, progress)  # a peer's model could leave the Coral idle
            is_present = best.card.has_files
            is_usable = is_present and cluster.has_runtime(best.card)
            name = "" if is_usable else cluster.adopt(reference)
            # Without LiteRT, the Coral's model would leave this node unable to replace its peer.
            needs_peer = name == CORAL_DETECTOR and not cluster.has_runtime(
                self._registry.resolve(name)
            )
            if name and not (needs_peer and cluster.has_runtime(best.card)):
                return name
            if not cluster.must_download(best.card):
                chosen = best

        if chosen is not None:
            self._announce(reference, chosen, ranked)
            return chosen.card.name
        obtained = self._registry.obtain(reference, progress)
        if obtained.fallback:
            self._failed[reference] = ranked[0].card.name
            text = "%s The download is retried. To switch yourself, run: edgesdk models choose %r"
            log.warning(text, obtained.fallback, reference)
        else:
            ranked = self._rank_models(reference)
            self._announce(reference, ranked[0], ranked)
        return obtained.card.name

    def choose(self, requirement: str, model: str | None, progress: Progress | None) -> ModelCard:
        if not self._registry.is_requirement(requirement):
            raise UsageError(
                f'{requirement!r} is not a requirement; expected one like "detect, has class car"'
            )
        cards = {
            candidate.card.name: candidate.card for candidate in self._rank_models(requirement)
        }
        card = cards.get(model or next(iter(cards)))
        if card is None:
            raise UsageError(
                f"{model!r} does not meet {requirement!r}; these do: {', '.join(cards)}"
            )
        self._pull_if_missing(card, progress)
        with self._choices.editing() as choices:
            choices.chosen[requirement] = card.name
            choices.confirmed = sorted({*choices.confirmed, requirement})
            choices.awaited.pop(requirement, None)
        return card

    def awaited(self) -> dict[str, ModelCard]:
        """Returns the model whose download failed, for each requirement that still falls back."""
        cards = {}
        for requirement, name in self._choices.read().awaited.items():
            with suppress(ModelNotFound):  # it has left the catalogue
                cards[requirement] = self._registry.resolve(name)
        return cards

    def end_fallback(self, requirement: str) -> None:
        """Records the :meth:`awaited` model as the choice. Raises ModelError."""
        with self._choices.editing() as choices:
            if name := choices.awaited.pop(requirement, ""):
                choices.chosen[requirement] = name

    def preferred_to_fallback(self, requirement: str, model: str) -> str:
        if model not in PACKAGED or not self._registry.is_requirement(requirement):
            return ""
        best = self._rank_models(requirement)[0].card
        choices = self._choices.read()
        is_confirmed = requirement in choices.confirmed and choices.chosen.get(requirement) == model
        return best.name if _from_publisher(best) and not is_confirmed else ""


def _from_publisher(card: ModelCard) -> bool:
    return any(isinstance(variant.source, str) for variant in card.variants)


def _measured_speeds(path: Path) -> dict[str, int]:
    """Nanoseconds of one inference by a file's SHA-256, as nodes with this cache timed them."""
    try:
        timed = msgspec.json.decode(path.read_bytes(), type=dict[str, int])
    except (OSError, msgspec.DecodeError):
        return {}
    slowest_first = sorted(timed.items(), key=lambda item: -item[1])
    return {key.partition(" ")[0]: nanoseconds for key, nanoseconds in slowest_first}
