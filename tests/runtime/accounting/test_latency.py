from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from edgesdk.runtime.accounting.latency import LatencyHistogram


@given(st.lists(st.integers(0, 10**12), min_size=1, max_size=200), st.floats(0.01, 1.0))
def test_quantiles_are_within_one_sixteenth_above_the_true_ones(
    values: list[int], q: float
) -> None:
    latency = LatencyHistogram()
    for value in values:
        latency.add(value)
    true = sorted(values)[max(1, round(q * len(values))) - 1]
    found = latency.quantile(q)
    assert found is not None
    assert true <= found <= true + true // 16 + 1


def test_nothing_measured_has_no_quantile() -> None:
    assert LatencyHistogram().quantile(0.5) is None
    assert LatencyHistogram().ms(0.5) is None


def test_clock_that_steps_back_and_absurd_values_do_not_break_it() -> None:
    latency = LatencyHistogram()
    latency.add(-5)
    latency.add(1 << 80)
    assert latency.count == 2
    assert latency.quantile(0.1) == 0
