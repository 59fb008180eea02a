"""Parses model requirements, and ranks the models that meet them."""

from __future__ import annotations

import difflib
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from edgesdk.errors import UsageError
from edgesdk.inference.model_file import model_files
from edgesdk.models.card import ModelCard, size_of
from edgesdk.models.card_schema import PackageSource
from edgesdk.models.labels import similar_class
from edgesdk.support.delegate_address import DELEGATE
from edgesdk.support.model_references import MODEL_LIST_HINT, TASKS, states_requirements

DEFAULT_DETECTOR = "yolox-nano"
CORAL_DETECTOR = "ssdlite-mobiledet"
PACKAGED = ("person-ssdlite", "face-blazeface", "objects-ssd", "text-angle")
"""The catalogue's models that come from package registries."""

_REAL_TIME_NS = 100_000_000  # few applications process more than 10 frames per second
_QUALITY_STEP = 0.02
_FORM = '"detect, has class person, backend openvino, precision fp32, licence MIT"'


@dataclass(frozen=True, slots=True)
class Requirements:
    """Holds the requirements for a model. An empty field matches any."""

    task: str = ""
    classes: tuple[str, ...] = ()
    backend: str = ""
    precision: str = ""
    licence: str = ""

    def met_by(self, card: ModelCard) -> bool:
        names = {name.casefold() for name in card.classes}
        # Callers with requirements pass images, which a head cannot take.
        return card.document.backbone is None and (
            self.task in ("", card.task)
            and all(c.casefold() in names for c in self.classes)
            and self.licence.casefold() in ("", card.document.licence.casefold())
            and any(
                self.backend in ("", *v.backends) and self.precision in ("", v.precision)
                for v in card.variants
            )
        )

    def nearest(self, cards: Sequence[ModelCard]) -> str:
        """Briefly lists the available alternatives."""
        classes = sorted({name for card in cards for name in card.classes})
        for class_name in self.classes:
            if class_name.casefold() not in map(str.casefold, classes):
                similar = similar_class(class_name, classes)
                hint = f"did you mean {similar!r}?" if similar else "see: edgesdk models show NAME"
                return f"none has a class {class_name!r}; {hint}"
        examples = [card.name for card in cards if self.task in ("", card.task)]
        return f"models for {self.task or 'any task'}: {', '.join(examples[:8]) or 'none'}"


def parse_requirements(text: str) -> Requirements | None:
    """Reads *text* as requirements; returns None if it is a name, a path or an address.

    :raises UsageError: it is meant as requirements and one of them is invalid.
    """
    if not states_requirements(text):
        return None
    parts = [part.strip() for part in text.split(",")]
    fields: dict[str, str] = {}
    classes = []
    for part in parts:
        keyword, _, rest = part.partition(" ")
        if part in TASKS:
            fields["task"] = part
        elif part.startswith("has class ") and (name := part.removeprefix("has class ").strip()):
            classes.append(name)
        elif keyword in ("backend", "precision", "licence") and rest.strip():
            fields[keyword] = rest.strip()
        else:
            near = difflib.get_close_matches(part, [*TASKS, "has class"], n=1)
            hint = f" (did you mean {near[0]!r}?)" if near else ""
            if not near and not fields and not classes:
                hint = f" (if these are models, {MODEL_LIST_HINT})"
            raise UsageError(
                f"the model {text!r} has the invalid requirement {part!r}{hint}; write "
                f"requirements like {_FORM}"
            )
    return Requirements(classes=tuple(classes), **fields)


@dataclass(frozen=True, slots=True)
class RankedModel:
    """Holds a model that meets a requirement. summary: its name, quality and speed, for the log."""

    card: ModelCard
    present: bool
    summary: str
    is_accelerated: bool = False


