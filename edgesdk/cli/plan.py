"""Implements ``edgesdk plan``: decides which machine runs which stream, at the least cost."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from typer import Argument, Exit, Option

from edgesdk import deprecated
from edgesdk.cli.display import console
from edgesdk.cli.options import Json, duration_option
from edgesdk.cli.plan_output import draw_what_if, show_paper, show_plan, show_what_if
from edgesdk.config import NodeConfig
from edgesdk.errors import ConfigError, EdgeError, PlanError, UsageError
from edgesdk.planner import Plan, Problem, repair, replan, solve, verify
from edgesdk.planner.cam2 import builtin_scenarios, read_scenarios, scenario_problem
from edgesdk.planner.documents import earlier_plan, plan_document, refusal_document
from edgesdk.planner.paper_tables import paper_document
from edgesdk.planner.plan_file import Estimate, PlanInput, problem_of, read_plan_input
from edgesdk.planner.prices import PriceList, builtin_prices, prices_document, read_prices
from edgesdk.planner.problem import PPM
from edgesdk.planner.what_if import answer_what_if
from edgesdk.profiling.profile import load_profile
from edgesdk.records import print_line
from edgesdk.toml import read_text

__all__ = ["problem_and_input"]


def plan(
    file: Annotated[
        Path | None,
        Argument(
            metavar="[FILE]", help="Streams and machines (.toml or .json), or scenarios (.json)."
        ),
    ] = None,
    scenario: Annotated[str | None, Option(metavar="NAME", help="Which scenario of FILE.")] = None,
    target: Annotated[
        float | None, Option(metavar="SHARE", help="How full to plan machines; overrides FILE.")
    ] = None,
    types: Annotated[
        str | None,
        Option(metavar="A,B|all", help="Only these machine types; all: every one in FILE."),
    ] = None,
    limit: Annotated[
        list[str] | None, Option(metavar="TYPE=N", help="At most N of a type; repeat for several.")
    ] = None,
    earlier: Annotated[
        Path | None,
        Option(
            "--replan",
            metavar="PLAN.json",
            help="Change this plan (printed with --json) as little as possible.",
        ),
    ] = None,
    churn: Annotated[
        float, Option(min=0, max=1, help="With --replan: the share that may move.")
    ] = 0.1,
    lost: Annotated[
        list[str] | None, Option(metavar="ID", help="With --replan: a machine that is gone.")
    ] = None,
    seconds: Annotated[
        float, duration_option(least=0.1, most=86400, help="How long to search at most.")
    ] = 30.0,
    gap: Annotated[float, Option(min=0, max=1, help="Stop this near to the lower bound.")] = 0.0,
    what_if: Annotated[
        bool, Option("--what-if", help="Show what would change the cost, and by how much.")
    ] = False,
    plot: Annotated[
        Path | None, Option(metavar="DIR", help="With --what-if: draw the costs into this folder.")
    ] = None,
    prices: Annotated[
        bool, Option("--prices", help="Show the prices of machines, and their date.")
    ] = False,
    refresh: Annotated[bool, Option("--refresh", help="With --prices: fetch them first.")] = False,
    paper: Annotated[
        bool, Option("--paper", help="Deprecated. Compare with the CAM2 paper's tables.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Plan which machine runs which stream, at the least cost.

    A valid plan comes at once and better ones as they are found. Every plan is checked again by
    an independent verifier, and printed with a lower bound; it is called optimal only where the
    bound proves it. Where no plan exists, what is short is said, and by how much (exit code 9).
    """
    if prices or refresh:
        if not prices or file is not None:
            raise UsageError("--prices [--refresh] only shows prices: leave FILE out")
        _show_prices(refresh=refresh, as_json=as_json)
        return
    if paper:
        _compare_with_paper(file, scenario, as_json=as_json)
        return
    if file is None:
        raise UsageError("a FILE is missing: edgesdk plan FILE; see edgesdk plan --help")
    problem, given = _read(file, scenario, every=types is not None or bool(limit))
    problem = _chosen(problem, file, scenario, target, types, limit or [])
    if plot is not None and not what_if:
        raise UsageError("--plot draws what --what-if answers: add --what-if")
    if lost and earlier is None:
        raise UsageError("--lost needs the current plan: add --replan PLAN.json")
    if what_if:
        _what_if(file, problem, given, plot, as_json)
        return
    replanned = None
    clock = time.monotonic
    started = clock()
    try:
        if earlier is None:
            found = _searched(problem, seconds, gap)
        else:
            before = earlier_plan(_text(earlier), problem, file=str(earlier))
            if lost:
                found = _repaired(problem, before, lost)
            else:
                replanned = replan(problem, before, clock=clock, seconds=seconds, churn=churn)
                found = replanned.plan
    except PlanError as error:
        if not as_json:
            raise
        taken = clock() - started
        print_line(refusal_document(problem, error, scenario=scenario, seconds=taken))
        print(f"error: {error}", file=sys.stderr)
        raise Exit(error.exit_code) from None
    if as_json:
        print_line(plan_document(problem, found, scenario=scenario, replanned=replanned))
    else:
        show_plan(problem, found, replanned)


