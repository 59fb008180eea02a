"""Which of a machine's addresses other nodes are given."""

import pytest

from edgesdk.cluster.addresses import Network, nearest_first
from edgesdk.cluster.interfaces import LocalAddress, lan_rank, local_interfaces

RUNNING, TUNNEL = 0x40, 0x50


@pytest.mark.parametrize(
    "other",
    [
        LocalAddress("10.8.0.6", "tun0", TUNNEL, True),
        LocalAddress("10.64.0.2", "office", TUNNEL, True),
        LocalAddress("10.147.17.3", "ztks5xyz", RUNNING, True),
        LocalAddress("172.17.0.1", "docker0", RUNNING, False),
        LocalAddress("172.18.0.1", "br-0123456789ab", RUNNING, False),
        LocalAddress("169.254.3.4", "eth1", RUNNING, False),
        LocalAddress("10.0.0.4", "wlan0", 0, True),
    ],
)
@pytest.mark.parametrize("name", ["eth0", "br0", "br-lan"])
def test_the_lan_ranks_first_even_without_the_default_route(other: LocalAddress, name: str) -> None:
    assert lan_rank(LocalAddress("192.168.1.5", name, RUNNING, False)) < lan_rank(other)


def test_the_kernel_reports_an_interfaces_flags() -> None:
    (loopback,) = local_interfaces({"127.0.0.1"})
    assert loopback.flags & 0x8  # IFF_LOOPBACK


def test_docker_addresses_that_both_machines_have_are_not_dialled() -> None:
    bridges = [f"172.{n}.0.1" for n in range(17, 23)]
    mine = [*(Network(f"{a}/16") for a in bridges), Network("192.168.1.5/24")]
    assert nearest_first([*bridges, "192.168.1.9"], mine) == ["192.168.1.9"]
    assert "192.168.1.5" in nearest_first([*bridges, "192.168.1.5"], mine)
