"""The paper's tables from its own published counts."""

from __future__ import annotations

import time

import pytest

from benchmarks.paper_tables import paper_rows
from edgesdk.planner.cam2 import builtin_scenarios


@pytest.mark.slow
def test_twenty_of_the_papers_twenty_one_rows_come_about_exactly_at_its_costs() -> None:
    scenarios = builtin_scenarios()
    found = [
        row
        for name in scenarios.scenarios
        for row in paper_rows(scenarios, name, clock=time.monotonic)
    ]
    assert len(found) == 21
    missed = [(row.scenario, row.strategy) for row in found if not row.reproduced]
    assert missed == [("3", "ST5")]
    for row in found:
        assert not row.reproduced or abs(row.ours_usd - row.published_usd) < 0.011
