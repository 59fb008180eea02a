"""Simulates the load balancer and the baseline policies over cases and seeds, and prints tables.

usage: python benchmarks/cluster_figures.py [--nodes N] [--cases A,B] [--seeds 101,102,103]
           [--load R] [--policies LIST] [--keep] [--ours] [--show]

Each finished simulation is appended to build/cluster_figures.jsonl, so an interrupted run resumes.
Results from other sources of balance/, sim/ or the scheduler are computed again, unless --keep;
--ours recomputes only our policy. --show prints the tables without running anything. The seeds 101
to 103 were not used for tuning.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from typing import Any

from baseline_policies import BASELINES

from edgesdk.sim.fluid_bound import pooled
from edgesdk.sim.report import Figures, run_balancer, run_omniscient, run_policy
from edgesdk.sim.workload import CASES, Workload, case, draw

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "build" / "cluster_figures.jsonl"
OURS = "ours"
FEW = ("local", "two-choices", OURS)
NEVER_BELOW_LOCAL = (
    "radio50", "nic10", "nic20", "uplink100", "latency50", "frame250", "deadline05", "group8",
    "overload13", "crash10",
)  # fmt: skip
KEPT = ("goodput", "p10_camera", "worst_model", "control_bytes_mean", "control_bytes_max",
        "data_bytes", "loads_per_node", "latency_p99_ms", "duplicates", "lost")  # fmt: skip

GroupRow = dict[str, Any]


@dataclass(frozen=True)
class Work:
    nodes: int
    case: str
    load: float
    seed: int
    policies: tuple[str, ...]

    @property
    def name(self) -> str:
        return f"{self.nodes} {self.case} {self.load:g} {self.seed}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, default=1000)
    usual = (name for name in CASES if name not in ("everywhere", "site"))
    parser.add_argument("--cases", default=",".join(usual))
    parser.add_argument("--seeds", default="101,102,103")
    parser.add_argument("--load", type=float, help="instead of the case's own")
    parser.add_argument("--policies", help="default: all in the reference, else " + ",".join(FEW))
    parser.add_argument("--keep", action="store_true", help="results of other sources count too")
    parser.add_argument(
        "--ours", action="store_true", help="the other policies' figures are those of the older row"
    )
    parser.add_argument("--show", action="store_true", help="print the tables without simulating")
    options = parser.parse_args()
    RESULTS.parent.mkdir(exist_ok=True)
    rows = read()
    sources = digest_of_sources()
    for work in [] if options.show else list(wanted(options)):
        old = rows.get(work.name)
        if old and (options.keep or old["sources"] == sources):
            print(f"{work.name}: done before", flush=True)
            continue
        row = run(work, sources, old if options.ours else None)
        rows[work.name] = row
        with RESULTS.open("a") as file:
            file.write(json.dumps(row) + "\n")
        found = row["policies"]
        told = ", ".join(f"{name} {figures['goodput']:.4f}" for name, figures in found.items())
        print(f"{work.name}: {told} ({row['cpu_s']:.0f} s of CPU)", flush=True)
    print("\n".join(tables(list(rows.values()))))


def wanted(options: argparse.Namespace) -> Iterator[Work]:
    for name in options.cases.split(","):
        chosen = (
            tuple(dict.fromkeys(["local", OURS, *options.policies.split(",")]))  # tables need both
            if options.policies
            else ((*BASELINES, OURS) if name == "reference" else FEW)
        )
        load = options.load or CASES[name].get("load", 0.9)
        for seed in options.seeds.split(","):
            yield Work(options.nodes, name, float(load), int(seed), chosen)


def read() -> dict[str, GroupRow]:
    """Returns the newest row of each name."""
    if not RESULTS.exists():
        return {}
    rows = [json.loads(line) for line in RESULTS.read_text().splitlines()]
    return {row["name"]: row for row in rows}


def digest_of_sources() -> str:
    found = hashlib.sha256()
    files = [*(ROOT / "edgesdk/balance").glob("*.py"), *(ROOT / "native/src").glob("sched*")]
    files += (ROOT / "edgesdk/sim").glob("*.py")
    files.append(ROOT / "benchmarks/baseline_policies.py")
    for file in sorted(files):
        found.update(file.read_bytes())
    return found.hexdigest()[:8]


def run_named(workload: Workload, name: str) -> Figures:
    """Runs the balancer, the central dispatcher or a baseline."""
    if name == "omniscient":
        return run_omniscient(workload)[0]
    if name in BASELINES:
        return run_policy(workload, name, BASELINES[name])
    return run_balancer(workload)


def run(work: Work, sources: str, old: GroupRow | None = None) -> GroupRow:
    """Computes one row. With *old*, a row of the same name, only our policy is run again."""
    began = time.process_time()
    workload = draw(case(work.case, nodes=work.nodes, seed=work.seed, load=work.load))
    known = {k: v for k, v in old["policies"].items() if k != OURS} if old else {}
    policies = {}
    for name in work.policies:
        if name in known:
            policies[name] = known[name]
            continue
        before = time.process_time()
        found = run_named(workload, name)
        policies[name] = kept(found, time.process_time() - before)
    if "omniscient" in known:
        policies["omniscient"] = known["omniscient"]
    else:
        before = time.process_time()
        oracle, rule = run_omniscient(workload)
        policies["omniscient"] = {**kept(oracle, time.process_time() - before), "rule": rule}
    return {
        "name": work.name,
        "nodes": work.nodes,
        "case": work.case,
        "load": work.load,
        "seed": work.seed,
        "sources": sources,
        "scale": round(workload.service.scale, 4),
        "pooled": round(pooled(workload), 4),
        "policies": policies,
        "cpu_s": round(time.process_time() - began, 1),
    }


def kept(figures: Figures, seconds: float) -> dict[str, Any]:
    found: dict[str, Any] = {name: getattr(figures, name) for name in KEPT}
    found["cpu_s"] = round(seconds, 1)
    found["timeline"] = [[m.at_s, round(m.goodput, 3), m.loads] for m in figures.timeline]
    return found


def tables(rows: Sequence[GroupRow]) -> Iterator[str]:
    """Markdown: every policy in the reference case, then every case."""
    groups: dict[tuple[int, str, float], list[GroupRow]] = {}
    for row in rows:
        groups.setdefault((row["nodes"], row["case"], row["load"]), []).append(row)
    sizes = sorted({row["nodes"] for row in rows}, reverse=True)
    for nodes in sizes:
        reference = groups.get((nodes, "reference", 0.9))
        if reference:
            yield from by_policy(nodes, reference)
    for nodes in sizes:
        yield from by_case(nodes, groups)


def by_policy(nodes: int, rows: Sequence[GroupRow]) -> Iterator[str]:
    yield f"Reference at {nodes} nodes, load 0.9, {seeds(rows)}:"
    yield ""
    yield "| policy | goodput | p10 camera | worst model | control B/s | max |"
    yield "|---|---|---|---|---|---|"
    for name in rows[0]["policies"]:
        values = {key: average(rows, name, key) for key in KEPT}
        yield (
            f"| {name} | {values['goodput']:.3f} "
            f"| {values['p10_camera']:.3f} | {values['worst_model']:.3f} "
            f"| {values['control_bytes_mean']:.0f} | {values['control_bytes_max']:.0f} |"
        )
    yield f"| fluid bound | {mean(row['pooled'] for row in rows):.3f} | | | | |"
    yield ""


def by_case(nodes: int, groups: dict[tuple[int, str, float], list[GroupRow]]) -> Iterator[str]:
    yield f"Cases at {nodes} nodes; sources are those of the newest row, older ones are marked *:"
    yield ""
    yield (
        "| case | load | seeds | local | two choices | ours | central greedy | ours / it | bound "
        "| p10 camera | worst model | control B/s | max | target | met |"
    )
    yield "|---|---|---|---|---|---|---|---|---|---|---|---|---|---|---|"
    newest = ""
    for (size, _, _), rows in groups.items():
        newest = rows[-1]["sources"] if size == nodes else newest
    for (size, name, load), rows in groups.items():
        if size != nodes or "ours" not in rows[0]["policies"]:
            continue
        ours = {key: average(rows, "ours", key) for key in KEPT}
        local, two, oracle = (
            average(rows, policy, "goodput") for policy in ("local", "two-choices", "omniscient")
        )
        reach, reached = verdict(name, load, ours, local, oracle, rows)
        mark = "" if all(row["sources"] == newest for row in rows) else "*"
        yield (
            f"| {name}{mark} | {load:g} | {len(rows)} | {local:.3f} | {two:.3f} "
            f"| **{ours['goodput']:.4f}** | {oracle:.4f} | {ours['goodput'] / oracle:.4f} "
            f"| {mean(row['pooled'] for row in rows):.3f} | {ours['p10_camera']:.3f} "
            f"| {ours['worst_model']:.3f} | {ours['control_bytes_mean']:.0f} "
            f"| {ours['control_bytes_max']:.0f} | {reach} | {reached} |"
        )
    yield ""
    for (size, name, _), rows in groups.items():
        if size == nodes and name == "shift":
            yield from after_the_shift(rows)


def verdict(
    name: str, load: float, ours: dict[str, float], local: float, oracle: float,
    rows: Sequence[GroupRow],
) -> tuple[str, str]:  # fmt: skip
    """Returns the case's target and whether it was met. No seed may be below the local policy."""
    wanted: list[tuple[str, bool]] = []
    if name == "reference" and load == 0.9:
        wanted += [
            ("0.99 of it", ours["goodput"] >= 0.99 * oracle),
            ("4000 B/s", ours["control_bytes_mean"] <= 4000),
            ("p10 0.95", ours["p10_camera"] >= 0.95),
            ("worst 0.90", ours["worst_model"] >= 0.90),
        ]  # fmt: skip
    if name in ("deadline05", "group8", "nic20"):
        wanted.append(("0.95 of it", ours["goodput"] >= 0.95 * oracle))
    if name == "overload13":
        wanted.append(("worst 0.5", ours["worst_model"] >= 0.5))
    if name == "shift":
        back = mean(shift_goodput(row, 100, 140) for row in rows)
        wanted.append(("0.98 after", back >= 0.98))
        wanted.append(("1.5 loads", ours["loads_per_node"] <= 1.5))
    if name in NEVER_BELOW_LOCAL:
        worst = min(
            row["policies"]["ours"]["goodput"] - row["policies"]["local"]["goodput"] for row in rows
        )
        wanted.append(("never below local", worst >= -0.005))
    missed = [what for what, reached in wanted if not reached]
    told = "yes" if not missed else "no: " + ", ".join(missed)
    return ", ".join(what for what, _ in wanted), told if wanted else ""


