"""Profiles the built-in programs and compares them with the CAM2 paper's figures 6 to 11.

usage: python benchmarks/program_figures.py [--plot FILE.svg]

Runs each program on a street scene in two sizes, and on the same scene without motion. This takes
about ten minutes on two idle cores.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import matplotlib as mpl

from edgesdk.fleet.profiling import Profiler
from edgesdk.fleet.profiling.profile import Prediction, Profile
from edgesdk.models import ModelRegistry
from edgesdk.node.demo.scenes import SCENES, write_video
from edgesdk.planner.cam2 import Scenarios, builtin_scenarios

mpl.use("svg")
mpl.rcParams.update({"svg.hashsalt": "edgesdk", "font.size": 9, "axes.grid": True})
from matplotlib import pyplot  # noqa: E402 - after the backend is chosen

PROGRAMS = {
    "IA": ("image_archival", (2.0, 10.0)),
    "ME": ("motion_estimation", (2.0, 10.0)),
    "MOD": ("moving_objects_detection", (2.0, 10.0)),
    "FT": ("feature_tracking", (1.0, 4.0)),
    "HD": ("human_detection", (0.3, 1.0)),
}
"""By the paper's letters: the program, and the rates at which it is measured."""
SMALL, LARGE = (640, 480), (1280, 720)
RATES = (0.2, 1, 2, 5, 10)
_CLIP_S = 12.0

Found = dict[str, dict[str, Profile]]
"""By program, the profiles of the street (``moving``), and of its first picture (``still``)."""


def measure(programs: Iterable[str]) -> Found:
    street = replace(SCENES[1], period_s=0)
    source = ModelRegistry().asset(street.asset)
    found: Found = {}
    with tempfile.TemporaryDirectory() as folder:
        clips: dict[str, dict[str, str]] = {"moving": {}, "still": {}}
        for kind, size in (("moving", SMALL), ("moving", LARGE), ("still", SMALL)):
            name = f"{kind}-{size[1]}"
            write_video(
                replace(street, size=size),
                source,
                Path(folder, f"{name}.mp4"),
                _CLIP_S,
                frozen=kind == "still",
            )
            clips[kind][name] = f"{folder}/{name}.mp4?loop=1"
        for letters in programs:
            program, rates = PROGRAMS[letters]
            found[letters] = {
                kind: Profiler(
                    apps=[f"edgesdk.programs:{program}"],
                    cameras=cameras,
                    fps=rates,
                    seconds=4,
                    most=2,
                    told=lambda text, who=letters: print(f"{who}: {text}", file=sys.stderr),
                ).measure()
                for kind, cameras in clips.items()
            }
    return found


def draw(found: Found, paper: Scenarios, file: Path) -> None:
    def of(letters: str, fps: float, size: tuple[int, int] = SMALL, kind: str = "moving") -> Any:
        return found[letters][kind].predict(fps, *size)

    figure, axes = pyplot.subplots(2, 3, figsize=(11, 6.4), layout="constrained")
    letters = list(PROGRAMS)
    places = range(len(letters))

    def bars(ax: Any, title: str, unit: str, series: dict[str, Callable[[str], float]]) -> None:
        width = 0.8 / len(series)
        for n, (label, value) in enumerate(series.items()):
            at = [place + (n - (len(series) - 1) / 2) * width for place in places]
            ax.bar(at, [value(name) for name in letters], width, label=label)
        ax.set(title=title, ylabel=unit, xticks=list(places), xticklabels=letters)
        ax.legend(fontsize=8)

    need = paper.requirements
    bars(
        axes[0, 0],
        "6. CPU time per frame, 640x480",
        "core-seconds (log)",
        {
            "here": lambda name: of(name, 2).cpu - of(name, 1).cpu,
            "paper, reconstructed": lambda name: need.get(f"{name}@640x480", {}).get(
                "core_seconds_per_frame", 0.0
            ),
        },
    )
    axes[0, 0].set_yscale("log")
    for name in letters:
        axes[0, 1].plot(RATES, [of(name, fps).cpu for fps in RATES], "o-", label=name)
        axes[0, 2].plot(RATES, [of(name, fps).memory / 1e6 for fps in RATES], "o-", label=name)
    axes[0, 1].set(title="7. Cores per stream, by rate", xlabel="frames per second", ylabel="cores")
    axes[0, 2].set(title="8. Memory per stream, by rate", xlabel="frames per second", ylabel="MB")
    axes[0, 1].legend(fontsize=8)
    bars(
        axes[1, 0],
        "9. Cores at 2 frames per second, by resolution",
        "cores",
        {
            "640x480": lambda name: of(name, 2).cpu,
            "1280x720": lambda name: of(name, 2, LARGE).cpu,
        },
    )
    bars(
        axes[1, 1],
        "10. The same, by content, 640x480",
        "cores",
        {
            "a busy street": lambda name: of(name, 2).cpu,
            "nothing moves": lambda name: of(name, 2, kind="still").cpu,
        },
    )
    bars(
        axes[1, 2],
        "11. Streams per dollar and hour, at 2",
        "streams (log)",
        {
            machine.name: lambda name, m=machine: streams_a_dollar(of(name, 2), m)
            for machine in paper.instance_types
            if machine.name.endswith(".xlarge")
        },
    )
    axes[1, 2].set_yscale("log")
    figure.savefig(file, metadata={"Date": None})


