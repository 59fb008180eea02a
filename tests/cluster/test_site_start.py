"""Real agents that start together meet with few connections, and need no master to meet again."""

import re
from pathlib import Path

import pytest

from tests.cluster.agents import Cluster
from tests.cluster.namespaces import Lan, needs_namespaces
from tests.waiting import wait_for

pytestmark = [pytest.mark.slow, needs_namespaces]

NAMES = "first", "second", "third", "fourth"


def opened_connections(agent):
    """Returns how many connections the agent's host has opened, without refused attempts."""
    names, values = re.findall(r"Tcp: (.*)", Path(f"/proc/{agent.pid}/net/snmp").read_text())
    counters = dict(zip(names.split(), map(int, values.split()), strict=True))
    return counters["ActiveOpens"] - counters["AttemptFails"]


def has_stored_its_peers(agent):
    rosters = [file.read_text() for file in agent.folder.glob("state/roster-*.json")]
    return all(name in "".join(rosters) for name in NAMES if name != agent.name)


def test_a_site_without_multicast_meets_cheaply_and_again_without_its_seed(cards, tmp_path):
    with Lan(len(NAMES)) as lan, Cluster(tmp_path, cards.cells, lan=lan) as site:
        first = site.add(NAMES[0], fps=1)
        for name in NAMES[1:]:
            site.add(name, fps=1, seeds=[first])
        site.start()

        # The self-test, and to each peer one connection for messages, frame groups and requests.
        limit = len(NAMES) * (1 + 3 * (len(NAMES) - 1))
        assert sum(map(opened_connections, site.agents.values())) <= limit

        wait_for(lambda: all(map(has_stored_its_peers, site.agents.values())), "the rosters")
        for agent in site.agents.values():
            agent.kill()
        site.start("third", "fourth")
        assert site.agents["third"].peers() == {"fourth"}
