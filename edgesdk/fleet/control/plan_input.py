"""Reads a plan file, with the profiles and prices that it refers to."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

from edgesdk.config import NodeConfig
from edgesdk.errors import ConfigError, UsageError
from edgesdk.fleet.profiling.profile import load_profile
from edgesdk.planner import Plan, Problem, repair, verify
from edgesdk.planner.cam2 import read_scenarios, scenario_problem
from edgesdk.planner.plan_file import Estimate, PlanInput, problem_of, read_plan_input
from edgesdk.planner.prices import PriceList, builtin_prices, read_prices
from edgesdk.planner.problem import PPM
from edgesdk.support.toml import read_text
from edgesdk.support.toml.places import LocatedTable, locate, located

_MAX_LIMIT_DIGITS = 9


def problem_and_input(file: Path) -> tuple[Problem, PlanInput]:
    """Reads a plan file and returns the problem with its parsed input. Raises ConfigError."""
    text = plan_file_text(file)
    form: Literal["json", "toml"] = "json" if _is_json(file, text) else "toml"
    plan_input = read_plan_input(text, file=str(file), form=form, prices=current_prices)
    return problem_of(plan_input, estimate=profile_estimator(file.parent)), plan_input


def located_params(file: Path, stream: str, params: dict[str, Any]) -> LocatedTable:
    """Returns the *params* of *stream* with their place in the plan *file*: their errors then have
    a line, and their relative paths a base."""
    text = plan_file_text(file).replace("\r\n", "\n")
    lines = locate(text, "json" if _is_json(file, text) else "toml")
    return located(params, str(file), ("streams", stream, "params"), lines)


def read_problem(
    file: Path, scenario: str | None, *, all_types: bool
) -> tuple[Problem, PlanInput | None]:
    """Returns the problem in *file* and its parsed input, which is None for a scenario file.

    all_types: offer a scenario all machine types in the file, not only its own.
    """
    text = plan_file_text(file)
    is_scenario_file = _is_json(file, text) and '"instance_types"' in text and '"scenarios"' in text
    if not is_scenario_file:
        problem_with_input = problem_and_input(file)
        if scenario is not None:
            raise UsageError(f"--scenario {scenario}: {file} has no scenarios")
        return problem_with_input

    scenarios = read_scenarios(text, file=str(file))
    names = list(scenarios.scenarios)
    if scenario is None and len(names) != 1:
        raise UsageError(f"{file} has scenarios {', '.join(names)}: name one with --scenario")
    return scenario_problem(scenarios, scenario or names[0], all_types=all_types), None


def restrict_problem(
    problem: Problem,
    file: Path,
    scenario: str | None,
    target: float | None,
    types: str | None,
    limits: list[str],
) -> Problem:
    """Returns *problem* with the ``--target``, ``--types`` and ``--limit`` options applied."""
    if target is not None:
        if not 1e-6 <= target <= 1:
            raise UsageError(
                f"--target {target}: expected a fraction above 0 and at most 1, such as 0.7"
            )
        problem = replace(problem, target_ppm=round(target * PPM))

    type_names = [machine.name for machine in problem.machines]
    limit_by_type = _parse_limits(limits)
    if types is None or types == "all":
        selected_types = type_names
    else:
        selected_types = [name.strip() for name in types.split(",")]
    for name in (*selected_types, *limit_by_type):
        if name not in type_names:
            raise UsageError(
                f"there is no machine type {name!r} in {file}: {', '.join(type_names)}"
            )
    if types is None and limit_by_type:  # the scenario's own types, plus those named in --limit
        own_problem, _ = read_problem(file, scenario, all_types=False)
        selected_types = [*(machine.name for machine in own_problem.machines), *limit_by_type]
    return _with_machine_types(problem, selected_types, limit_by_type)


def _parse_limits(limits: list[str]) -> dict[str, int]:
    """Returns the most machines of each type, from ``TYPE=N`` options. Raises UsageError."""
    limit_by_type = {}
    for text in limits:
        name, _, number = text.rpartition("=")
        if not number.isdigit() or len(number) > _MAX_LIMIT_DIGITS:
            raise UsageError(f"--limit {text!r}: expected TYPE=N, such as c4.xlarge=5")
        limit_by_type[name] = int(number)
    return limit_by_type


def _with_machine_types(
    problem: Problem, selected_types: list[str], limit_by_type: dict[str, int]
) -> Problem:
    machines = tuple(
        replace(machine, limit=limit_by_type.get(machine.name, machine.limit))
        for machine in problem.machines
        if machine.name in selected_types
    )
    names = frozenset(machine.name for machine in machines)
    classes = []
    for stream_class in problem.classes:
        if stream_class.machines is None:
            classes.append(stream_class)
        else:
            classes.append(replace(stream_class, machines=stream_class.machines & names))
    return replace(problem, machines=machines, classes=tuple(classes))


def repair_checked(problem: Problem, before: Plan, lost: list[str]) -> Plan:
    """Replaces the *lost* machines of *before*. Raises UsageError if it does not fit *problem*."""
    if faults := verify(problem, before):
        raise UsageError(
            f"--lost needs a plan that is valid for the current input: {faults[0]}; replan "
            "without --lost first"
        )
    return repair(problem, before, lost)


def _is_json(file: Path, text: str) -> bool:
    return file.suffix == ".json" or (file.suffix != ".toml" and text.lstrip().startswith("{"))


def plan_file_text(file: Path) -> str:
    return read_text(file, most_mib=64, expected="a plan's input")


def profile_estimator(folder: Path) -> Callable[[str, float, int, int], Estimate]:
    """Returns a function that predicts a stream's requirements from a profile under *folder*."""

    def estimate(path: str, fps: float, width: int, height: int) -> Estimate:
        profile = load_profile(folder / path)
        needs = profile.predict(fps, width, height)
        shared = max(profile.resolutions, key=lambda r: r.fit.memory_shared).fit
        return Estimate(
            {"cpu": needs.cpu, "memory": needs.memory / 1e9, "accelerator": needs.accelerator},
            {"cpu": shared.cpu_shared, "memory": shared.memory_shared / 1e9},
            profile.evidence,
            profile.source,
        )

    return estimate


def price_file() -> Path:
    from edgesdk.runtime.node_spec import cache_directory  # half a second of imports

    return cache_directory(NodeConfig()) / "prices.toml"


def current_prices() -> PriceList:
    """Returns the downloaded price list, or the built-in one if that is newer or the only one."""
    file = price_file()
    try:
        fetched = read_prices(file.read_text(encoding="utf-8"), file=str(file))
    except FileNotFoundError:
        return builtin_prices()
    except (OSError, UnicodeDecodeError, ConfigError) as error:
        raise ConfigError(f"{error}\n{file}: remove it to use the built-in prices") from None
    return max(builtin_prices(), fetched, key=lambda prices: prices.date)