def after_the_shift(rows: Sequence[GroupRow]) -> Iterator[str]:
    windows = ((20, 60), (60, 80), (80, 100), (100, 120), (120, 140))
    yield "The model shift at 60 s, goodput by time of capture:"
    yield ""
    yield "| seed | " + " | ".join(f"{a}-{b} s" for a, b in windows) + " | loads per node |"
    yield "|---|" + "---|" * (len(windows) + 1)
    for row in rows:
        cells = " | ".join(f"{shift_goodput(row, *window):.3f}" for window in windows)
        yield f"| {row['seed']} | {cells} | {row['policies']['ours']['loads_per_node']:.2f} |"
    yield ""


def shift_goodput(row: GroupRow, begins: float, ends: float) -> float:
    timeline = row["policies"]["ours"]["timeline"]
    return mean(goodput for at, goodput, _ in timeline if begins <= at < ends)


def average(rows: Sequence[GroupRow], policy: str, key: str) -> float:
    values = [row["policies"][policy][key] for row in rows if policy in row["policies"]]
    return mean(values or [float("nan")])  # --policies may have left it out


def seeds(rows: Sequence[GroupRow]) -> str:
    return "seeds " + ", ".join(str(row["seed"]) for row in rows)


if __name__ == "__main__":
    main()
