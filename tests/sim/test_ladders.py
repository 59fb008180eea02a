"""Less exact results instead of none, in a simulated cluster."""

import pytest

from edgesdk.sim.report import run_balancer, run_ladders
from edgesdk.sim.workload import case, draw

pytestmark = pytest.mark.slow


def test_below_full_load_nothing_changes() -> None:
    workload = draw(case("reference", nodes=12, seed=301, duration_s=10, load=0.7))
    plain, ladders = run_balancer(workload), run_ladders(workload, 0.8)
    assert ladders.least_accuracy == 1.0
    assert ladders.goodput == pytest.approx(plain.goodput, abs=0.002)


def test_under_overload_more_is_found_than_by_dropping_and_no_floor_is_broken() -> None:
    workload = draw(case("reference", nodes=16, seed=302, duration_s=16, load=1.5))
    plain, ladders = run_balancer(workload), run_ladders(workload, 0.8)
    assert plain.accuracy == plain.goodput
    assert ladders.accuracy > 1.15 * plain.accuracy
    assert 0.8 <= ladders.least_accuracy < 1
