"""Nodes hand cameras over until their loads are similar, and then leave them alone."""

import pytest

from tests.site.sharing.simulation import SimulatedSite


def spread_site(costs, first, later, slowness=()):
    """Returns a site in which the nodes *later* have joined those that ran all cameras *first*."""
    costs = {f"camera{number}": cost for number, cost in enumerate(costs)}
    site = SimulatedSite(dict.fromkeys(costs, (*first, *later)))
    site.costs = costs
    site.slowness = dict(slowness)
    site.start(*first)
    site.run(60)
    site.handovers = 0
    site.start(*later)
    return site


@pytest.mark.slow
@pytest.mark.parametrize(
    ("costs", "slowness", "loads"),
    [
        ([0.1] * 6, {}, [0.3, 0.3]),
        ([0.1] * 3, {}, [0.2, 0.1]),
        ([0.5], {}, [0.5, 0]),
        ([0.4, 0.4, 0.1, 0.1, 0.1, 0.1], {}, [0.6, 0.6]),
        ([0.6, 0.1, 0.1, 0.1], {}, [0.3, 0.6]),
        ([0.1] * 8, {"b": 3}, [0.6, 0.6]),
        ([0.1] * 8, {"a": 3}, [0.6, 0.6]),
    ],
)
def test_unequal_cameras_and_machines_get_similar_loads(costs, slowness, loads):
    site = spread_site(costs, "a", "b", slowness)
    assert site.run(75, "camera0") <= 0.25
    assert sorted(site.loads().values()) == pytest.approx(sorted(loads))
    handovers = site.handovers
    assert handovers == len(site.nodes["b"].streams_from_ns)

    site.run(320)  # longer than a moved camera rests
    assert site.handovers == handovers


@pytest.mark.slow
def test_several_busy_nodes_do_not_overload_a_new_one():
    site = spread_site([0.05] * 30, "abcde", "f")
    for _ in range(150):
        site.run(1)
        assert site.loads()["f"] <= 0.31
    assert max(site.loads().values()) - min(site.loads().values()) <= 0.051


def test_a_peer_that_cannot_reach_a_camera_is_not_asked_again_and_again():
    site = spread_site([0.1] * 2, "a", "b")
    site.unreachable = {("b", "camera0"), ("b", "camera1")}
    assert site.run(60, "camera0") <= 0.25
    for _ in range(100):
        site.run(1)
        assert not site.nodes["b"].streams_from_ns
