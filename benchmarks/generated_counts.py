"""Counts wrong crossings, zone entries, events, classes and speeds in generated scenes.

usage: python benchmarks/generated_counts.py [--tracker supervision] [--first-seed 0] [--seeds 12]

Each seed gives one scene per family, view and frame rate. Tune on seeds below 1000, and report the
default ones. No model runs, so the figures do not depend on the machine. To measure another
release, run this file in its environment. The peer needs the packages supervision and trackers.
"""

from __future__ import annotations

import argparse
from collections import Counter

from generated_scenes.families import FAMILIES
from generated_scenes.measure import RATES, measure
from generated_scenes.trackers import TRACKERS
from generated_scenes.truth import MISTAKES


def print_row(name: str, *cells: object) -> None:
    print(f"{name:24}", *(f"{cell:>9}" for cell in cells), flush=True)


def print_figures(name: str, figures: Counter[str]) -> None:
    mistakes = [figures[kind] for kind in MISTAKES]
    print_row(name, figures["true"], *mistakes, sum(mistakes))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--tracker", choices=TRACKERS, default="edgesdk")
    parser.add_argument("--first-seed", type=int, default=1000)
    parser.add_argument("--seeds", type=int, default=12, help="the number of seeds")
    parser.add_argument("--rates", type=int, nargs="+", default=RATES, metavar="FPS")
    parser.add_argument("--only", nargs="+", choices=FAMILIES, metavar="FAMILY")
    arguments = parser.parse_args()
    if min(arguments.rates) < 1:
        parser.error(f"--rates has {min(arguments.rates)}; give 1 or more")

    seeds = range(arguments.first_seed, arguments.first_seed + arguments.seeds)
    total: Counter[str] = Counter()
    print_row("family", "true", *MISTAKES, "mistakes")
    for family in arguments.only or FAMILIES:
        figures = measure(family, seeds, arguments.tracker, arguments.rates)
        print_figures(family, figures)
        total += figures
    print_figures("total", total)


if __name__ == "__main__":
    main()
