"""Estimates a job's resource usage, where it fits, and its cost on cloud instances."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from typing import Literal, NamedTuple

import msgspec
import tomlkit

from edgesdk.errors import PlanError
from edgesdk.inference.host import cores
from edgesdk.planner import solve
from edgesdk.planner.plan_file import problem_of, read_plan_input
from edgesdk.planner.prices import PriceList

__all__ = [
    "JobEstimate",
    "Need",
    "assumed",
    "estimate",
    "listed_machines",
    "plan_text",
    "toml_text",
]

_REGION = "us-east-1"
_SOLVE_S = 0.3
_BOOT_ALLOWANCE_S = 900.0  # for an instance
_JOB_SHARE = 0.9  # of this machine; the rest is the portal's
_MAX_FPS = 30.0


class Need(msgspec.Struct, frozen=True):
    """A program's resource usage: cores per camera, core-seconds per frame, GB per camera, and GB
    per machine.
    """

    camera_cpu: float
    frame_cpu: float
    camera_memory: float
    base_memory: float

    def cpu(self, fps: float) -> float:
        """Returns the cores that one camera needs at *fps*."""
        return self.camera_cpu + self.frame_cpu * fps


# Measured core-seconds per 640x480 frame.
_MEASURED_COSTS = {
    "image_archival": 0.002,
    "motion_estimation": 0.015,
    "moving_objects_detection": 0.017,
    "feature_tracking": 0.085,
    "human_detection": 0.12,
    "people": 0.04,
}


def assumed(program: str) -> Need:
    """Returns the usage that is assumed until *program* has been measured on this machine."""
    frame_cpu = _MEASURED_COSTS.get(program, 0.05)
    return Need(camera_cpu=0.005, frame_cpu=frame_cpu, camera_memory=0.03, base_memory=0.3)


class JobEstimate(msgspec.Struct, frozen=True, kw_only=True):
    """The estimated usage and cost of a job.

    measured: the program has run on this machine.
    place: where the job fits alongside the running ones: this machine, the cluster's nodes (which
    have *node_cores* free), or cloud instances. The first two cost nothing.
    machines, usd_per_hour, usd: the instances that it needs or would need; None if no plan exists.
    most_fps: the highest frame rate at which these cameras fit on this machine; 0 if none.
    """

    measured: bool
    place: Literal["here", "nodes", "rented", "nowhere"]
    cores: float
    free_cores: float
    node_cores: float
    memory: float
    machines: dict[str, int] | None
    usd_per_hour: float | None
    usd: float | None
    most_fps: float
    prices: str


class _CloudPlan(NamedTuple):
    instance_counts: dict[str, int]
    usd_per_hour: float


def estimate(
    need: Need,
    *,
    measured: bool,
    cameras: int,
    fps: float,
    seconds: float,
    busy: float,
    memory: float,
    nodes: Mapping[str, float],
    machines: str,
    may_launch: bool,
    prices: str,
) -> JobEstimate:
    """Estimates a job whose program has the usage *need*, which is *measured* or assumed.

    busy: the cores used by running local jobs.
    memory: this machine's memory in GB.
    nodes: the free cores of each cluster node.
    machines: the available instance types, as tables of a plan file.
    may_launch: whether the portal may launch instances.
    prices: the source and date of the prices, for display.
    """
    free_cores = max(0.0, cores() * _JOB_SHARE - busy)
    free_memory = memory * _JOB_SHARE - need.base_memory
    node_cores = [max(0.0, free) for free in nodes.values()]
    required_cores = need.cpu(fps) * cameras
    required_memory = need.camera_memory * cameras
    fits_in_memory = required_memory <= free_memory
    max_fps = _MAX_FPS
    if need.frame_cpu:
        max_fps = (free_cores / cameras - need.camera_cpu) / need.frame_cpu

    plan = _cloud_plan(f"{machines}\n{plan_text(need, cameras, fps)}")
    place: Literal["here", "nodes", "rented", "nowhere"] = "nowhere"
    billed_hours = seconds / 3600
    if required_cores <= free_cores and fits_in_memory:
        place = "here"
    elif sum(int(free / need.cpu(fps)) for free in node_cores) >= cameras:
        place = "nodes"
    elif may_launch and plan is not None:
        place = "rented"
        # Instances are billed per started hour. One replacement is allowed for.
        replacement_share = 1 / sum(plan.instance_counts.values())
        billed_hours = math.ceil((seconds + _BOOT_ALLOWANCE_S) / 3600) + replacement_share

    return JobEstimate(
        measured=measured,
        place=place,
        cores=round(required_cores, 3),
        free_cores=round(free_cores, 3),
        node_cores=round(sum(node_cores), 3),
        memory=round(required_memory + need.base_memory, 3),
        machines=None if plan is None else plan.instance_counts,
        usd_per_hour=None if plan is None else plan.usd_per_hour,
        usd=None if plan is None else round(plan.usd_per_hour * billed_hours, 4),
        most_fps=round(max(0.0, min(_MAX_FPS, max_fps)), 3) if fits_in_memory else 0.0,
        prices=prices,
    )


def listed_machines(prices: PriceList) -> str:
    """Returns the machine types of a price list as tables of a plan file."""
    machines = {
        name: {"price": f"ec2:{_REGION}/{name}"}
        for name, machine_type in prices.types["ec2"].items()
        if _REGION in machine_type.usd_per_hour and not machine_type.accelerator
    }
    return tomlkit.dumps({"machines": machines})


def toml_text(text: str) -> str:
    """Returns *text* as a string of TOML."""
    return tomlkit.string(text).as_string()


def plan_text(
    need: Need,
    count: int,
    fps: float,
    program: str = "program",
    app: str = "",
    cameras: Mapping[str, str] | None = None,
    params: Mapping[str, object] | None = None,
) -> str:
    """Returns a job's streams as tables of a plan file. Applying the plan also requires *app* and
    *cameras* (URIs by name).
    """
    stream: dict[str, object] = {
        "count": count,
        "fps": fps,
        "app": app,
        "needs": {"cpu": round(need.cpu(fps), 6), "memory": round(need.camera_memory, 6)},
        "loads": [program],
        "cameras": dict(cameras or {}),
    }
    if app:
        stream["keyframes"] = True
    if params:
        stream["params"] = params
    load = {"needs": {"memory": round(need.base_memory, 6)}}
    return tomlkit.dumps({"loads": {program: load}, "streams": {program: stream}})


def _cloud_plan(text: str) -> _CloudPlan | None:
    """Solves the plan file *text*; returns None if it is infeasible."""
    plan_input = read_plan_input(text, file="the portal's machine types", form="toml")
    try:
        plan = solve(problem_of(plan_input), clock=time.monotonic, seconds=_SOLVE_S)
    except PlanError:
        return None
    return _CloudPlan(dict(plan.instances()), plan.usd_per_hour)
