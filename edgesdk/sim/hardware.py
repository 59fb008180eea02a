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
    """A type of accelerator.

    A batch of b frames takes ``slowdown * base_ns * (overlap + (1 - overlap) * b)``.
    """

    name: str
    share: float
    """The fraction of the cluster's nodes that have it."""
    slowdown: float
    heavy_slowdown: float
    """For the two slowest models."""
    overlap: float
    """The fraction of one frame's time that a batch needs only once."""
    slots: int
    """Models it holds at most."""


@dataclass(frozen=True, slots=True)
class ModelSpec:
    base_ns: int
    """The time for one frame on a device without slowdown."""
    load_ns: int
    popularity: float
    heavy: bool
    number: int
    """Its 64-bit identifier in messages."""


CLASSES = (
    DeviceClass("orin-nano", 0.20, 1.0, 1.0, 0.40, 4),
    DeviceClass("n100", 0.25, 2.5, 2.5, 0.25, 3),
    DeviceClass("coral", 0.25, 2.0, 4.0, 0.05, 1),
    DeviceClass("pi5", 0.30, 6.0, 6.0, 0.05, 2),
)


def _models() -> tuple[ModelSpec, ...]:
    base_ms = (20, 12, 15, 25, 40, 20)
    load_s = (10, 5, 6, 8, 14, 10)
    popularities = (0.30, 0.22, 0.17, 0.13, 0.10, 0.08)

    # The second six are copies that no camera uses before a demand shift.
    models = []
    for index in range(2 * len(base_ms)):
        original = index % len(base_ms)
        digest = blake2b(b"reference model %d" % index, digest_size=8).digest()
        models.append(
            ModelSpec(
                base_ns=base_ms[original] * MILLISECOND,
                load_ns=load_s[original] * 1000 * MILLISECOND,
                popularity=popularities[index] if index == original else 0.0,
                heavy=base_ms[original] >= 25,
                number=int.from_bytes(digest, "big"),
            )
        )
    return tuple(models)


MODELS = _models()
INITIAL_MODELS = len(MODELS) // 2
"""The number of models that cameras run from the start."""
VARIANTS = 4
"""The maximum number of variants of a model, including the most accurate."""


def variant_number(model: int, variant: int) -> int:
    """Returns the wire number of a variant of a model in MODELS.

    A node that holds a model has all of its variants, so digests list them as one.
    """
    return MODELS[model].number ^ (variant << 32)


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
        """Returns these times, followed by those of faster variants of all models.

        *shares* are the variants' times as fractions of the original's.
        """
        extended = ServiceTimes(self.scale)
        extended.costs = [
            [tuple(round(ns * share) for ns in batch) for share in (1.0, *shares) for batch in kind]
            for kind in self.costs
        ]
        return extended


def _cost(kind: DeviceClass, model: ModelSpec, frames: int, scale: float) -> int:
    slowdown = kind.heavy_slowdown if model.heavy else kind.slowdown
    batch_factor = kind.overlap + (1 - kind.overlap) * frames
    return round(scale * slowdown * model.base_ns * batch_factor)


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
        light_ns = sum(part * model.base_ns for model, part in parts if not model.heavy)
        heavy_ns = sum(part * model.base_ns for model, part in parts if model.heavy)

        speeds = []  # of light and of heavy work, by class
        for kind in CLASSES:
            frame_factor = (kind.overlap + (1 - kind.overlap) * BATCH) / BATCH
            speeds.append(
                (1e9 / (kind.slowdown * frame_factor), 1e9 / (kind.heavy_slowdown * frame_factor))
            )

        present = [k for k, count in enumerate(counts) if count]
        present.sort(key=lambda k: speeds[k][0] / speeds[k][1])
        light_speed = sum(counts[k] * speeds[k][0] for k in present)
        heavy_speed = 0.0
        ratio = 1.0  # worth of heavy work over that of light work
        for k in present:
            class_light_speed, class_heavy_speed = (counts[k] * speed for speed in speeds[k])
            ratio = speeds[k][0] / speeds[k][1]
            # Stop at the class that must do both kinds of work for them to end together.
            imbalance = heavy_ns * light_speed - light_ns * heavy_speed
            if imbalance <= light_ns * class_heavy_speed + heavy_ns * class_light_speed:
                break
            light_speed -= class_light_speed
            heavy_speed += class_heavy_speed

        light_value = 1 / (light_ns + heavy_ns * ratio)
        values = [max(light, heavy * ratio) * light_value for light, heavy in speeds]
        self.rate = sum(count * value for count, value in zip(counts, values, strict=True))
        self.prices = [value / self.rate for value in values]