def _compare_with_paper(file: Path | None, scenario: str | None, *, as_json: bool) -> None:
    deprecated.warn_on_command_line("edgesdk plan --paper")
    if scenario is not None:
        raise UsageError("--paper shows every scenario: leave --scenario out")
    scenarios = builtin_scenarios() if file is None else read_scenarios(_text(file), file=str(file))
    document = paper_document(scenarios, clock=time.monotonic)
    if as_json:
        print_line(document)
    else:
        show_paper(document)


def _searched(problem: Problem, seconds: float, gap: float) -> Plan:
    """Searches a plan, and shows the best so far where standard error is a terminal."""
    with console.status("searching") as status:

        def tell(found: Plan) -> None:
            cost = f"${found.usd_per_hour:,.3f} an hour"
            status.update(f"{cost}, at most {found.gap:.2%} above the cheapest")

        progress = tell if console.is_terminal else None
        return solve(problem, clock=time.monotonic, seconds=seconds, gap=gap, progress=progress)


def _repaired(problem: Problem, before: Plan, lost: list[str]) -> Plan:
    if faults := verify(problem, before):
        raise UsageError(
            f"--lost needs a plan that is valid for the current input: {faults[0]}; replan "
            "without --lost first"
        )
    return repair(problem, before, lost)


def problem_and_input(file: Path) -> tuple[Problem, PlanInput]:
    """Reads the problem that *file*, in the planner's own format, states. Raises ConfigError."""
    text = _text(file)
    form: Literal["json", "toml"] = "json" if _is_json(file, text) else "toml"
    given = read_plan_input(text, file=str(file), form=form, prices=_prices_in_force)
    return problem_of(given, estimate=_estimator(file.parent)), given


def _read(file: Path, scenario: str | None, *, every: bool) -> tuple[Problem, PlanInput | None]:
    """Reads the problem in *file*, and its tables but of the paper's scenarios; *every*: a scenario
    with every machine type that the file has."""
    text = _text(file)
    if not (_is_json(file, text) and '"instance_types"' in text and '"scenarios"' in text):
        found = problem_and_input(file)
        if scenario is not None:
            raise UsageError(f"--scenario {scenario}: {file} has no scenarios")
        return found
    scenarios = read_scenarios(text, file=str(file))
    names = list(scenarios.scenarios)
    if scenario is None and len(names) != 1:
        raise UsageError(f"{file} has scenarios {', '.join(names)}: name one with --scenario")
    return scenario_problem(scenarios, scenario or names[0], all_types=every), None


