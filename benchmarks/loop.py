"""Compares the CPU time of a loop over edge.run with that of `edgesdk run`, on one video.

usage: python benchmarks/loop.py APP VIDEO [--runs N]

The programs take turns, each in a new process, after one run that fills the caches. CPU time covers
the whole process tree, from start to exit. Prints the medians as JSON, one line per program.
"""

from __future__ import annotations

import argparse
import json
import resource
import statistics
import subprocess
import sys
import time

LOOP = """
import sys
import edgesdk as edge

for result in edge.run(sys.argv[1], sys.argv[2], progress=False):
    {body}
"""


def measure(command: list[str]) -> tuple[float, float]:
    """Returns the CPU time and the wall time of *command*, in seconds."""
    before, start_s = resource.getrusage(resource.RUSAGE_CHILDREN), time.monotonic()
    subprocess.run([sys.executable, "-I", *command], check=True, capture_output=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_s = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return cpu_s, time.monotonic() - start_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("app")
    parser.add_argument("video")
    parser.add_argument("--runs", type=int, default=5)
    options = parser.parse_args()
    app, video = options.app, options.video
    commands = {
        "edgesdk run": ["-m", "edgesdk", "run", app, "--camera", f"c={video}?pace=fast"],
        "loop over outputs": ["-c", LOOP.format(body="result.outputs"), app, video],
        "loop over frames": ["-c", LOOP.format(body="result.frame"), app, video],
    }
    measure(commands["edgesdk run"])
    samples: dict[str, list[tuple[float, float]]] = {name: [] for name in commands}
    for _ in range(options.runs):
        for name, command in commands.items():
            samples[name].append(measure(command))
    baseline_s = statistics.median(cpu_s for cpu_s, _ in samples["edgesdk run"])
    for name, runs in samples.items():
        cpu_s, wall_s = map(statistics.median, zip(*runs, strict=True))
        figures = {"cpu_s": cpu_s, "wall_s": wall_s, "cpu_ratio": cpu_s / baseline_s}
        print(json.dumps({"program": name, **{k: round(v, 2) for k, v in figures.items()}}))


if __name__ == "__main__":
    main()
