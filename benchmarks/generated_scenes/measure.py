"""Plays the scenes of a family in each view and at each frame rate."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable
from random import Random

from .detector import detect
from .families import FAMILIES
from .trackers import TRACKERS
from .truth import mistakes, true_tallies
from .world import PITCH_DEGREES

RATES = 2, 5, 10


def measure(
    family: str, seeds: Iterable[int], tracker: str = "edgesdk", rates: Iterable[int] = RATES
) -> Counter[str]:
    """Returns the sums of :func:`mistakes` over one scene per seed, view and frame rate."""
    figures: Counter[str] = Counter()
    for seed, view, rate in itertools.product(seeds, PITCH_DEGREES, rates):
        rng = Random(f"{family} {seed} {view} {rate}")
        scene = FAMILIES[family](rng, PITCH_DEGREES[view])
        counted = TRACKERS[tracker](scene, detect(scene, rate, rng), rate)
        figures += mistakes(counted, *true_tallies(scene))
    return figures
