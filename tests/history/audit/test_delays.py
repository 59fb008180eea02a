"""A person's keys come late, by times that vary. The audit still finds the counter's mistakes."""

import numpy as np
import pytest

from edgesdk.history.audit.comparison import compare
from edgesdk.history.audit.tally import CrossingTally, TrueCrossing
from edgesdk.history.counts.logs import CounterLog

SEEDS = range(20)


def audited(keyed, counted):
    """Both have times in seconds, or pairs of a time and a class."""
    keyed, counted = (
        [one if isinstance(one, tuple) else (one, "") for one in both] for both in (keyed, counted)
    )
    end_s = round(max(at_s for at_s, _ in keyed + counted)) + 20
    crossings = [TrueCrossing(round(at_s * 1000), "gate", "in", label) for at_s, label in keyed]
    tally = CrossingTally(
        camera="c", lines=["gate"], watched=[(0, end_s * 1000)], crossings=crossings
    )
    counts = [(round(at_s * 1e6), label or "car", "in") for at_s, label in counted]
    log = CounterLog("line", counts, [(0, end_s * 10**6)], [])
    return compare(tally, {("app", "gate"): log}, lambda *_: "a reason")


def traffic(random, count, headway_s):
    """Returns when vehicles cross, and when each is counted."""
    true_s = 20 + np.cumsum(0.8 + random.exponential(headway_s - 0.8, count))
    return true_s, true_s + random.uniform(0, 0.4, count)


def reactions(random, count, speed):
    return speed * random.lognormal(np.log(0.42), 0.25, count)


@pytest.mark.parametrize("headway_s", [10, 2])
@pytest.mark.parametrize("speeds", [(1, 1), (2, 2), (4, 4), (1, 4)])
def test_a_right_count_stays_right(speeds, headway_s):
    mistakes = 0
    for seed in SEEDS:
        random = np.random.default_rng(seed)
        true_s, counted_s = traffic(random, 60, headway_s)
        delays_s = np.concatenate([reactions(random, 30, speed) for speed in speeds])
        report = audited(true_s + delays_s, counted_s)
        mistakes += len(report.mistakes)
        assert 0.42 * min(speeds) - 0.3 < report.delay_seconds < 0.42 * max(speeds) + 0.3
    assert mistakes <= 0.01 * 60 * len(SEEDS)


@pytest.mark.parametrize(("headway_s", "least_share"), [(10, 0.9), (2, 0.65)])
def test_misses_and_extra_counts_do_not_cancel(headway_s, least_share):
    found = 0
    for seed in SEEDS:
        random = np.random.default_rng(seed)
        true_s, counted_s = traffic(random, 60, headway_s)
        counted_s[random.choice(60, 6, replace=False)] = random.uniform(20, true_s[-1], 6)
        report = audited(true_s + reactions(random, 60, 4), counted_s)
        found += report.rows[0].missed
    assert least_share <= found / (6 * len(SEEDS)) <= 1.05


@pytest.mark.parametrize("shift_s", [2, -2])
def test_a_shifted_tally_matches_and_says_by_how_much(shift_s):
    true_s = np.array([20.1, 31.1, 45.1])
    report = audited(true_s + shift_s, true_s + 0.2)
    assert not report.mistakes
    assert f"about 2 s of video {'late' if shift_s > 0 else 'early'}" in report.notes[0]


def test_no_shift_is_invented_for_a_tally_of_other_traffic():
    matched = 0
    for seed in SEEDS:
        random = np.random.default_rng(seed)
        report = audited(traffic(random, 30, 20)[0], traffic(random, 30, 20)[1])
        matched += report.rows[0].matched
    assert matched / (30 * len(SEEDS)) < 0.2  # a window of 3.4 s holds a count by chance in 17 %


def test_a_person_is_never_paired_with_a_car():
    report = audited([(20.1, "person"), (40.1, "truck")], [(20.3, "car"), (40.3, "car")])
    row = report.rows[0]
    assert "has the class car" in report.mistakes[0].reason
    assert (row.matched, row.missed, row.extra, row.other_class) == (1, 1, 1, 1)


def test_two_objects_may_be_keyed_in_the_reverse_order():
    report = audited([(20.4, "person"), (20.7, "car")], [(20.1, "car"), (20.3, "person")])
    assert not report.mistakes


def test_a_change_of_the_delay_is_stated():
    true_s = np.arange(12) * 20 + 20.1
    report = audited(true_s, true_s + 0.2 - 4 * (np.arange(12) >= 10))
    assert "the delay of 2 of the crossings differs" in report.notes[0]