def rank_models(
    requirements: Requirements,
    added: Sequence[ModelCard],
    catalogue: Sequence[ModelCard],
    speeds: Mapping[str, int],
    *,
    earlier: bool = False,
    accelerated: Collection[str] = (),
) -> list[RankedModel]:
    """Returns the models that meet *requirements*, the best first.

    A present model precedes one to be pulled; then one that keeps up with a camera; then the more
    accurate one, in steps of 0.02; then the faster one, unless it is packaged; then one that the
    user added. The default detector is pulled in preference to a packaged model or a larger
    download. Above all that, a model with a variant for one of the *accelerated* backends comes
    first, and the Coral's detector comes last unless it is accelerated. LiteRT's 8-bit variants
    count as a delegate's.

    *speeds* holds nanoseconds per inference, by a file's SHA-256. With *earlier*, the ranking is
    that of release 0.2, which had only the packaged models and no figures for them.
    """
    if earlier:
        catalogue = [card for card in catalogue if card.name in PACKAGED]

    keyed: list[tuple[tuple[int, ...], RankedModel]] = []
    for card in filter(requirements.met_by, [*added, *catalogue]):
        digests = [variant.sha256 or "" for variant in card.variants]
        times_ns = [speeds[digest] for digest in digests if digest in speeds]
        present = card.has_files
        quality, text = quality_of(card, () if earlier else requirements.classes)
        if earlier and card in catalogue:
            quality, text = _guessed_quality(card)
        text += f", {min(times_ns) / 1e6:.1f} ms" if times_ns else ""
        text += "" if present else ", not downloaded"
        is_accelerated = has_variant_for(card, accelerated) or (
            DELEGATE in accelerated
            and any(v.precision == "int8" and "litert" in v.backends for v in card.variants)
        )
        text += ", for this machine's accelerator" if is_accelerated else ""
        lacks_coral = card.name == CORAL_DETECTOR and card in catalogue and not is_accelerated

        excess_ns = max(0, min(times_ns, default=0) - _REAL_TIME_NS)
        if card.name in PACKAGED and card in catalogue and not earlier:
            # Which is faster depends on the CPU, and equal AP does not make them interchangeable:
            # objects-ssd rarely scores high enough to start a track.
            times_ns = []
        quality_steps = round(quality / _QUALITY_STEP)
        key = not present, excess_ns, -quality_steps, min(times_ns, default=1 << 62)
        candidate = RankedModel(card, present, f"{card.name} ({text})", is_accelerated)
        keyed.append(((not is_accelerated, lacks_coral, *key), candidate))

    ranked = [candidate for _, candidate in sorted(keyed, key=lambda item: item[0])]
    best = ranked[0] if ranked else None
    if best and best.card in catalogue and (best.card.name in PACKAGED or not best.present):
        # The sort is stable: it only moves the default detector, if not yet pulled, to the front.
        ranked.sort(
            key=lambda candidate: candidate.present or candidate.card.name != DEFAULT_DETECTOR
        )
    return sorted(ranked, key=lambda candidate: not candidate.is_accelerated)


def has_variant_for(card: ModelCard, backends: Collection[str]) -> bool:
    return any(backend in backends for variant in card.variants for backend in variant.backends)


def quality_of(card: ModelCard, classes: Sequence[str] = ()) -> tuple[float, str]:
    """Returns a model's quality in [0, 1], and a description of the figure.

    It is the mean AP of *classes* if the card has all of those, else the card's ``quality``, else
    an estimate.
    """
    by_class = {name.casefold(): ap for name, ap in card.document.class_quality.items()}
    figures = [by_class[name.casefold()] for name in classes if name.casefold() in by_class]
    if figures and len(figures) == len(classes):
        mean = sum(figures) / len(figures)
        return mean, f"{' and '.join(classes)} AP {mean:.2f}"
    declared = card.document.quality
    return _guessed_quality(card) if declared is None else (declared, f"quality {declared:g}")


def _guessed_quality(card: ModelCard) -> tuple[float, str]:
    """Estimates from the sizes of the input and the file: within 0.04 of what is published for
    YOLO11 of all sizes, YOLOX-nano and SSDLite."""
    variant = card.variants[0]
    image = next(spec for spec in card.inputs_of(variant) if spec.constant is None)
    size = sum(p.stat().st_size for p in model_files(card.file_of(variant)) if p.is_file())
    if not size and isinstance(variant.source, PackageSource):
        size = variant.source.size
    guess = min(size_of(image)) / 2200 + 0.03 * math.log2(max(1.0, size / 2**20))
    return min(guess, 0.6), f"quality about {guess:.2f}, estimated from its size"


def missing_classes(preferred: ModelCard, used: ModelCard) -> list[str]:
    """Returns the classes of *preferred* that *used* lacks, in the order of their ids."""
    used_classes = {name.casefold() for name in used.classes}
    return [name for name in preferred.classes if name.casefold() not in used_classes]
