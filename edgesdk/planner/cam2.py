"""Reads the CAM2 paper's six scenarios in the format of ``data/cam2_scenarios.json``.

Kaseb, Mohan, Koh, Lu: Cloud Resource Management for Analyzing Big Real-Time Visual Data from
Network Cameras, IEEE Transactions on Cloud Computing 2017. The paper gives its requirement vectors
only as plots, so those in the file were reconstructed by fitting to the counts in its tables.
"""

from __future__ import annotations

import importlib.resources
from typing import Annotated, Any

import msgspec

from edgesdk.errors import UsageError
from edgesdk.planner.problem import (
    MICROUSD_PER_USD,
    PPM,
    STANDARD,
    MachineType,
    Problem,
    StreamClass,
)
from edgesdk.support.toml.structs import ErrorList, nearest, read_struct

RESOURCES = (STANDARD["cpu"], STANDARD["memory"])

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=128, description="a name")]
Count = Annotated[int, msgspec.Meta(ge=0, le=10**9, description="an integer from 0 to 10^9")]
Positive = Annotated[float, msgspec.Meta(gt=0, le=1e6, description="a number above 0")]


class InstanceType(msgspec.Struct, frozen=True):
    name: Name
    cores: Positive
    mem_gb: Positive
    usd_per_hour: Annotated[
        float, msgspec.Meta(ge=0, le=1e6, description="dollars per hour, 0 or more")
    ]
    limit: Count | None = None


class ScenarioClass(msgspec.Struct, frozen=True):
    """A class of identical *streams*, each of which needs *cpu_microcores* and *mem_kb*."""

    program: Name
    resolution: Name
    fps: Positive
    streams: Count
    cpu_microcores: Count
    mem_kb: Count


class Scenario(msgspec.Struct, frozen=True):
    """One scenario. *cap* is the planned utilisation, and *published* has the paper's results."""

    cap: Annotated[float, msgspec.Meta(gt=0, le=1, description="a fraction above 0 and up to 1")]
    types: Annotated[tuple[Name, ...], msgspec.Meta(description="a list of instance type names")]
    classes: tuple[ScenarioClass, ...]
    published: dict[str, Any] = {}
    types_note: str = ""
    resolution_mix: str = ""


class Scenarios(msgspec.Struct, frozen=True):
    """A scenario file. Prices are in dollars per hour, and capacities are per whole machine."""

    instance_types: tuple[InstanceType, ...]
    scenarios: dict[str, Scenario]
    about: str = ""
    units: dict[str, Any] = {}
    requirements: dict[str, Any] = {}
    model: str = ""


def read_scenarios(text: str, *, file: str) -> Scenarios:
    """Parses the scenarios in the JSON *text*. Raises ConfigError with all errors."""
    return read_struct(text, Scenarios, file=file, form="json", check_raw=_check_document)


def _check_document(document: dict[str, Any], errors: ErrorList) -> None:
    """Checks the names of instance types. A value of the wrong type is treated as absent."""
    instance_types = _as_list(document.get("instance_types"))
    names = [entry.get("name") for entry in instance_types if isinstance(entry, dict)]
    for index, name in enumerate(names):
        if name in names[:index]:
            errors.add_value(("instance_types", index, "name"), name, "unique names")

    scenarios = document.get("scenarios")
    if not isinstance(scenarios, dict):
        return
    for key, scenario in scenarios.items():
        if not isinstance(scenario, dict):
            continue
        for index, name in enumerate(_as_list(scenario.get("types"))):
            if name not in names:
                suggestion = nearest(str(name), [str(known_name) for known_name in names])
                path = ("scenarios", key, "types", index)
                errors.add_value(path, name, f"the name of an instance type; {suggestion}")


def _as_list(value: object) -> list[Any]:
    return value if isinstance(value, list) else []


def builtin_scenarios() -> Scenarios:
    """Reads the project's own copy."""
    data = importlib.resources.files("edgesdk.planner") / "data" / "cam2_scenarios.json"
    return read_scenarios(data.read_text(encoding="utf-8"), file="cam2_scenarios.json")


def scenario_problem(
    scenarios: Scenarios, name: str, *, all_types: bool = False, target_ppm: int | None = None
) -> Problem:
    """Makes the problem of one scenario, with the paper's types or with all that the file has."""
    if name not in scenarios.scenarios:
        suggestion = nearest(name, scenarios.scenarios)
        raise UsageError(f"there is no scenario {name!r}: {suggestion}")

    scenario = scenarios.scenarios[name]
    machines = []
    for instance_type in scenarios.instance_types:
        if all_types or instance_type.name in scenario.types:
            machines.append(_machine_type(instance_type))

    classes = []
    for class_name, entry in zip(_class_names(scenario), scenario.classes, strict=True):
        classes.append(StreamClass(class_name, entry.streams, (entry.cpu_microcores, entry.mem_kb)))

    if target_ppm is None:
        target_ppm = round(scenario.cap * PPM)
    return Problem(RESOURCES, tuple(classes), tuple(machines), target_ppm=target_ppm)


def _machine_type(instance_type: InstanceType) -> MachineType:
    cpu, memory = RESOURCES
    capacity = round(instance_type.cores * cpu.scale), round(instance_type.mem_gb * memory.scale)
    price = round(instance_type.usd_per_hour * MICROUSD_PER_USD)
    return MachineType(instance_type.name, capacity, price, instance_type.limit)


def _class_names(scenario: Scenario) -> list[str]:
    """Names classes by program and resolution, and adds the rate or a number to tell them apart."""
    short_names = [f"{entry.program}@{entry.resolution}" for entry in scenario.classes]
    names = []
    for name, entry in zip(short_names, scenario.classes, strict=True):
        names.append(f"{name}@{entry.fps:g}fps" if short_names.count(name) > 1 else name)

    if len(set(names)) < len(names):
        return [f"{name}#{number}" for number, name in enumerate(names, start=1)]
    return names
