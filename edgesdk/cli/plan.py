"""``edgesdk plan``: assigns streams to machines at the lowest cost."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Annotated

import msgspec
from typer import Argument, Exit, Option

from edgesdk.cli.display import console
from edgesdk.cli.options import Json, duration_option
from edgesdk.cli.plan_output import draw_what_if, show_plan, show_what_if
from edgesdk.errors import EdgeError, PlanError, UsageError
from edgesdk.fleet.control.plan_input import (
    current_prices,
    plan_file_text,
    price_file,
    problem_and_input,
    profile_estimator,
    read_problem,
    repair_checked,
    restrict_problem,
)
from edgesdk.planner import Plan, Problem, replan, solve
from edgesdk.planner.documents import earlier_plan, plan_document, refusal_document
from edgesdk.planner.plan_file import PlanInput
from edgesdk.planner.prices import prices_document
from edgesdk.planner.what_if import answer_what_if
from edgesdk.support.records import print_line

__all__ = ["problem_and_input"]


def plan(
    file: Annotated[
        Path | None,
        Argument(
            metavar="[FILE]",
            help="Streams and machine types (.toml or .json), or scenarios (.json).",
        ),
    ] = None,
    scenario: Annotated[
        str | None, Option(metavar="NAME", help="The scenario in FILE to plan.")
    ] = None,
    target: Annotated[
        float | None,
        Option(metavar="SHARE", help="Target utilisation of each machine, 0 to 1. Overrides FILE."),
    ] = None,
    types: Annotated[
        str | None,
        Option(metavar="A,B|all", help="Use only these machine types, or all types in FILE."),
    ] = None,
    limit: Annotated[
        list[str] | None,
        Option(metavar="TYPE=N", help="Use at most N machines of a type. Repeatable."),
    ] = None,
    earlier: Annotated[
        Path | None,
        Option(
            "--replan",
            metavar="PLAN.json",
            help="Start from this plan (the output of --json) and change it as little as possible.",
        ),
    ] = None,
    churn: Annotated[
        float,
        Option(
            min=0,
            max=1,
            metavar="SHARE",
            help="With --replan: the fraction of streams that may move.",
        ),
    ] = 0.1,
    lost: Annotated[
        list[str] | None,
        Option(metavar="ID", help="With --replan: a machine that has failed. Repeatable."),
    ] = None,
    seconds: Annotated[
        float,
        duration_option(minimum=0.1, maximum=86400, help="Time limit for the search, in seconds."),
    ] = 30.0,
    gap: Annotated[
        float,
        Option(
            min=0,
            max=1,
            metavar="SHARE",
            help="Stop once the cost is within this fraction of the lower bound.",
        ),
    ] = 0.0,
    what_if: Annotated[
        bool,
        Option(
            "--what-if", help="Show how the cost depends on frame rate, utilisation and fleet size."
        ),
    ] = False,
    plot: Annotated[
        Path | None,
        Option(metavar="DIR", help="With --what-if: write cost plots to this directory."),
    ] = None,
    prices: Annotated[
        bool, Option("--prices", help="Show the machine price list and its date.")
    ] = False,
    refresh: Annotated[
        bool, Option("--refresh", help="With --prices: download current prices first.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Assign streams to machines at the lowest cost.

    The search finds a valid plan at once and improves it until the time limit. An independent
    verifier checks every plan. The plan is printed with a lower bound on the cost, and is called
    optimal only if the bound proves it. If no plan exists, the command reports the shortfall and
    exits with code 9.

    \b
    Example:
      edgesdk plan fleet.toml --target 0.8
    """
    if prices or refresh:
        if not prices or file is not None:
            raise UsageError("--prices [--refresh] only shows prices: leave FILE out")
        _show_prices(refresh=refresh, as_json=as_json)
        return

    if file is None:
        raise UsageError("a FILE is missing: edgesdk plan FILE; see edgesdk plan --help")
    problem, plan_input = read_problem(file, scenario, all_types=types is not None or bool(limit))
    problem = restrict_problem(problem, file, scenario, target, types, limit or [])
    if plot is not None and not what_if:
        raise UsageError("--plot draws the results of --what-if: add --what-if")
    if lost and earlier is None:
        raise UsageError("--lost needs the current plan: add --replan PLAN.json")
    if what_if:
        _what_if(file, problem, plan_input, plot, as_json)
        return

    replanned = None
    clock = time.monotonic
    started = clock()
    try:
        if earlier is None:
            plan_result = _search_with_progress(problem, seconds, gap)
        else:
            previous_plan = earlier_plan(plan_file_text(earlier), problem, file=str(earlier))
            if lost:
                plan_result = repair_checked(problem, previous_plan, lost)
            else:
                replanned = replan(
                    problem, previous_plan, clock=clock, seconds=seconds, churn=churn
                )
                plan_result = replanned.plan
    except PlanError as error:
        if not as_json:
            raise
        elapsed_s = clock() - started
        print_line(refusal_document(problem, error, scenario=scenario, seconds=elapsed_s))
        print(f"error: {error}", file=sys.stderr)
        raise Exit(error.exit_code) from None

    if as_json:
        print_line(plan_document(problem, plan_result, scenario=scenario, replanned=replanned))
    else:
        show_plan(problem, plan_result, replanned)


