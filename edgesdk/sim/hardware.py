"""The accelerators and models of the reference cluster, and their maximum throughput."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b

from edgesdk.support.time_units import MILLISECOND

BATCH = 8
"""Frames of the largest batch."""


@dataclass(frozen=True, slots=True)
class DeviceClass:
    """Describes an accelerator's service law: s(b) = slowdown x base x (overlap + (1 - overlap)
    b)."""

    name: str
    share: float
    slowdown: float
    heavy_slowdown: float
    """For the two slowest models."""
    overlap: float
    slots: int
    """Models it holds at most."""


@dataclass(frozen=True, slots=True)
class ModelSpec:
    base_ns: int
    load_ns: int
    popularity: float
    heavy: bool
    number: int
    """The 64 bits by which nodes call it."""


CLASSES = (
    DeviceClass("orin-nano", 0.20, 1.0, 1.0, 0.40, 4),
    DeviceClass("n100", 0.25, 2.5, 2.5, 0.25, 3),
    DeviceClass("coral", 0.25, 2.0, 4.0, 0.05, 1),
    DeviceClass("pi5", 0.30, 6.0, 6.0, 0.05, 2),
)


def _models() -> tuple[ModelSpec, ...]:
    bases, loads = (20, 12, 15, 25, 40, 20), (10, 5, 6, 8, 14, 10)
    popularity = (0.30, 0.22, 0.17, 0.13, 0.10, 0.08)
    # The second six are copies that no camera uses before a demand shift.
    return tuple(
        ModelSpec(
            base * MILLISECOND,
            load * 1000 * MILLISECOND,
            popular,
            base >= 25,
            int.from_bytes(blake2b(b"reference model %d" % index, digest_size=8).digest(), "big"),
        )
        for index, (base, load, popular) in enumerate(
            zip(bases * 2, loads * 2, (*popularity, *[0.0] * 6), strict=True)
        )
    )


MODELS = _models()
KINDS = len(MODELS) // 2
"""Models that cameras run from the start."""
VARIANTS = 4
"""Ways to compute each model at most, the most exact included."""


def variant_number(model: int, variant: int) -> int:
    """Returns the wire number of a variant of a model in MODELS.

    A node that holds a model has all of its variants, so digests list them as one.
    """
    return MODELS[model].number ^ variant << 32


class ServiceTimes:
    """Batch durations by class and model, all scaled by the same factor."""

    def __init__(self, scale: float) -> None:
        self.scale = scale
        self.costs: list[list[tuple[int, ...]]] = [
            [tuple(_cost(kind, model, b, scale) for b in range(1, BATCH + 1)) for model in MODELS]
            for kind in CLASSES
        ]
        """ns, by class, model and frames - 1."""

    def add_variants(self, shares: Sequence[float]) -> ServiceTimes:
        """Returns the same times, followed by those of variants of all models that take these
        *shares* of them."""
        other = ServiceTimes(self.scale)
        other.costs = [
            [tuple(round(ns * share) for ns in batch) for share in (1.0, *shares) for batch in kind]
            for kind in self.costs
        ]
        return other


def _cost(kind: DeviceClass, model: ModelSpec, frames: int, scale: float) -> int:
    slowdown = kind.heavy_slowdown if model.heavy else kind.slowdown
    law = kind.overlap + (1 - kind.overlap) * frames
    return round(scale * slowdown * model.base_ns * law)


class PooledCapacity:
    """The maximum throughput of all accelerators, with every model everywhere and full batches.

    The two slowest models ("heavy" ones) cost some classes more than others. With two kinds of
    work the best division gives heavy work to the classes that are relatively best at it, up to one
    class that does both (Ricardo's comparative advantage).

    *rate* is the frames per second for the given *mix* of models at scale 1. *prices* give the
    fraction of the pool that one second of each class is worth.
    """

    def __init__(self, counts: Sequence[int], mix: Sequence[float]) -> None:
        """*counts* are accelerators by class, *mix* the share of each model in all frames."""
        parts = list(zip(MODELS, mix, strict=True))
        light = sum(part * model.base_ns for model, part in parts if not model.heavy)
        heavy = sum(part * model.base_ns for model, part in parts if model.heavy)
        speeds = []  # of light and of heavy work, by class
        for kind in CLASSES:
            frame = (kind.overlap + (1 - kind.overlap) * BATCH) / BATCH
            speeds.append((1e9 / (kind.slowdown * frame), 1e9 / (kind.heavy_slowdown * frame)))
        present = [k for k, count in enumerate(counts) if count]
        present.sort(key=lambda k: speeds[k][0] / speeds[k][1])
        light_speed = sum(counts[k] * speeds[k][0] for k in present)
        heavy_speed = 0.0
        ratio = 1.0  # worth of heavy work over that of light work
        for k in present:
            of_light, of_heavy = (counts[k] * speed for speed in speeds[k])
            ratio = speeds[k][0] / speeds[k][1]
            # The share of this class that heavy work needs for both kinds to end together.
            share = heavy * light_speed - light * heavy_speed
            if share <= light * of_heavy + heavy * of_light:
                break
            light_speed -= of_light
            heavy_speed += of_heavy
        worth_light = 1 / (light + heavy * ratio)
        values = [max(a, b * ratio) * worth_light for a, b in speeds]
        self.rate = sum(count * value for count, value in zip(counts, values, strict=True))
        self.prices = [value / self.rate for value in values]
