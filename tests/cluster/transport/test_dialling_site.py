"""Many nodes follow the dialling policy at once, in virtual time, over a mock of a shared link."""

import heapq
import itertools
import random
from collections import Counter

import pytest

from edgesdk.cluster.transport.connection import HANDSHAKE_SECONDS
from edgesdk.cluster.transport.dial_schedule import DialSchedule
from edgesdk.support.time_units import MILLISECOND, SECOND

ROUTER_QUEUE_NS = 100 * MILLISECOND


class MockSite:
    """Each handshake occupies the link for *handshake_ns*, in turn, even if it then times out.

    A node's name is also its address. Nobody can dial the *firewalled* nodes.
    """

    def __init__(self, size, handshake_ns, firewalled=()):
        names = [f"n{number}" for number in range(size)]
        self.schedules = {name: DialSchedule(random.Random(name), name) for name in names}
        self.peers = {name: set() for name in names}
        self.counts = Counter()
        self.now = 0
        self._handshake_ns = handshake_ns
        self._firewalled = firewalled
        self._link_free_ns = 0
        self._events = []
        self._numbers = itertools.count()
        self._poll_ns = {}
        for name in names:
            for other in random.Random(name).sample(names, size):
                if other != name:
                    self.schedules[name].add(other, 0, node=other)
            self._poll_at(0, name)

    def settle(self, limit_ns):
        """Returns whether all nodes are connected by *limit_ns*."""
        pairs = len(self.peers) * (len(self.peers) - 1) // 2
        while self.counts["pairs"] < pairs and self.now <= limit_ns:
            self.now, _, handle, arguments = heapq.heappop(self._events)
            handle(*arguments)
        return self.counts["pairs"] == pairs

    def _at(self, time_ns, handle, *arguments):
        heapq.heappush(self._events, (time_ns, next(self._numbers), handle, arguments))

    def _poll_at(self, time_ns, name):
        if time_ns is not None and time_ns < self._poll_ns.get(name, float("inf")):
            self._poll_ns[name] = time_ns
            self._at(time_ns, self._poll, name)

    def _poll(self, name):
        if self._poll_ns.get(name) != self.now:
            return
        del self._poll_ns[name]
        schedule = self.schedules[name]
        for other in schedule.due(self.now, self.peers[name], len(self.peers[name])):
            self._dial(name, other)
        self._poll_at(schedule.next_ns(), name)

    def _dial(self, name, other):
        if other in self._firewalled:
            self._at(self.now + 2 * SECOND, self._end, name, other, "silent")
            return
        self.counts["handshakes"] += 1
        queue_ns = min(max(0, self._link_free_ns - self.now), ROUTER_QUEUE_NS)
        self._at(self.now + queue_ns, self.schedules[name].opened, other, self.now + queue_ns)
        self._link_free_ns = max(self._link_free_ns, self.now) + self._handshake_ns
        timeout_ns = self.now + int(HANDSHAKE_SECONDS * SECOND)
        cause = "silent" if self._link_free_ns > timeout_ns else None
        self._at(min(self._link_free_ns, timeout_ns), self._end, name, other, cause)

    def _end(self, name, other, cause):
        self.schedules[name].ended(other, self.now, cause)
        if cause is None and other not in self.peers[name]:
            self.counts["pairs"] += 1
            self.schedules[other].arrived(self.now)
            for one, another in (name, other), (other, name):
                self.peers[one].add(another)
                self.schedules[one].reached(another, self.now)
        self._poll_at(self.now + 10 * MILLISECOND, name)


@pytest.mark.parametrize(
    ("size", "handshake_ms"),
    [(8, 150), (32, 10), (32, 150), pytest.param(256, 0.3, marks=pytest.mark.slow)],
)
def test_a_site_connects_each_pair_about_once_and_as_fast_as_its_link_allows(size, handshake_ms):
    handshake_ns = int(handshake_ms * MILLISECOND)
    pairs = size * (size - 1) // 2
    site = MockSite(size, handshake_ns)
    assert site.settle(1.3 * pairs * handshake_ns), site.counts
    assert site.counts["handshakes"] < 1.3 * pairs


def test_a_node_that_can_only_dial_out_meets_all_others():
    assert MockSite(32, MILLISECOND, firewalled={"n7"}).settle(2 * SECOND)
