"""The JPEG quality of offloaded groups follows their transfers."""

import msgspec
import pytest

from edgesdk.balance.quality import (
    FULL_QUALITY,
    LOWEST_QUALITY,
    LinkQuality,
    relative_size,
)
from edgesdk.config import ClusterConfig
from tests.balance.nodes import MILLISECOND, SECOND, CancelGroup, SendGroup
from tests.balance.test_balancer import a_net, later


def test_sizes_rise_with_the_quality_also_between_the_steps():
    sizes = [relative_size(quality) for quality in range(LOWEST_QUALITY, FULL_QUALITY + 1)]
    assert sizes == sorted(set(sizes))
    assert sizes[-1] == 1


def test_the_setting_allows_exactly_the_range_of_the_steps():
    fields = {field.name: field for field in msgspec.inspect.type_info(ClusterConfig).fields}
    setting = fields["min_jpeg_quality"]
    assert setting.default == LOWEST_QUALITY
    assert (setting.type.type.ge, setting.type.type.le) == (LOWEST_QUALITY, FULL_QUALITY)


@pytest.mark.parametrize(("overrun", "expected"), [(1.1, 85), (2.5, 70), (20, LOWEST_QUALITY)])
def test_a_slow_transfer_lowers_the_quality_to_the_step_that_fits(overrun, expected):
    quality = LinkQuality()
    for _ in range(3):  # the groups that were sent before the first one was noticed
        quality.record_slow_transfer(2, 95, overrun, 0)
    assert quality.current(2, 0) == expected


@pytest.mark.parametrize("interval_s", [1, 2, 4, 6])
def test_the_quality_is_full_within_ten_seconds_of_the_last_slow_transfer(interval_s):
    quality = LinkQuality()
    for now in range(0, 60 * SECOND, interval_s * SECOND):
        quality.record_slow_transfer(2, quality.current(2, now), 2.5, now)
    rising = [quality.current(2, now + seconds * SECOND) for seconds in range(10)]
    assert rising == sorted(rising)
    assert rising[0] < rising[-1] == 95


def test_one_weak_peer_concerns_no_other_but_two_indicate_a_shared_link():
    quality = LinkQuality()
    quality.record_slow_transfer(2, 95, 2.5, 0)
    assert [quality.current(peer, 0) for peer in (2, 3, 4)] == [70, 95, 95]
    quality.record_slow_transfer(3, 95, 2.5, 0)
    assert [quality.current(peer, 0) for peer in (2, 3, 4)] == [70, 70, 70]


@pytest.mark.parametrize(
    ("delivered_share", "min_quality", "expected"),
    [(0.1, 70, 70), (0.1, 90, 90), (0.1, 95, 95), (1.0, 70, 95)],
)
def test_only_undelivered_data_lowers_the_quality_and_only_as_far_as_allowed(
    delivered_share, min_quality, expected
):
    net = a_net(peers=1)
    net.delivered_share = delivered_share
    for number in (1, 2):
        net.place(1, later(net, number, min_quality=min_quality))
        net.run(net.now + 250 * MILLISECOND)
    assert [sent.quality for sent in net.of(SendGroup)] == [95, expected]


def test_a_group_that_is_too_large_for_the_known_rate_is_sent_smaller():
    net = a_net(peers=1, nic_bps=1.5e6)
    net.place(1, later(net, min_quality=LOWEST_QUALITY))
    net.run(net.now + 10 * MILLISECOND)
    assert [sent.quality for sent in net.of(SendGroup)] == [LOWEST_QUALITY]


@pytest.mark.parametrize(("final_share", "is_abandoned"), [(1.0, False), (0.9, True)])
def test_overdue_results_are_awaited_after_a_slow_transfer_but_not_a_stuck_one(
    final_share, is_abandoned
):
    net = a_net(peers=1)
    net.delivered_share = 0.9
    net.place(1, later(net))
    net.run(net.now + 10 * MILLISECOND)
    net.frozen.add(2)
    net.run(net.now + 450 * MILLISECOND)
    net.delivered_share = final_share
    net.run(net.now + 400 * MILLISECOND)
    assert bool(net.of(CancelGroup)) == is_abandoned

    net.run(net.now + 200 * MILLISECOND)
    assert len(net.of(CancelGroup)) == 1, "the deadline ends the wait"


@pytest.mark.parametrize(
    ("min_quality", "nic_bps", "reliability"),
    [(LOWEST_QUALITY, 1e8, 1), (FULL_QUALITY, 5e6, 1), (FULL_QUALITY, 1e8, 0.5)],
)
def test_an_unexpectedly_slow_transfer_of_fixed_quality_counts_against_the_peer(
    min_quality, nic_bps, reliability
):
    net = a_net(peers=1, nic_bps=nic_bps)
    net.delivered_share = 0.9
    net.place(1, later(net, min_quality=min_quality))
    net.run(net.now + 450 * MILLISECOND)
    net.balancers[1].group_finished(1, net.now, wire_ns=400 * MILLISECOND)
    assert net.balancers[1].peers()[2].reliability == reliability


def test_a_path_that_has_become_longer_does_not_count_as_congested():
    net = a_net(peers=1)
    net.delivers = True
    net.latency_ns = 150 * MILLISECOND
    for number in range(150):
        net.place(1, later(net, number, items=1, deadline_ns=net.now + 2 * SECOND))
        net.run(net.now + 100 * MILLISECOND)
    assert {sent.group.id for sent in net.of(SendGroup)} >= set(range(100, 140))