def streams_a_dollar(one: Prediction, machine: Any) -> float:
    """Returns the streams that fit on 90 % of *machine*, divided by its hourly price."""
    cpu = (0.9 * machine.cores - one.machine_cpu) / one.cpu
    memory = (0.9 * machine.mem_gb * 1e9 - one.machine_memory) / one.memory
    return float(int(min(cpu, memory)) / machine.usd_per_hour)


def cheapest(one: Prediction, paper: Scenarios) -> Any:
    """Returns the type with the most streams per dollar, among the paper's three small ones."""
    small = [machine for machine in paper.instance_types if machine.name.endswith(".xlarge")]
    return max(small, key=lambda machine: streams_a_dollar(one, machine))


def table(found: Found, paper: Scenarios) -> str:
    def row(letters: str) -> str:
        profile, still = found[letters]["moving"], found[letters]["still"]
        small, large = (profile.predict(2, *size) for size in (SMALL, LARGE))
        frame = small.cpu - profile.predict(1, *SMALL).cpu
        theirs = paper.requirements.get(f"{letters}@640x480", {})
        machine = cheapest(small, paper)
        cells = (
            f"{letters}, `{PROGRAMS[letters][0]}`",
            f"{1000 * frame:.0f}",
            f"{1000 * theirs['core_seconds_per_frame']:.0f}" if theirs else "-",
            f"{small.cpu:.3f}",
            f"{large.cpu:.3f}",
            f"{still.predict(2, *SMALL).cpu:.3f}",
            f"{small.memory / 1e6:.0f}",
            f"{1000 * theirs['mem_gb']:.0f}" if theirs else "-",
            f"{machine.name}, {streams_a_dollar(small, machine):.0f}",
        )
        return f"| {' | '.join(cells)} |"

    profiles = [one for kinds in found.values() for one in kinds.values()]
    measured = [resolution for one in profiles for resolution in one.resolutions]
    others = max(run.others for one in measured for run in one.runs)
    cpu = max(one.fit.cpu_error for one in measured)
    memory = max(one.fit.memory_error for one in measured)
    head = (
        *("program", "ms per frame", "paper's", "cores at 2 FPS", "at 720p", "without motion"),
        *("MB per stream", "paper's", "cheapest type, streams per USD and hour"),
    )
    lines = [f"| {' | '.join(head)} |", "|---" * len(head) + "|", *map(row, PROGRAMS)]
    fit = f"The linear model fits CPU within {cpu:.0%} and memory within {memory:.0%}."
    return "\n".join([*lines, "", fit, f"Other processes used up to {others:.1f} cores."])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--plot", type=Path)
    args = parser.parse_args()
    found, paper = measure(PROGRAMS), builtin_scenarios()
    print(table(found, paper))
    if args.plot:
        draw(found, paper, args.plot)


if __name__ == "__main__":
    main()
