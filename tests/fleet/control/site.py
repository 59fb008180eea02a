"""A fleet of real agents on this machine, managed as ``edgesdk manage`` does."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from edgesdk.cli.manage import managed_streams
from edgesdk.cli.plan import problem_and_input
from edgesdk.cluster.transport.endpoint import request
from edgesdk.fleet.control.fleet import FleetController
from edgesdk.fleet.providers.local import LocalProcesses
from edgesdk.planner import solve
from tests.waiting import wait_for


def managed(
    file: Path, nodes: LocalProcesses, *, timeout: float = 20.0, **options: Any
) -> FleetController:
    """The plan of *file*, carried out on *nodes*."""

    def ask(address: tuple[str, int], verb: str, body: Any) -> Any:
        return request(nodes.operator, address, verb, body, timeout=timeout)

    problem, given = problem_and_input(file)
    live = FleetController(problem, managed_streams(given, file), nodes, ask, **options)
    live.carry_out(solve(problem, clock=time.monotonic, seconds=2), time.monotonic())
    return live


def step_until(live: FleetController, condition: Callable[[], object]) -> None:
    def stepped() -> object:
        live.step(time.monotonic())
        return condition()

    wait_for(stepped, every=0.2)


def results(folder: Path, camera: str | None = None) -> list[dict[str, Any]]:
    """What the agent of *folder* found in time, of one camera or of all."""
    file = folder / "results.jsonl"
    lines = file.read_text().splitlines() if file.exists() else []
    found = [json.loads(line) for line in lines if line.endswith("}")]
    return [r for r in found if r["state"] == "ok" and camera in (None, r["camera"])]