def _search_with_progress(problem: Problem, seconds: float, gap: float) -> Plan:
    """Searches for a plan, and shows the best cost so far if standard error is a terminal."""
    with console.status("searching") as status:

        def show_best(plan_result: Plan) -> None:
            cost = f"${plan_result.usd_per_hour:,.3f} per hour"
            status.update(f"{cost}, at most {plan_result.gap:.2%} above the optimum")

        progress = show_best if console.is_terminal else None
        return solve(problem, clock=time.monotonic, seconds=seconds, gap=gap, progress=progress)


def _what_if(
    file: Path, problem: Problem, plan_input: PlanInput | None, plot: Path | None, as_json: bool
) -> None:
    """Prints the what-if analysis of *problem*.

    Raises UsageError if *plot* cannot be written or matplotlib is not installed.
    """
    with console.status("planning") as status:
        document = answer_what_if(
            problem, plan_input, time.monotonic, profile_estimator(file.parent), status.update
        )
    if plot is not None:
        curves = {
            "frame rate, relative to the requested rate": document.rates,
            "share to which machines are filled": document.caps,
            "streams, relative to the current number": document.sizes,
            "goodput": document.goodputs,
        }
        plots = tuple(str(path) for path in draw_what_if(plot, curves))
        document = msgspec.structs.replace(document, plots=plots)
    if as_json:
        print_line(document)
    else:
        show_what_if(document)


def _show_prices(*, refresh: bool, as_json: bool) -> None:
    """Prints the current price list. With *refresh*, downloads it first.

    Raises NetworkUnavailable if the download fails; the previous list then remains in use.
    """
    if refresh:
        from edgesdk.fleet.providers.cloud.price_list import fetch_prices, keep_prices

        try:
            keep_prices(fetch_prices(), price_file())
        except EdgeError:
            previous_prices = current_prices()
            print(
                f"still using the prices of {previous_prices.date} ({previous_prices.source})",
                file=sys.stderr,
            )
            raise

    prices = current_prices()
    if as_json:
        print_line(prices_document(prices))
        return
    print(f"USD per hour, {prices.date}, {prices.source}")
    for cloud, kinds in prices.types.items():
        regions = sorted({region for kind in kinds.values() for region in kind.usd_per_hour})
        print(f"{cloud + ': type':16}{'cores':>6}{'GB':>8}" + "".join(f"{r:>14}" for r in regions))
        for name, kind in kinds.items():
            dollars = (kind.usd_per_hour.get(region) for region in regions)
            cells = "".join(f"{'-' if usd is None else format(usd, '.4g'):>14}" for usd in dollars)
            print(f"{name:16}{kind.cpu:6g}{kind.memory:8.1f}{cells}")
    print(f'to use a price in a plan file: price = "ec2:{regions[0]}/{name}"')