def _chosen(
    problem: Problem,
    file: Path,
    scenario: str | None,
    target: float | None,
    types: str | None,
    limits: list[str],
) -> Problem:
    """Returns *problem* with the target, the machine types and the limits of the options."""
    if target is not None:
        if not 1e-6 <= target <= 1:
            raise UsageError(f"--target {target}: expected a share above 0, to 1, such as 0.7")
        problem = replace(problem, target_ppm=round(target * PPM))
    known = [m.name for m in problem.machines]
    given: dict[str, int] = {}
    for text in limits:
        name, _, number = text.rpartition("=")
        if not number.isdigit() or len(number) > 9:
            raise UsageError(f"--limit {text!r}: expected TYPE=N, such as c4.xlarge=5")
        given[name] = int(number)
    wanted = known if types in (None, "all") else [t.strip() for t in str(types).split(",")]
    for name in (*wanted, *given):
        if name not in known:
            raise UsageError(f"there is no machine type {name!r} in {file}: {', '.join(known)}")
    if types is None and given:  # of a scenario its own types, and those that are named
        wanted = [*(m.name for m in _read(file, scenario, every=False)[0].machines), *given]
    machines = [m for m in problem.machines if m.name in wanted]
    names = frozenset(m.name for m in machines)
    return replace(
        problem,
        machines=tuple(replace(m, limit=given.get(m.name, m.limit)) for m in machines),
        classes=tuple(
            c if c.machines is None else replace(c, machines=c.machines & names)
            for c in problem.classes
        ),
    )


def _what_if(
    file: Path, problem: Problem, given: PlanInput | None, plot: Path | None, as_json: bool
) -> None:
    """Answers every question for *problem*. Raises UsageError where *plot* cannot be written or
    matplotlib is not there."""
    with console.status("planning") as status:
        document = answer_what_if(
            problem, given, time.monotonic, _estimator(file.parent), status.update
        )
    if plot is not None:
        curves = {
            "frame rate, times what is wanted": document.rates,
            "share to which machines are filled": document.caps,
            "streams, times what there are": document.sizes,
            "goodput": document.goodputs,
        }
        plots = tuple(str(path) for path in draw_what_if(plot, curves))
        document = msgspec.structs.replace(document, plots=plots)
    if as_json:
        print_line(document)
    else:
        show_what_if(document)


def _is_json(file: Path, text: str) -> bool:
    return file.suffix == ".json" or (file.suffix != ".toml" and text.lstrip().startswith("{"))


def _text(file: Path) -> str:
    return read_text(file, most_mib=64, expected="a plan's input")


def _estimator(folder: Path) -> Callable[[str, float, int, int], Estimate]:
    """Returns what predicts the needs of one stream from a profile's path relative to *folder*."""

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


def _price_file() -> Path:
    from edgesdk.runtime.node_spec import cache_directory  # half a second of imports

    return cache_directory(NodeConfig()) / "prices.toml"


def _prices_in_force() -> PriceList:
    """Returns the price list that was fetched last; if it is missing or older, the one that edgesdk
    brings."""
    file = _price_file()
    try:
        fetched = read_prices(file.read_text(encoding="utf-8"), file=str(file))
    except FileNotFoundError:
        return builtin_prices()
    except (OSError, UnicodeDecodeError, ConfigError) as error:
        raise ConfigError(f"{error}\n{file}: remove it to use the prices of this edgesdk") from None
    return max(builtin_prices(), fetched, key=lambda prices: prices.date)


def _show_prices(*, refresh: bool, as_json: bool) -> None:
    """Prints the list in force; with *refresh*, fetches it first.

    Raises NetworkUnavailable where it cannot be fetched; then the one before stays.
    """
    if refresh:
        from edgesdk.provision.price_list import fetch_prices, keep_prices

        try:
            keep_prices(fetch_prices(), _price_file())
        except EdgeError:
            before = _prices_in_force()
            print(f"the prices in force are of {before.date} ({before.source})", file=sys.stderr)
            raise
    prices = _prices_in_force()
    if as_json:
        print_line(prices_document(prices))
        return
    print(f"dollars an hour, {prices.date}, {prices.source}")
    for cloud, kinds in prices.types.items():
        regions = sorted({region for kind in kinds.values() for region in kind.usd_per_hour})
        print(f"{cloud + ': type':16}{'cores':>6}{'GB':>8}" + "".join(f"{r:>14}" for r in regions))
        for name, kind in kinds.items():
            dollars = (kind.usd_per_hour.get(region) for region in regions)
            cells = "".join(f"{'-' if usd is None else format(usd, '.4g'):>14}" for usd in dollars)
            print(f"{name:16}{kind.cpu:6g}{kind.memory:8.1f}{cells}")
    print(f'a machine of a plan\'s input refers to one: price = "ec2:{regions[0]}/{name}"')
