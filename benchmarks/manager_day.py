"""Checks the fleet manager's targets on several simulated days.

usage: python benchmarks/manager_day.py [--seeds 1,2,3,4,5]

Each day is 24 hours of the paper's third scenario, with reconstructed requirements, and takes half
a minute on two cores. Prints the targets and the results for each seed and billing mode. Exits with
code 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import sys
import time

from fleet_day.policies import DayPolicy, day_report

ZONES = (0.0, 6.0, 12.0, 18.0)
HEADS = ("below static", "below paper", "over bound", "eta", "over 90 %", "moves", "flaps")


def figures(row: DayPolicy) -> list[tuple[str, bool]]:
    """Returns each figure as text, and whether it met its target."""
    result = row.result
    eta = min(result.eta.values())
    return [
        (f"{row.below_static:.1%}", row.below_static >= 0.32),
        (f"{row.below_paper:.1%}", row.below_paper >= 0.08),
        (f"{row.over_clairvoyant:.1%}", row.over_clairvoyant <= 0.08),
        (f"{eta:.4f}", eta >= 0.98),
        (f"{result.overloaded:.2%}", result.overloaded <= 0.005),
        (f"{result.migrations_a_stream:.2f}", result.migrations_a_stream <= 0.5),
        (f"{result.flapping}", result.flapping == 0),
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", default="1,2,3,4,5")
    seeds = [int(seed) for seed in parser.parse_args().seeds.split(",")]
    print("targets: 32 % and 8 % below, 8 % over, eta 0.98, 0.5 %, 0.5 moves, no flaps")
    print("seed billing " + "".join(f"{head:>14}" for head in HEADS) + "  seconds")
    missed = 0
    for seed in seeds:
        began = time.monotonic()
        rows = day_report(seed, ZONES, clock=time.monotonic).policies
        for row in (row for row in rows if row.policy == "ours"):
            found = figures(row)
            missed += sum(not reached for _, reached in found)
            cells = "".join(f"{text + ('' if ok else ' !'):>14}" for text, ok in found)
            print(f"{seed:4} {row.billing:7} {cells}  {time.monotonic() - began:7.0f}", flush=True)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
