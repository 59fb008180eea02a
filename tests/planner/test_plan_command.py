"""``edgesdk plan`` as it is called."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from edgesdk.cli.schemas import schema

ROOT = Path(__file__).parents[2]
SCENARIOS = ROOT / "edgesdk/planner/data/cam2_scenarios.json"
EXAMPLES = ROOT / "docs/examples"

Command = Callable[..., tuple[int, str, str]]


def planned(in_process: Command, *words: str | Path) -> dict[str, Any]:
    code, out, errors = in_process("plan", *words, "--json")
    assert code == 0, errors
    document: dict[str, Any] = json.loads(out)
    return document


@pytest.mark.slow
def test_a_scenario_of_the_paper_is_planned_as_one_document(in_process: Command) -> None:
    document = planned(in_process, SCENARIOS, "--scenario", "A")
    jsonschema.validate(document, schema("plan"))
    assert document["usd_per_hour"] == document["lower_bound_usd_per_hour"] == 4.6
    assert document["status"] == "optimal"
    assert document["instances"] == {"c4.xlarge": 18, "c4.2xlarge": 2}
    streams = [sum(a["streams"].values()) for a in document["assignments"]]
    assert (sum(streams), len(streams)) == (100, 20)
    assert document["seconds"] > 0
    assert max(a["used"]["cpu"] for a in document["assignments"]) <= 0.9


def test_an_infeasible_problem_is_refused_with_the_shortfall(in_process: Command) -> None:
    limits = [w for t in "mcr" for w in ("--limit", f"{t}{3 if t == 'r' else 4}.2xlarge=5")]
    words = ("--types", "m4.2xlarge,c4.2xlarge,r3.2xlarge", "--target", "0.7", "--json")
    code, out, _ = in_process("plan", SCENARIOS, "--scenario", "3", *limits, *words)
    assert code == 9
    document = json.loads(out)
    assert document["status"] == "infeasible"
    assert document["usd_per_hour"] is None
    assert "need 198.119 cores" in document["shortages"][0]
    assert "hold 84 cores at 70 %" in document["error"]["message"]


@pytest.mark.slow
def test_a_limit_on_one_type_leaves_the_others(in_process: Command) -> None:
    document = planned(in_process, SCENARIOS, "--scenario", "3", "--limit", "c4.xlarge=5")
    assert document["instances"]["c4.xlarge"] <= 5
    assert sum(document["instances"].values()) > 5


@pytest.mark.slow
def test_the_papers_example_is_an_example(in_process: Command) -> None:
    document = planned(in_process, EXAMPLES / "paper_example.toml")
    assert document["streams"] == 1100
    assert document["status"] == "optimal"


@pytest.mark.slow
def test_an_earlier_plan_is_repaired_and_replanned(in_process: Command, tmp_path: Path) -> None:
    fleet, before = EXAMPLES / "site_and_cloud.toml", tmp_path / "plan.json"
    first = planned(in_process, fleet)
    before.write_text(json.dumps(first))
    again = planned(in_process, fleet, "--replan", before)
    assert again["moved"] == 0
    assert again["fresh_usd_per_hour"] == first["usd_per_hour"]
    assert again["trade_off"]
    lost = first["assignments"][0]["instance"]
    after = planned(in_process, fleet, "--replan", before, "--lost", lost)
    assert lost not in {a["instance"] for a in after["assignments"]}


def test_people_are_shown_machines_cost_and_bound(in_process: Command) -> None:
    code, out, _ = in_process("plan", SCENARIOS, "--scenario", "C")
    assert code == 0
    words = " ".join(out.split())
    assert "$0.627 per hour; no plan costs less than $0.627: optimal, proven" in words


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ((), "a FILE is missing"),
        (("nowhere.toml",), "nowhere.toml: No such file or directory"),
        ((SCENARIOS,), "has scenarios A, B, C, 1, 2, 3: name one with --scenario"),
        ((SCENARIOS, "--scenario", "D"), "there is no scenario 'D'"),
        ((SCENARIOS, "--scenario", "A", "--target", "70"), "--target 70"),
        ((SCENARIOS, "--scenario", "A", "--types", "c5"), "there is no machine type 'c5'"),
        ((SCENARIOS, "--scenario", "A", "--limit", "c4.xlarge"), "expected TYPE=N"),
    ],
)
def test_an_invalid_call_names_the_expected_form(
    in_process: Command, words: tuple[str | Path, ...], told: str
) -> None:
    code, _, errors = in_process("plan", *words)
    assert code == 2
    assert told in errors
